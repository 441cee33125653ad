//! Compares the unpacker with Docker Engine. If Docker runs an image, the unpacker must produce the same files.
//! `ATOLL_LAYERS_SEED` selects other generated images.

use serde_json::json;

use super::*;
use crate::embedded::storage::layers::unlisted::{self, Unlisted};
use crate::layer_tar::Type;

const IMAGES: u64 = 50;
/// The names of all files. Docker adds others to a container's root.
const NAMES: [&str; 7] = ["d", "e", "f", "g", "i", "l", "m"];

#[test]
#[ignore = "needs Docker Engine; deploy/test.sh docker"]
fn unusual_tars_match_docker() {
    for (name, tar, _) in formats::cases() {
        assert!(compare(name, &[tar]), "Docker rejects {name}");
    }
}

#[test]
#[ignore = "needs Docker Engine; deploy/test.sh docker"]
fn generated_layers_match_docker() {
    let first = std::env::var("ATOLL_LAYERS_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut compared = 0;
    for seed in first..first + IMAGES {
        let mut rng = StdRng::seed_from_u64(seed);
        let (layers, entries): (Vec<_>, Vec<_>) = (0..3).map(|_| generate(&mut rng)).unzip();
        compared += u64::from(compare(&format!("seed {seed}: {entries:#?}"), &layers));
    }
    println!("Docker accepts {compared} of {IMAGES} images");
    assert!(compared >= IMAGES / 2);
}

/// Returns a layer and a list of its entries. Docker rejects a path that is written twice, so an entry replaces an
/// earlier one only through a link, or if the earlier one is an unlisted directory.
fn generate(rng: &mut StdRng) -> (Vec<u8>, String) {
    let mut names = NAMES;
    // A name then has another type than in the layers below.
    if rng.random_bool(0.3) {
        names.rotate_left(rng.random_range(1..NAMES.len()));
    }
    let [dir_1, dir_2, file_1, file_2, unlisted, link_1, link_2] = names;
    // Each directory as it is written, and with its links resolved.
    let mut dirs = vec![(".".to_owned(), String::new())];
    let mut files: Vec<String> = Vec::new();
    let mut entries: Vec<(Type, String, String)> = Vec::new();
    // The written paths, and the resolved paths that may not be replaced.
    let (mut written, mut fixed) = (BTreeSet::new(), BTreeSet::new());
    let mut existing = BTreeSet::new();
    for _ in 0..rng.random_range(8..24) {
        let (dir, real_dir) = dirs.choose(rng).unwrap().clone();
        let mut pick = |names: &[&'static str]| *names.choose(rng).unwrap();
        let (dir_name, file_name) = (pick(&[dir_1, dir_2]), pick(&[file_1, file_2]));
        let (link_name, any_name) = (pick(&[link_1, link_2]), pick(&NAMES));
        // `name` is the entry that changes in the directory.
        let (kind, name, last) = match rng.random_range(0..20) {
            0..4 => (Type::Dir, dir_name, dir_name.to_owned()),
            4..8 => (Type::Symlink, link_name, link_name.to_owned()),
            8..10 if !files.is_empty() => (Type::HardLink, file_name, file_name.to_owned()),
            10 => (Type::Fifo, file_name, file_name.to_owned()),
            11..13 => (Type::File, any_name, format!(".wh.{any_name}")),
            13 => (Type::File, "opaque", ".wh..wh..opq".to_owned()),
            14..16 => (Type::File, unlisted, format!("{unlisted}/{file_name}")),
            16 => (Type::File, unlisted, unlisted.to_owned()),
            _ => (Type::File, file_name, file_name.to_owned()),
        };
        let (path, real) = (format!("{dir}/{last}"), format!("{real_dir}/{name}"));
        let is_file = kind == Type::File && !last.starts_with(".wh.");
        if fixed.contains(&real) || (!is_file && existing.contains(&real)) || !written.insert(path.clone()) {
            continue;
        }
        existing.insert(real.clone());
        if !is_file || last == unlisted {
            fixed.insert(real.clone());
        }
        let mut link = String::new();
        match kind {
            Type::Dir => dirs.push((path.clone(), real)),
            Type::Symlink => {
                let (other, real_other) = dirs.choose(rng).unwrap().clone();
                let parent = real_dir.rsplit_once('/').map_or("", |(parent, _)| parent).to_owned();
                let (target, real_target) =
                    if rng.random() { (format!("/{other}"), real_other) } else { ("..".to_owned(), parent) };
                dirs.push((path.clone(), real_target));
                link = target;
            }
            Type::HardLink => link.clone_from(files.choose(rng).unwrap()),
            Type::File if last == file_name => files.push(path.clone()),
            Type::File | Type::Fifo => {}
        }
        entries.push((kind, path, link));
    }
    (write(rng, &entries), format!("{entries:?}"))
}

fn write(rng: &mut StdRng, entries: &[(Type, String, String)]) -> Vec<u8> {
    // Docker applies a hard link's attributes to the file, so all files of a layer have the same.
    let file_attributes = attributes(rng);
    let mut tar = Tar::new();
    for (number, (kind, path, link)) in entries.iter().enumerate() {
        let (mode, id) = if *kind == Type::Dir { attributes(rng) } else { file_attributes };
        let has_content = *kind == Type::File && !path.contains(".wh.");
        let content = if has_content { format!("{id} {number}") } else { String::new() };
        let kind = match kind {
            Type::File => EntryType::Regular,
            Type::Dir => EntryType::Directory,
            Type::Symlink => EntryType::Symlink,
            Type::HardLink => EntryType::Link,
            Type::Fifo => EntryType::Fifo,
        };
        let start = tar.0.len();
        tar = tar.entry(kind, path.as_bytes(), link.as_bytes(), content.as_bytes(), id);
        let mut header = Header::from_byte_slice(&tar.0[start..start + 512]).clone();
        header.set_mode(mode);
        header.set_cksum();
        tar.0[start..start + 512].copy_from_slice(header.as_bytes());
    }
    if rng.random() { tar.end() } else { tar.0 }
}

/// Returns a mode and an owner.
fn attributes(rng: &mut StdRng) -> (u32, u64) {
    (*[0o755, 0o700, 0o4751, 0o1777].choose(rng).unwrap(), rng.random_range(0..2000))
}

/// Returns whether Docker accepts the image.
fn compare(case: &str, layers: &[Vec<u8>]) -> bool {
    let fixture = Fixture::new();
    let expected = fixture.subdir("docker");
    if !export_from_docker(layers, fixture.dir.path()) {
        return false;
    }
    let mut lowers = vec![fixture.subdir("empty")];
    let mut unlisted = Unlisted::new();
    for tar in layers {
        lowers.push(fixture.add(tar).unwrap_or_else(|error| panic!("{case}\n{error}")));
        let list = fixture.store.layer_dir(&layer_of(tar).diff_id).join(UNLISTED);
        unlisted.extend(unlisted::read(&list).unwrap());
    }
    let overlay = Overlay::mount(&fixture.subdir("merged"), &lowers, None);
    assert_eq!(describe(&overlay.merged, &unlisted), describe(&expected, &unlisted), "{case}");
    true
}

/// Unpacks the files of a container into `dir/docker`. Returns `false` if Docker rejects a layer.
fn export_from_docker(layers: &[Vec<u8>], dir: &Path) -> bool {
    let docker =
        |arguments: &[&str]| Command::new("docker").args(arguments).current_dir(dir).output().unwrap();
    let name =
        format!("atoll-layers-{}-{}", std::process::id(), &layer_of(&layers.concat()).diff_id.hex()[..12]);
    fs::write(dir.join("image.tar"), image_archive(&name, layers)).unwrap();
    assert!(docker(&["version"]).status.success(), "this test needs a running Docker Engine");
    if !docker(&["load", "--input", "image.tar"]).status.success() {
        return false;
    }
    let created = docker(&["create", "--pull=never", "--network=none", "--name", &name, &name, "none"]);
    let exported = docker(&["export", "--output", "files.tar", &name]);
    docker(&["rm", &name]);
    docker(&["rmi", &name]);
    assert!(created.status.success() && exported.status.success(), "{created:?} {exported:?}");
    run("tar", &["--numeric-owner", "-xpf", "files.tar", "-C", "docker"], dir);
    true
}

/// Returns an image in the format of `docker save`.
fn image_archive(name: &str, layers: &[Vec<u8>]) -> Vec<u8> {
    let diff_ids: Vec<String> = layers.iter().map(|tar| layer_of(tar).diff_id.to_string()).collect();
    let names: Vec<String> = (0..layers.len()).map(|index| format!("{index}.tar")).collect();
    let config = json!({ "os": "linux", "config": {}, "rootfs": { "type": "layers", "diff_ids": diff_ids } });
    let manifest =
        json!([{ "Config": "config.json", "RepoTags": [format!("{name}:latest")], "Layers": names }]);
    let archive = Tar::new().file("config.json", config.to_string().as_bytes());
    let archive = archive.file("manifest.json", manifest.to_string().as_bytes());
    names.iter().zip(layers).fold(archive, |archive, (name, tar)| archive.file(name, tar)).end()
}

/// Describes each file. It leaves out devices, which are not unpacked, and the attributes of unlisted directories, in
/// which Docker's storage drivers differ from each other.
fn describe(root: &Path, unlisted: &Unlisted) -> Vec<String> {
    let (mut lines, mut first_names) = (Vec::new(), BTreeMap::new());
    let mut pending = NAMES.map(PathBuf::from).to_vec();
    while let Some(name) = pending.pop() {
        let path = root.join(&name);
        // A directory of only one layer lists its whiteouts.
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        let attributes = format!("{:o} {}:{}", metadata.mode(), metadata.uid(), metadata.gid());
        if metadata.is_dir() {
            let children = fs::read_dir(&path).unwrap().map(|entry| name.join(entry.unwrap().file_name()));
            pending.extend(children.collect::<BTreeSet<_>>());
            let is_listed = !unlisted.contains(name.as_os_str().as_bytes());
            lines.push(format!("{name:?}/ {}", if is_listed { attributes.as_str() } else { "" }));
        } else if !metadata.file_type().is_char_device() {
            let content = metadata.is_file().then(|| layer_of(&fs::read(&path).unwrap()).diff_id);
            let first = first_names.entry((metadata.dev(), metadata.ino())).or_insert_with(|| name.clone());
            let link = fs::read_link(&path).ok();
            lines.push(format!("{name:?} {attributes} {} {content:?} {link:?} {first:?}", metadata.mtime()));
        }
    }
    lines
}
