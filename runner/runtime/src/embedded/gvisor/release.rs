//! Identifies the installed gVisor release. Saved memory can only be restored by the binaries that wrote it.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use sha2::{Digest, Sha256};

/// Part of an error message that only exists in releases that can restore sandboxes with host networking
/// (August 2026 and later). No flag indicates this support.
const BRINGS_BACK: &[u8] = b"s networking cannot be restored with ";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Release {
    /// A digest of the release's binaries.
    pub(crate) id: String,
    pub(crate) brings_back: bool,
}

/// Caches the detected release. Hashing the binaries is slow, and they may be replaced at any time.
#[derive(Debug, Default)]
pub(super) struct Releases {
    last: Mutex<Option<(Vec<Stamp>, Release)>>,
}

#[derive(Debug, PartialEq, Eq)]
struct Stamp {
    path: PathBuf,
    inode: u64,
    bytes: u64,
    changed_at_ns: (i64, i64),
}

impl Releases {
    /// Identifies the release from `runsc` and the binaries in `sidecars`, if that directory exists.
    pub(super) fn of(&self, runsc: &Path, companions: &Path) -> io::Result<Release> {
        let mut paths = vec![runsc.to_owned()];
        if companions.is_dir() {
            let found = fs::read_dir(companions)?.map(|entry| Ok(entry?.path()));
            let mut found = found.collect::<io::Result<Vec<_>>>()?;
            found.sort();
            paths.extend(found.into_iter().filter(|path| path.is_file()));
        }
        let stamps = paths.iter().map(|path| Stamp::of(path)).collect::<io::Result<Vec<_>>>()?;
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, release)) = last.as_ref().filter(|(seen, _)| *seen == stamps) {
            return Ok(release.clone());
        }
        let (mut digest, mut brings_back) = (Sha256::new(), false);
        for path in &paths {
            brings_back |= read(BufReader::with_capacity(1 << 20, File::open(path)?), &mut digest)?;
        }
        let release = Release { id: hex::encode(digest.finalize()), brings_back };
        *last = Some((stamps, release.clone()));
        Ok(release)
    }
}

impl Stamp {
    fn of(path: &Path) -> io::Result<Stamp> {
        let found = fs::metadata(path)?;
        let changed_at_ns = (found.ctime(), found.ctime_nsec());
        Ok(Stamp { path: path.to_owned(), inode: found.ino(), bytes: found.size(), changed_at_ns })
    }
}

/// Adds a binary to `digest` and returns whether it contains [`RESTORE_MARKER`].
fn read(mut program: impl BufRead, digest: &mut Sha256) -> io::Result<bool> {
    let (mut found, mut piece) = (false, Vec::new());
    while program.read_until(b'%', &mut piece)? > 0 {
        digest.update(&piece);
        found |= piece.starts_with(BRINGS_BACK);
        piece.clear();
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_was_replaced_is_another_release() {
        const NEWER: &str =
            "a%b checkpoint created with %s networking cannot be restored with %s networking\n";
        let dir = tempfile::tempdir().unwrap();
        let (runsc, companions) = (dir.path().join("runsc"), dir.path().join("gvisor-bin"));
        let releases = Releases::default();
        fs::write(&runsc, "cannot be restored with %s networking").unwrap();
        let older = releases.of(&runsc, &companions).unwrap();
        assert!(!older.brings_back);
        assert_eq!(releases.of(&runsc, &companions).unwrap(), older);

        fs::write(&runsc, NEWER).unwrap();
        let newer = releases.of(&runsc, &companions).unwrap();
        assert!(newer.brings_back && newer.id != older.id);

        fs::write(&runsc, "small").unwrap();
        fs::create_dir(&companions).unwrap();
        fs::write(companions.join("sentry"), NEWER).unwrap();
        let of_several = releases.of(&runsc, &companions).unwrap();
        assert!(of_several.brings_back && of_several.id != newer.id);
    }
}
