//! Compares checkpoints with the kernel's view of an overlay in which directories of the image are renamed.

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::*;

/// Moves a random directory, or swaps two.
fn rename_dir(mutator: &mut Mutator) {
    let mut dirs = (0..20).filter_map(|_| mutator.existing()).filter(|path| path.is_dir());
    let (Some(from), Some(other)) = (dirs.next(), dirs.next()) else { return };
    let name = mutator.names.choose(&mut mutator.rng).unwrap();
    let (to, flags) = match mutator.rng.random_range(0..3) {
        0 => (from.with_file_name(name), RenameFlags::empty()),
        1 => (other.join(name), RenameFlags::empty()),
        _ => (other, RenameFlags::EXCHANGE),
    };
    let _ = renameat_with(CWD, from, CWD, to, flags);
}

#[test]
#[ignore = "needs root"]
fn renamed_directories_round_trip_through_checkpoints() {
    let mut checkpoints_with_renames = 0;
    for seed in 0..12 {
        let fixture = Fixture::new();
        let [base, merged, restored] = ["base", "merged", "restored"].map(|name| fixture.subdir(name));
        // Hard links between a renamed directory and the rest of the image become separate files.
        let mut mutator = Mutator { creates_hard_links: false, ..Mutator::new(seed, &base) };
        for number in 0..20 {
            let dir = mutator.random_path();
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join(format!("file{number}")), "from the image").unwrap();
        }
        let mut stack = vec![fixture.add(&diff_of(&base)).unwrap()];
        mutator.root = merged.clone();

        // Each generation starts from the last checkpoint of the one before, as after a failover.
        for generation in 0..2 {
            let [upper, work] = ["upper", "work"].map(|name| fixture.subdir(&format!("{name}{generation}")));
            let _overlay = Overlay::mount_with("redirect_dir=on", &merged, &stack, Some((&upper, &work)));
            let dirs = OverlayDirs {
                upper,
                lowers: stack.clone(),
                requester: None,
                tracker: None,
                changed_inodes: None,
                _hold: None,
            };
            let mut index = Index::default();
            for round in 0..4 {
                for _ in 0..3 {
                    rename_dir(&mut mutator);
                    (0..3).for_each(|_| mutator.mutate());
                }
                fs::write(merged.join("round"), format!("{generation} {round}")).unwrap();
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
                let racy_since_ns = (now - Duration::from_millis(10)).as_nanos() as i64;
                let mut tar = Vec::new();
                index = diff::write_changes(
                    &dirs,
                    &index,
                    index.number,
                    racy_since_ns,
                    ReadMode::Quiesced,
                    &mut tar,
                )
                .unwrap();
                stack.push(fixture.add(&tar).unwrap());
                checkpoints_with_renames += u32::from(index.renamed_bytes > 0);

                let _restored = Overlay::mount(&restored, &stack, None);
                assert_eq!(
                    tree(&restored),
                    tree(&merged),
                    "seed {seed}, generation {generation}, round {round}"
                );
            }
        }
    }
    assert!(checkpoints_with_renames > 60, "{checkpoints_with_renames}");
}

#[test]
#[ignore = "needs root"]
fn renamed_directory_is_written_once_and_needs_its_image() {
    let fixture = Fixture::new();
    let [upper, work, merged] = ["upper", "work", "merged"].map(|name| fixture.subdir(name));
    let lowers = vec![fixture.add(&Tar::new().file("src/large", &[1; 100_000]).end()).unwrap()];
    let _overlay = Overlay::mount_with("redirect_dir=on", &merged, &lowers, Some((&upper, &work)));
    let dirs =
        OverlayDirs { upper, lowers, requester: None, tracker: None, changed_inodes: None, _hold: None };
    let (mut first, mut second) = (Vec::new(), Vec::new());

    fs::rename(merged.join("src"), merged.join("lib")).unwrap();
    let index =
        diff::write_changes(&dirs, &Index::default(), 0, i64::MAX, ReadMode::Quiesced, &mut first).unwrap();
    fs::write(merged.join("lib/small"), "new").unwrap();
    diff::write_changes(&dirs, &index, 1, i64::MAX, ReadMode::Quiesced, &mut second).unwrap();

    assert!(first.len() > 100_000 && second.len() < 10_000, "{} and {} bytes", first.len(), second.len());
    let error = diff::write_layer(&OverlayDirs::plain(&dirs.upper), io::sink()).unwrap_err();
    assert!(error.to_string().contains("/src was renamed"), "{error}");
}
