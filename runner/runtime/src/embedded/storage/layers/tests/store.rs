//! Tests of the layer store: stacking, limits, sharing and garbage collection.

use super::*;

fn image_of(tars: &[&Vec<u8>]) -> Image {
    let layers = tars.iter().map(|tar| layer_of(tar)).collect();
    Image { reference: String::new(), id: None, layers, config: ImageConfig::default() }
}

#[test]
#[ignore = "needs root"]
fn a_layer_that_was_just_held_is_not_discarded() {
    let (fixture, tar) = (Fixture::new(), Tar::new().file("pages.img", b"memory").end());
    fixture.add(&tar).unwrap();
    let (store, diff_id) = (&fixture.store, layer_of(&tar).diff_id);
    let info = store.layer_dir(&diff_id).join("about.json");
    let age = || File::open(&info).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();

    age();
    drop(store.hold(&diff_id).unwrap());
    store.discard(&diff_id, GRACE).unwrap();
    assert!(info.exists());

    age();
    store.discard(&diff_id, GRACE).unwrap();
    assert!(!info.exists());
}

/// Matches the behaviour of containerd and Docker.
#[test]
#[ignore = "needs root"]
fn unlisted_dirs_inherit_attributes_from_lower_layers() {
    let fixture = Fixture::new();
    let from = fixture.subdir("from");
    for (path, mode, owner) in [
        ("tmp", 0o1777, 0),
        ("home", 0o711, 7),
        ("home/user", 0o700, 1000),
        ("gone", 0o700, 1000),
        ("emptied", 0o700, 1000),
        ("deleted", 0o700, 1000),
        ("changed", 0o700, 1000),
    ] {
        fs::create_dir(from.join(path)).unwrap();
        chown(from.join(path), Some(owner), Some(owner)).unwrap();
        fs::set_permissions(from.join(path), fs::Permissions::from_mode(mode)).unwrap();
        fs::write(from.join(path).join("old"), "").unwrap();
    }
    lsetxattr(from.join("home/user"), "user.note", b"kept", XattrFlags::empty()).unwrap();
    let base = diff_of(&from);
    let unlisted = Tar::new()
        .file("tmp/new", b"")
        .file("home/user/.config/new", b"")
        .file("gone/new", b"")
        .file("emptied/.wh..wh..opq", b"")
        .file("emptied/new", b"")
        .file("deleted/new", b"")
        .file(".wh.deleted", b"")
        .file("changed/new", b"")
        .file("nowhere/new", b"")
        .end();
    let listed = Tar::new()
        .entry(EntryType::Directory, b"changed", b"", b"", 5)
        .file(".wh.gone", b"")
        .file("nowhere/newer", b"")
        .file("home/user/newer", b"")
        .end();
    for tar in [&base, &unlisted, &listed] {
        fixture.add(tar).unwrap();
    }
    let inspect = |image: &Image| {
        let stack = fixture.store.stack(image).unwrap().unwrap();
        let merged = fixture.subdir("merged");
        let _overlay = Overlay::mount(&merged, &stack, None);
        let describe = |path: &str| {
            let describe = fs::metadata(merged.join(path)).ok()?;
            let names = fs::read_dir(merged.join(path)).unwrap().count();
            Some(format!("{:o} {} {names}", describe.mode() & 0o7777, describe.uid()))
        };
        let note = lgetxattr(merged.join("home/user"), "user.note", &mut [0; 9]);
        assert_eq!(note, Ok(4));
        ["tmp", "home", "home/user", "home/user/.config", "gone", "emptied", "deleted", "changed", "nowhere"]
            .map(|path| describe(path).unwrap_or_default())
    };

    let image = image_of(&[&base, &unlisted, &listed]);
    let expected =
        ["1777 0 2", "711 7 2", "700 1000 3", "755 0 1", "", "700 1000 1", "755 0 1", "644 5 2", "755 0 2"];
    assert_eq!(inspect(&image), expected);
    // The shared middle layer also works as another image's top layer.
    assert_eq!(inspect(&image_of(&[&base, &unlisted]))[4], "700 1000 2");
}

