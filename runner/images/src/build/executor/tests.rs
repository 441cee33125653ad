//! Tests builds against an in-memory host with a few fake commands, such as `write PATH TEXT`, `say TEXT` and
//! `fail CODE`.

use std::collections::HashMap;
use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use atoll_runtime::AsyncKeyedMutex;
use atoll_runtime::layer_tar::{EntryHeader, TarWriter, Type};
use parking_lot::Mutex;

use super::*;
use crate::build::host::{AnonymousAccess, RunOutput};
use crate::build::oci::read_config;
use crate::build::tree::sha256_of;

/// The argument of [`tar`].
type Entries<'a> = &'a [(&'a str, &'a str)];

#[derive(Default)]
struct FakeHost {
    bases: HashMap<String, (Vec<Layer>, StageConfig)>,
    blobs: Mutex<HashMap<Digest, Vec<u8>>>,
    cache: Mutex<HashMap<Digest, StepOutput>>,
    configs: Mutex<HashMap<Digest, Vec<u8>>>,
    pages: HashMap<String, String>,
    cache_locks: AsyncKeyedMutex<Digest>,
    owner: String,
    runs: AtomicUsize,
    opened: AtomicUsize,
}

#[async_trait]
impl BuildHost for FakeHost {
    async fn base(&self, reference: &str, _: &dyn BaseAccess, _: &BuildLog) -> Result<BaseImage, BuildError> {
        let (layers, config) =
            self.bases.get(reference).ok_or_else(|| BuildError::Host("no such image".into()))?;
        let image = Image { layers: layers.clone(), config: config.image.clone(), ..Image::named(reference) };
        Ok(BaseImage { image, config: config.clone() })
    }

    async fn open(&self, layer: &Layer) -> Result<File, BuildError> {
        self.opened.fetch_add(1, Ordering::Relaxed);
        Ok(file(&self.blobs.lock()[&layer.blob]))
    }

    async fn add_layer(&self, mut tar: File) -> Result<Layer, BuildError> {
        let mut bytes = Vec::new();
        tar.read_to_end(&mut bytes).unwrap();
        Ok(self.layer(bytes))
    }

    async fn fetch(
        &self,
        url: &str,
        _: &atoll_api::egress::EgressPolicy,
        mut into: File,
    ) -> Result<i64, BuildError> {
        let text = self.pages.get(url).ok_or_else(|| BuildError::Host(format!("{url} returned 404")))?;
        into.write_all(text.as_bytes()).unwrap();
        Ok(1)
    }

    fn cache_locks(&self) -> &AsyncKeyedMutex<Digest> {
        &self.cache_locks
    }

    async fn run(
        &self,
        image: &Image,
        run: &RunStep,
        _: atoll_api::isolation::Isolation,
        _: Option<atoll_api::ids::OrganizationId>,
        _: &atoll_api::egress::EgressPolicy,
        log: &BuildLog,
    ) -> Result<RunOutput, BuildError> {
        self.runs.fetch_add(1, Ordering::Relaxed);
        let words: Vec<&str> = run.argv.last().unwrap().splitn(3, ' ').collect();
        let layer = match words.as_slice() {
            ["write", path, text] => self.layer(tar(&[(path, text)])),
            // Lists the files visible to the command under a directory.
            ["show", dir] => {
                let below = self.listing(&image.layers).into_iter().filter(|line| line.starts_with(dir));
                below.for_each(|line| log.line(&line));
                return Ok(RunOutput { exit_code: 0, layer: None });
            }
            ["say", ..] => {
                log.line(words[1]);
                return Ok(RunOutput { exit_code: 0, layer: None });
            }
            ["fail", code] => {
                log.line("about to fail");
                return Ok(RunOutput { exit_code: code.parse().unwrap(), layer: None });
            }
            other => panic!("unknown command {other:?}"),
        };
        Ok(RunOutput { exit_code: 0, layer: Some(layer) })
    }

