//! Identifies the installed gVisor release. Saved memory can only be restored by the binaries that wrote it.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use ring::digest::{Context, SHA256};

/// Part of an error message that only exists in releases that can restore sandboxes with host networking
/// (August 2026 and later). No flag indicates this support.
const RESTORE_MARKER: &[u8] = b"s networking cannot be restored with ";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Release {
    /// A digest of the release's binaries.
    pub(crate) id: String,
    pub(crate) supports_restore: bool,
}

/// Caches the detected release. Hashing the binaries is slow, and they may be replaced at any time.
#[derive(Debug, Default)]
pub(super) struct ReleaseCache {
    last: Mutex<Option<(Vec<Stamp>, Release)>>,
}

#[derive(Debug, PartialEq, Eq)]
struct Stamp {
    path: PathBuf,
    inode: u64,
    bytes: u64,
    changed_at_ns: (i64, i64),
}

impl ReleaseCache {
    /// Identifies the release from `runsc` and the binaries in `sidecars`, if that directory exists.
    pub(super) fn detect(&self, runsc: &Path, sidecars: &Path) -> io::Result<Release> {
        let mut paths = vec![runsc.to_owned()];
        paths.extend(sidecars_in(sidecars)?);
        let stamps = paths.iter().map(|path| Stamp::from_path(path)).collect::<io::Result<Vec<_>>>()?;
        let mut last = self.last.lock();
        if let Some((_, release)) = last.as_ref().filter(|(seen, _)| *seen == stamps) {
            return Ok(release.clone());
        }
        let (mut digest, mut supports_restore) = (Context::new(&SHA256), false);
        for path in &paths {
            supports_restore |=
                scan_binary(BufReader::with_capacity(1 << 20, File::open(path)?), &mut digest)?;
        }
        let release = Release { id: hex::encode(digest.finish()), supports_restore };
        *last = Some((stamps, release.clone()));
        Ok(release)
    }
}

impl Stamp {
    fn from_path(path: &Path) -> io::Result<Stamp> {
        let metadata = fs::metadata(path)?;
        let changed_at_ns = (metadata.ctime(), metadata.ctime_nsec());
        Ok(Stamp { path: path.to_owned(), inode: metadata.ino(), bytes: metadata.size(), changed_at_ns })
    }
}

/// Lists the binaries in a sidecar directory, which need not exist, in the order that the release ID depends on.
pub(super) fn sidecars_in(dir: &Path) -> io::Result<Vec<PathBuf>> {
    if !dir.is_dir() {
        return Ok(Vec::new());
    }
    let mut found = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    found.retain(|path| path.is_file());
    found.sort();
    Ok(found)
}

/// Returns whether `text` is a SHA-256 digest in hexadecimal.
pub(crate) fn is_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Adds a binary to `digest` and returns whether it contains [`RESTORE_MARKER`].
fn scan_binary(mut program: impl BufRead, digest: &mut Context) -> io::Result<bool> {
    let (mut found, mut chunk) = (false, Vec::new());
    while program.read_until(b'%', &mut chunk)? > 0 {
        digest.update(&chunk);
        found |= chunk.starts_with(RESTORE_MARKER);
        chunk.clear();
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_a_binary_changes_the_release() {
        const NEWER: &str =
            "a%b checkpoint created with %s networking cannot be restored with %s networking\n";
        let dir = tempfile::tempdir().unwrap();
        let (runsc, sidecars) = (dir.path().join("runsc"), dir.path().join("gvisor-bin"));
        let releases = ReleaseCache::default();
        fs::write(&runsc, "cannot be restored with %s networking").unwrap();
        let older = releases.detect(&runsc, &sidecars).unwrap();
        assert!(!older.supports_restore);
        assert_eq!(releases.detect(&runsc, &sidecars).unwrap(), older);

        fs::write(&runsc, NEWER).unwrap();
        let newer = releases.detect(&runsc, &sidecars).unwrap();
        assert!(newer.supports_restore && newer.id != older.id);

        fs::write(&runsc, "small").unwrap();
        fs::create_dir(&sidecars).unwrap();
        fs::write(sidecars.join("sentry"), NEWER).unwrap();
        let with_sidecars = releases.detect(&runsc, &sidecars).unwrap();
        assert!(with_sidecars.supports_restore && with_sidecars.id != newer.id);
    }
}