#[test]
#[ignore = "needs root"]
fn stack_deduplicates_layers_and_omits_unneeded_top() {
    let fixture = Fixture::new();
    let (one, two) = (Tar::new().file("a", b"1").end(), Tar::new().file("a", b"2").end());
    let below = Tar::new().file("d/x", b"").end();
    let empty = Tar::new().end();
    let paths = [&one, &two, &empty, &below].map(|tar| fixture.add(tar).unwrap());
    let stack = |tars: &[&Vec<u8>]| fixture.store.stack(&image_of(tars)).unwrap().unwrap();

    assert_eq!(
        stack(&[&one, &empty, &two, &empty, &one, &empty]),
        [&paths[1], &paths[0], &paths[2]].map(Clone::clone)
    );
    // No lower layer has the directory, so no top layer is needed.
    assert_eq!(stack(&[&one, &below]), [&paths[0], &paths[3]].map(Clone::clone));
    assert!(fixture.store.stack(&image_of(&[&one, &Tar::new().file("b", b"").end()])).unwrap().is_none());
}

#[test]
fn oversized_layers_are_rejected() {
    let oversized = {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        let noise: Vec<u8> = (0..3_000_000u32).map(|at| at as u8 | 1).collect();
        gzip.write_all(&Tar::new().file("a", &noise).end()).unwrap();
        gzip.finish().unwrap()
    };
    let fixture = Fixture::new();
    let limits = Limits { entries: 3, bytes: 1_000_000, file_bytes: 4_000_000 };
    let store = fixture.store.clone().with_limits(limits);

    let layer = Layer { compression: Compression::Gzip, ..layer_of(b"") };
    assert!(matches!(store.add(&layer, file_of(&oversized)), Err(LayerError::Bad(_))));
    let many = Tar::new().file("a/b/c/d", b"").end();
    assert!(matches!(store.add(&layer_of(&many), file_of(&many)), Err(LayerError::Bad(_))));
}

#[test]
#[ignore = "needs root"]
fn concurrent_adds_unpack_once() {
    let fixture = Fixture::new();
    let tar = Tar::new().file("hello", &[7; 300_000]).end();
    let layer = layer_of(&tar);

    let inodes: BTreeSet<u64> = std::thread::scope(|scope| {
        let adders: Vec<_> = (0..8)
            .map(|_| {
                scope.spawn(|| {
                    let store = LayerStore::open(&fixture.dir.path().join("layers")).unwrap();
                    store.add(&layer, file_of(&tar)).unwrap();
                    fs::metadata(store.path(&layer.diff_id).unwrap().join("hello")).unwrap().ino()
                })
            })
            .collect();
        adders.into_iter().map(|adder| adder.join().unwrap()).collect()
    });

    assert_eq!(inodes.len(), 1);
    assert_eq!(fs::metadata(fixture.dir.path().join("layers")).unwrap().mode() & 0o777, 0o700);
}

#[test]
#[ignore = "needs root"]
fn gc_keeps_claimed_and_recent_layers() {
    let fixture = Fixture::new();
    let tars: Vec<_> = (0..4u8).map(|at| Tar::new().file("x", &[at + 1; 100_000]).end()).collect();
    let ids: Vec<_> = tars.iter().map(|tar| layer_of(tar).diff_id).collect();
    for tar in &tars {
        fixture.add(tar).unwrap();
    }
    let age = |id: &Digest, minutes: u64| {
        let info_path = fixture.dir.path().join("layers").join(id.hex()).join("about.json");
        let then = SystemTime::now() - Duration::from_secs(60 * minutes);
        File::open(info_path).unwrap().set_times(fs::FileTimes::new().set_modified(then)).unwrap();
    };
    for (id, minutes) in ids[..3].iter().zip([30, 40, 50]) {
        age(id, minutes);
    }

    let (home, gone) = (fixture.subdir("home"), fixture.dir.path().join("gone"));
    let mine = BTreeSet::from([ids[0]]);
    let others = BTreeSet::from([ids[1]]);
    fixture.store.collect("other", &gone, &others, u64::MAX).unwrap();
    let freed = fixture.store.collect("me", &home, &mine, 0).unwrap();

    // Layers 0 and 1 are claimed, and layer 3 was used recently.
    let remaining: Vec<_> =
        ids.iter().map(|id| fixture.dir.path().join("layers").join(id.hex()).exists()).collect();
    assert_eq!(remaining, [true, true, false, true]);
    assert!(freed >= 100_000);
    assert_eq!(fixture.store.collect("me", &home, &mine, u64::MAX).unwrap(), 0);

    // The holder "other" was killed and its directory removed. "third" shuts down cleanly.
    fixture.store.collect("third", &home, &others, u64::MAX).unwrap();
    let holder = |name: &str| fixture.dir.path().join("layers/holders").join(hex::encode(name));
    let long_ago = SystemTime::now() - Duration::from_secs(2 * 3600);
    File::open(holder("other")).unwrap().set_modified(long_ago).unwrap();
    assert_eq!(fixture.store.collect("me", &home, &mine, 0).unwrap(), 0);
    assert!(!holder("other").exists());
    fixture.store.release("third").unwrap();
    assert!(fixture.store.collect("me", &home, &mine, 0).unwrap() >= 100_000);
}