    async fn cached(&self, key: &Digest) -> Option<StepOutput> {
        self.cache.lock().get(key).copied()
    }

    async fn cache_step(&self, key: &Digest, output: &StepOutput) {
        self.cache.lock().insert(*key, *output);
    }

    async fn add_image(&self, config: Vec<u8>, layers: &[Layer]) -> Result<Image, BuildError> {
        let id = Digest::new(sha256_of(&mut config.as_slice()).unwrap());
        let read = read_config(&config).unwrap();
        self.configs.lock().insert(id, config);
        Ok(Image { reference: "built".into(), id: Some(id), layers: layers.to_vec(), config: read.image })
    }
}

impl FakeHost {
    fn new(base: &[(&str, &str)]) -> FakeHost {
        let mut host = FakeHost::default();
        let layer = host.layer(tar(base));
        host.bases.insert("base".into(), (vec![layer], StageConfig::default()));
        host
    }

    fn layer(&self, bytes: Vec<u8>) -> Layer {
        let digest = Digest::new(sha256_of(&mut bytes.as_slice()).unwrap());
        let blob_bytes = bytes.len() as u64;
        self.blobs.lock().insert(digest, bytes);
        Layer { diff_id: digest, blob: digest, blob_bytes, compression: Compression::None }
    }

    async fn build(&self, dockerfile: &str, context: &[(&str, &str)]) -> (Result<Image, BuildError>, String) {
        self.build_with(dockerfile, &[context]).await
    }