#[test]
#[ignore = "needs root"]
fn sudo_detection_follows_overlay_semantics() {
    let fixture = Fixture::new();
    let with_mode = |path: &str, mode: u32| {
        let dir = fixture.subdir("sudo-from");
        fs::remove_dir_all(&dir).unwrap();
        let file = dir.join(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, "sudo").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
        diff_of(&dir)
    };
    let real = with_mode("usr/bin/sudo", 0o4755);
    let plain = with_mode("usr/bin/sudo", 0o755);
    let elsewhere = with_mode("usr/lib/cargo/bin/sudo", 0o4755);
    let linked = Tar::new()
        .link(EntryType::Symlink, "usr/bin/sudo", "/etc/alternatives/sudo")
        .link(EntryType::Symlink, "etc/alternatives/sudo", "../../usr/lib/cargo/bin/sudo")
        .end();
    let deleted = Tar::new().file("usr/bin/.wh.sudo", b"").end();
    let emptied = Tar::new().file("usr/bin/.wh..wh..opq", b"").end();
    let image = |tars: &[&Vec<u8>]| {
        tars.iter().for_each(|tar| drop(fixture.add(tar).unwrap()));
        image_of(tars)
    };

    for (expected, layers) in [
        (true, vec![&real]),
        (false, vec![&plain]),
        (false, vec![&real, &plain]),
        (false, vec![&real, &deleted]),
        (false, vec![&real, &emptied]),
        (true, vec![&emptied, &real]),
        (true, vec![&elsewhere, &linked]),
        (false, vec![&linked]),
    ] {
        assert_eq!(fixture.store.has_sudo(&image(&layers)).unwrap(), expected, "{}", layers.len());
    }
}

#[test]
#[ignore = "needs root"]
fn forged_diff_id_does_not_grant_a_layer() {
    let fixture = Fixture::new();
    let (theirs, own) = (Tar::new().file("secret", b"1").end(), Tar::new().file("own", b"2").end());
    let compressed = |tar: &[u8], claimed: &[u8]| {
        let blob = zstd::encode_all(Cursor::new(tar), 3).unwrap();
        let layer =
            Layer { diff_id: layer_of(claimed).diff_id, compression: Compression::Zstd, ..layer_of(&blob) };
        (Image { layers: vec![layer], ..image_of(&[]) }, layer, file_of(&blob))
    };
    fixture.add(&theirs).unwrap();

    let (image, layer, blob) = compressed(&own, &theirs);
    assert_eq!(fixture.store.missing(&image), [layer.blob]);
    assert!(matches!(fixture.store.add(&layer, blob), Err(LayerError::Bad(_))));
    assert_eq!(fixture.store.missing(&image), [layer.blob]);

    let (image, layer, blob) = compressed(&theirs, &theirs);
    fixture.store.add(&layer, blob).unwrap();
    assert_eq!(fixture.store.missing(&image), []);

    // The top layer of another image's stack cannot be claimed either.
    let below = Tar::new().file("d/x", b"").end();
    fixture.add(&below).unwrap();
    let stacked = image_of(&[&theirs, &below]);
    fixture.store.stack(&stacked).unwrap().unwrap();
    let is_layer = |digest: &Digest| stacked.layers.iter().any(|layer| layer.diff_id == *digest);
    let top = LayerStore::used_by(&stacked).into_iter().find(|digest| !is_layer(digest)).unwrap();
    assert!(fixture.store.path(&top).is_some());
    let layer = Layer { diff_id: top, ..layer_of(&own) };
    assert_eq!(fixture.store.missing(&Image { layers: vec![layer], ..image_of(&[]) }), [layer.blob]);
    assert!(matches!(fixture.store.add(&layer, file_of(&own)), Err(LayerError::Bad(_))));
}