    async fn build_with(
        &self,
        dockerfile: &str,
        contexts: &[Entries<'_>],
    ) -> (Result<Image, BuildError>, String) {
        let scratch = tempfile::tempdir().unwrap();
        let log = Arc::new(BuildLog::create(&scratch.path().join("log")).unwrap());
        let request = BuildRequest {
            dockerfile: dockerfile.to_owned(),
            build_args: BTreeMap::new(),
            contexts: contexts.iter().map(|context| file(&tar(context))).collect(),
            owner: self.owner.clone(),
            isolation: Default::default(),
            access: Arc::new(AnonymousAccess),
        };
        let built = build(self, &request, scratch.path(), &log).await;
        (built, std::fs::read_to_string(scratch.path().join("log")).unwrap())
    }

    /// Runs a build and lists the paths that differ from the base, one per line.
    async fn build_diff(&self, dockerfile: &str, context: &[(&str, &str)]) -> Vec<String> {
        let image = self.build(dockerfile, context).await.0.expect(dockerfile);
        let before = self.listing(&self.bases["base"].0);
        let after = self.listing(&image.layers);
        after.into_iter().filter(|line| !before.contains(line)).collect()
    }

    fn listing(&self, layers: &[Layer]) -> Vec<String> {
        let mut tree = Tree::new(std::env::temp_dir());
        for layer in layers {
            let blob = file(&self.blobs.lock()[&layer.blob]);
            tree.apply_tar(blob, layer.compression, TarKind::Layer, Hashing::Disabled).unwrap();
        }
        let line = |(path, node): (&[u8], &crate::build::tree::Node)| {
            let detail = match &node.kind {
                Kind::File(content) => {
                    let mut text = String::new();
                    tree.read(content).unwrap().read_to_string(&mut text).unwrap();
                    format!("={text}")
                }
                Kind::Dir => "/".into(),
                Kind::Symlink(target) => format!("->{}", String::from_utf8_lossy(target)),
                other => format!("{other:?}"),
            };
            format!("{}{detail} {:o} {}:{}", String::from_utf8_lossy(path), node.mode, node.uid, node.gid)
        };
        tree.descendants(b"").map(line).collect()
    }
}

fn file(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file.rewind().unwrap();
    file
}

/// Builds a tar from `(path, text)` pairs. `path/` is a directory, `->target` is a symlink, and a prefix such
/// as `0755:` sets the mode.
fn tar(entries: &[(&str, &str)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut tar = TarWriter::new(&mut bytes);
    for (path, text) in entries {
        let mut head = EntryHeader::marker(path.trim_end_matches('/').as_bytes());
        (head.uid, head.gid) = (501, 20);
        let (mode, text) = match text.split_once(':') {
            Some((mode, text)) if mode.len() == 4 => (u32::from_str_radix(mode, 8).ok(), text),
            _ => (None, *text),
        };
        if path.starts_with("etc") || path.starts_with("usr") || path.starts_with("srv") {
            (head.uid, head.gid) = (0, 0);
        }
        if path.ends_with('/') {
            head.kind = Type::Dir;
            head.mode = mode.unwrap_or(0o755);
            tar.append(&head, None).unwrap();
        } else if let Some(target) = text.strip_prefix("->") {
            head.kind = Type::Symlink;
            head.mode = 0o777;
            head.link = target.as_bytes().to_vec();
            tar.append(&head, None).unwrap();
        } else {
            head.mode = mode.unwrap_or(0o644);
            head.size = text.len() as u64;
            tar.append_stored(&head, text.as_bytes()).unwrap();
        }
    }
    tar.finish().unwrap();
    bytes
}

const BASE: [(&str, &str); 6] = [
    ("etc/", ""),
    ("etc/passwd", "root:x:0:0::/root:/bin/sh\napp:x:1000:1001::/:/bin/sh\n"),
    ("etc/group", "root:x:0:\nstaff:x:50:\n"),
    ("usr/lib/", "0750:"),
    ("lib", "->usr/lib"),
    ("srv/x", "0600:old"),
];

const CONTEXT: [(&str, &str); 6] = [
    ("a.txt", "A"),
    ("dir/", "0700:"),
    ("dir/b.txt", "0755:B"),
    ("dir/sub/c", "C"),
    ("dir/link", "->b.txt"),
    ("toplink", "->dir/b.txt"),
];

#[tokio::test]
async fn copy_destinations_match_docker() {
    for (copy, diff) in [
        ("COPY a.txt /new/x", vec!["new/ 755 0:0", "new/x=A 644 0:0"]),
        ("COPY a.txt /new/", vec!["new/ 755 0:0", "new/a.txt=A 644 0:0"]),
        ("COPY a.txt /srv", vec!["srv/a.txt=A 644 0:0"]),
        ("COPY a.txt /srv/x", vec!["srv/x=A 644 0:0"]),
        (
            "COPY dir /d",
            vec![
                "d/ 755 0:0",
                "d/b.txt=B 755 0:0",
                "d/link->b.txt 777 0:0",
                "d/sub/ 755 0:0",
                "d/sub/c=C 644 0:0",
            ],
        ),
        ("COPY dir/sub /srv/", vec!["srv/c=C 644 0:0"]),
        ("COPY dir/*.txt a.txt /d/", vec!["d/ 755 0:0", "d/a.txt=A 644 0:0", "d/b.txt=B 755 0:0"]),
        ("COPY dir/s* /d", vec!["d/ 755 0:0", "d/c=C 644 0:0"]),
        ("COPY toplink /d", vec!["d=B 755 0:0"]),
        // The symlink in the path is followed, and its target directory keeps its mode.
        ("COPY a.txt /lib/y", vec!["usr/lib/y=A 644 0:0"]),
        ("COPY dir/sub /lib", vec!["usr/lib/c=C 644 0:0"]),
        ("COPY --chown=app --chmod=0640 a.txt /n/y", vec!["n/ 640 1000:1001", "n/y=A 640 1000:1001"]),
        ("COPY --chown=7:staff a.txt /y", vec!["y=A 644 7:50"]),
        ("COPY ../../a.txt /../y", vec!["y=A 644 0:0"]),
        ("WORKDIR /w/v\nCOPY a.txt ./", vec!["w/ 755 0:0", "w/v/ 755 0:0", "w/v/a.txt=A 644 0:0"]),
        (
            "COPY <<one <<two /h/\n1\none\n2\ntwo",
            vec!["h/ 755 0:0", "h/one=1\n 644 0:0", "h/two=2\n 644 0:0"],
        ),
        ("COPY --exclude=*.txt --exclude=sub dir /d/", vec!["d/ 755 0:0", "d/link->b.txt 777 0:0"]),
        (
            "COPY --parents dir/sub/c /p",
            vec!["p/ 755 0:0", "p/dir/ 700 0:0", "p/dir/sub/ 755 0:0", "p/dir/sub/c=C 644 0:0"],
        ),
        ("COPY --parents dir/./**/c /p/", vec!["p/ 755 0:0", "p/sub/ 755 0:0", "p/sub/c=C 644 0:0"]),
        ("COPY --parents dir/./sub /p/", vec!["p/ 755 0:0", "p/sub/ 755 0:0", "p/sub/c=C 644 0:0"]),
        ("WORKDIR /srv", vec![]),
        ("RUN write made yes", vec!["made=yes 644 501:20"]),
    ] {
        let host = FakeHost::new(&BASE);
        assert_eq!(host.build_diff(&format!("FROM base\n{copy}"), &CONTEXT).await, diff, "{copy}");
    }
}

#[tokio::test]
async fn copy_honors_dockerignore() {
    let host = FakeHost::new(&BASE);
    let context = [&CONTEXT[..], &[(".dockerignore", "dir\n!dir/sub\ntoplink\n.dockerignore\n")]].concat();

    let diff = host.build_diff("FROM base\nCOPY . /c", &context).await;

    assert_eq!(
        diff,
        ["c/ 755 0:0", "c/a.txt=A 644 0:0", "c/dir/ 700 0:0", "c/dir/sub/ 755 0:0", "c/dir/sub/c=C 644 0:0"]
    );
}

#[tokio::test]
async fn copy_from_accepts_stage_name_index_and_image() {
    let mut host = FakeHost::new(&BASE);
    let other = host.layer(tar(&[("o", "other")]));
    host.bases.insert("other:1".into(), (vec![other], StageConfig::default()));
    let text = "FROM base AS one\nRUN write f/a 1\nFROM other:1 AS unused\nRUN fail 1\nFROM base AS two\nCOPY --from=one /f/a /b\n\
                FROM base\nCOPY --from=two /b /c\nCOPY --from=0 f /d\nCOPY --from=other:1 /o /o";

    let diff = host.build_diff(text, &[]).await;

    assert_eq!(diff, ["c=1 644 501:20", "d/ 755 0:0", "d/a=1 644 501:20", "o=other 644 501:20"]);
    assert_eq!(host.runs.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn mount_is_visible_only_to_its_command() {
    let host = FakeHost::new(&BASE);
    for (run, seen) in [
        ("RUN --mount=source=dir/sub,target=/srv show srv", "srv/ 755 0:0\nsrv/c=C 644 0:0\n"),
        ("RUN --mount=source=a.txt,target=n/one show n", "n/ 755 0:0\nn/one=A 644 0:0\n"),
        ("RUN --mount=from=first,source=f,target=/n show n", "n/ 755 0:0\nn/a=1 644 501:20\n"),
        ("RUN --mount=from=base,source=srv/x,target=/lib/x show usr/lib/x", "usr/lib/x=old 600 0:0\n"),
        ("RUN --mount=type=tmpfs,target=/srv show srv", "srv/ 1777 0:0\n"),
        (
            "RUN --mount=type=tmpfs,target=/n/b/t --mount=source=dir,target=/n/b show n/b/t",
            "n/b/t/ 1777 0:0\n",
        ),
    ] {
        let text = format!("FROM base AS first\nRUN write f/a 1\nFROM base\n{run}");
        let (image, log) = host.build(&text, &CONTEXT).await;
        assert_eq!(image.expect(run).layers, host.bases["base"].0, "{run}");
        let (_, listing) = log.rsplit_once(" show ").unwrap().1.split_once('\n').unwrap();
        assert_eq!(listing, seen, "{run}");
    }
    let diff = host.build_diff("FROM base\nRUN --mount=target=/srv write srv/new 1", &CONTEXT).await;
    assert_eq!(diff, [""; 0], "writes to a mount are discarded");
    let diff = host.build_diff("FROM base\nRUN --mount=target=/srv write srv2/new 1", &CONTEXT).await;
    assert_eq!(diff, ["srv2/ 755 0:0", "srv2/new=1 644 0:0"]);

    let runs = || host.runs.load(Ordering::Relaxed);
    let (before, text) = (runs(), "FROM base\nRUN --mount=source=dir,target=/srv write made 1");
    for (b, expected) in [("B", 1), ("B", 1), ("other", 2)] {
        host.build(text, &[("dir/b.txt", b)]).await.0.unwrap();
        assert_eq!(runs() - before, expected, "the cache key covers the mount's contents");
    }
    let (missing, _) = host.build("FROM base\nRUN --mount=source=no,target=/srv show srv", &CONTEXT).await;
    assert_eq!(
        missing.unwrap_err().to_string(),
        "Dockerfile line 2: --mount: /no is not in the build context"
    );
}

#[tokio::test]
async fn cache_mount_persists_per_owner() {
    let mut host = FakeHost::new(&BASE);
    let run = |target: &str, command: &str| {
        format!("FROM base\nRUN --mount=type=cache,id=k,sharing=locked,mode=0700,target={target} {command}")
    };
    let listing = async |host: &FakeHost, text: String| {
        let log = host.build(&text, &[]).await.1;
        log.rsplit_once(" show ").unwrap().1.split_once('\n').unwrap().1.to_owned()
    };

    assert_eq!(listing(&host, run("/c", "show c")).await, "c/ 700 0:0\n");
    assert_eq!(host.build_diff(&run("/c", "write c/one 1"), &[]).await, [""; 0]);
    assert_eq!(host.build_diff(&run("/srv/d", "write srv/d/two 2"), &[]).await, [""; 0]);

    let expected = "k/ 755 0:0\nk/one=1 644 501:20\nk/two=2 644 0:0\n";
    assert_eq!(listing(&host, run("/k", "show k")).await, expected);
    host.owner = "two".into();
    assert_eq!(listing(&host, run("/f", "show f")).await, "f/ 700 0:0\n");
}

#[tokio::test]
async fn step_cache_is_not_shared_between_owners() {
    let mut host = FakeHost::new(&BASE);
    let text = "FROM base\nRUN write a 1\nFROM scratch\nCOPY a.txt /x/\nCOPY --from=0 a /y";
    host.build(text, &CONTEXT).await.0.unwrap();
    assert_eq!(host.build(text, &CONTEXT).await.1.matches("Using cache").count(), 3);

    host.owner = "two".into();

    assert_eq!(host.build(text, &CONTEXT).await.1.matches("Using cache").count(), 0);
}

#[tokio::test]
async fn add_url_verifies_checksum_and_does_not_unpack() {
    let mut host = FakeHost::new(&BASE);
    host.pages.insert("http://x/a/f.tar?q".into(), "page".into());
    let sum = Digest::of(b"page");

    for (add, diff) in [
        ("ADD http://x/a/f.tar?q /u/", vec!["u/ 755 0:0", "u/f.tar=page 600 0:0"]),
        ("ADD --chmod=755 --chown=app http://x/a/f.tar?q /u", vec!["u=page 755 1000:1001"]),
    ] {
        assert_eq!(host.build_diff(&format!("FROM base\n{add}"), &[]).await, diff);
        let checked = add.replacen("ADD", &format!("ADD --checksum={sum}"), 1);
        assert_eq!(host.build_diff(&format!("FROM base\n{checked}"), &[]).await, diff);
    }
    for (add, reason) in [
        ("ADD http://x/none /u", "ADD: http://x/none returned 404".to_owned()),
        (
            "ADD --checksum=sha256:0 http://x/a/f.tar?q /u",
            format!("ADD --checksum: http://x/a/f.tar?q is {sum} and not sha256:0"),
        ),
    ] {
        let error = host.build(&format!("FROM base\n{add}"), &[]).await.0.unwrap_err().to_string();
        assert_eq!(error, format!("Dockerfile line 2: {reason}"));
    }
}

#[tokio::test]
async fn add_unpacks_archives_and_copy_does_not() {
    let host = FakeHost::new(&BASE);
    let inner = String::from_utf8(tar(&[("in/x", "X")])).unwrap();
    let context = [("a.tar", inner.as_str()), ("plain.tar", "not a tar")];

    assert_eq!(
        host.build_diff("FROM base\nADD a.tar plain.tar /u/", &context).await,
        ["u/ 755 0:0", "u/in/ 755 0:0", "u/in/x=X 644 501:20", "u/plain.tar=not a tar 644 0:0"]
    );
    assert_eq!(host.build_diff("FROM base\nCOPY plain.tar /u/", &context).await.len(), 2);
}

#[tokio::test]
async fn rebuild_runs_only_changed_steps() {
    let host = FakeHost::new(&BASE);
    let text = "FROM base\nARG v=1\nENV e=1\nRUN write a 1\nCOPY a.txt /x/\nCOPY --from=base srv/x /y\nRUN write b 2\nWORKDIR /n";
    let runs = || host.runs.load(Ordering::Relaxed);
    let first = host.build(text, &CONTEXT).await.0.unwrap();
    let opened = host.opened.load(Ordering::Relaxed);

    let again = host.build(text, &CONTEXT).await;
    assert_eq!(again.0.unwrap(), first);
    assert_eq!((runs(), host.opened.load(Ordering::Relaxed)), (2, opened));
    assert_eq!(again.1.matches("Using cache").count(), 5);

    // Changing a copied file invalidates the later steps. Adding a file that is not copied does not.
    host.build(text, &[("a.txt", "other")]).await.0.unwrap();
    assert_eq!(runs(), 3);
    host.build(text, &[("a.txt", "A"), ("z", "z")]).await.0.unwrap();
    assert_eq!(runs(), 3);
    host.build(&text.replace("v=1", "v=2"), &CONTEXT).await.0.unwrap();
    assert_eq!(runs(), 5);
    host.build(&text.replace("e=1", "e=2"), &CONTEXT).await.0.unwrap();
    assert_eq!(runs(), 7);
}

#[tokio::test]
async fn failure_reports_line_and_keeps_earlier_steps_cached() {
    let host = FakeHost::new(&BASE);
    let (failed, log) = host.build("FROM base\nRUN write a 1\n\nRUN fail 3\nRUN write b 2", &[]).await;

    let command = BuildError::Command { line: 4, step: "RUN fail 3".into(), exit_code: 3 };
    assert_eq!(failed, Err(command));
    assert_eq!(log, "Step 1/4 : FROM base\nStep 2/4 : RUN write a 1\nStep 3/4 : RUN fail 3\nabout to fail\n");
    let (_, log) = host.build("FROM base\nRUN write a 1", &[]).await;
    assert!(log.contains("Using cache"));
    for (text, reason) in [
        ("FROM nowhere", "Dockerfile line 1: nowhere: no such image"),
        ("FROM base\nCOPY missing /", "Dockerfile line 2: /missing is not in the build context"),
        ("FROM base\nCOPY --from=base missing /", "Dockerfile line 2: /missing is not there"),
        ("FROM base\nCOPY --atoll-archive=0 --chown=who . /", "Dockerfile line 2: the image has no user who"),
        ("FROM base\nCOPY a.txt /srv/x/y", "Dockerfile line 2: /srv/x exists and is not a directory"),
        ("FROM base\nWORKDIR /srv/x", "Dockerfile line 2: /srv/x exists and is not a directory"),
    ] {
        assert_eq!(host.build(text, &CONTEXT).await.0.unwrap_err().to_string(), reason);
    }
}

#[tokio::test]
async fn image_config_comes_from_last_stage() {
    let host = FakeHost::new(&BASE);
    let image =
        host.build("FROM base AS x\nENV a=1\nFROM x\nENV b=$a\nCMD [\"c\"]\nUSER app", &[]).await.0.unwrap();

    assert_eq!(image.config.env[1..], ["a=1", "b=1"]);
    assert_eq!((image.config.cmd, image.config.user), (vec!["c".to_owned()], Some("app".to_owned())));
    assert_eq!(image.layers, host.bases["base"].0);
}

#[tokio::test]
async fn copy_from_an_archive_merges_only_that_archive_into_the_destination() {
    let host = FakeHost::new(&[("srv/", ""), ("srv/lib/", "0700:")]);
    let other = [("src/other.py", "x"), (".dockerignore", "**")];
    let copied = async |source: &str, archive: &[(&str, &str)]| {
        let dockerfile = format!("FROM base\nCOPY --atoll-archive=1 --chown=7 {source}");
        let image = host.build_with(&dockerfile, &[&other, archive]).await.0?;
        let before = host.listing(&host.bases["base"].0);
        let added = host.listing(&image.layers).into_iter().filter(|line| !before.contains(line));
        Ok::<_, BuildError>(added.map(|line| line.split(' ').next().unwrap().to_owned()).collect::<Vec<_>>())
    };
    let cases: [(&str, Entries<'_>, &str); 10] = [
        ("src/*.py out", &[("src/a.py", "a")], "out/ out/a.py=a"),
        ("src/**/*.py out", &[("src/a.py", "a"), ("src/b/c.py", "c")], "out/ out/a.py=a out/b/ out/b/c.py=c"),
        ("src/* out", &[("src/b/", ""), ("src/b/c", "c")], "out/ out/b/ out/b/c=c"),
        ("*.{a,b} out", &[("x.a", "a"), ("x.b", "b")], "out/ out/x.a=a out/x.b=b"),
        ("*.py out", &[("*.py", "a"), ("b.py", "b")], "out/ out/*.py=a out/b.py=b"),
        ("./src/a.py out", &[("src/a.py", "a")], "out=a"),
        ("{{name}}/[id] out/", &[("{{name}}/[id]", "a")], "out/ out/[id]=a"),
        ("link out", &[("link", "->elsewhere")], "out->elsewhere"),
        (". out", &[(".dockerignore", "a"), ("a", "a")], "out/ out/.dockerignore=a out/a=a"),
        // The existing directory keeps its owner and mode.
        ("src /srv", &[("src/lib/", ""), ("src/lib/a", "a")], "srv/lib/a=a"),
    ];
    for (source, archive, expected) in cases {
        assert_eq!(copied(source, archive).await.unwrap().join(" "), expected, "{source}");
    }
    let missing = copied("src/other.py out", &[("src/a.py", "a")]).await.unwrap_err();
    assert!(missing.to_string().contains("not among the uploaded files"), "{missing}");
    assert!(host.build("FROM base\nCOPY --atoll-archive=1 . .", &[]).await.0.is_err());
}

#[tokio::test]
async fn workdir_that_the_previous_step_created_opens_only_that_layer() {
    let host = FakeHost::new(&[("a", "a")]);

    let image = host.build("FROM base\nRUN write app/b b\nWORKDIR /app", &[]).await.0.unwrap();

    assert_eq!((image.layers.len(), host.opened.load(Ordering::Relaxed)), (2, 1));
    assert!(host.build("FROM base\nRUN write app/b b\nWORKDIR /app/b", &[]).await.0.is_err());
}
