//! Finds the `runsc` binaries that are installed on this host.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::{PASS_FD, listed_flags};

/// Where `deploy/gvisor.sh` and the packages install the build that is included with Atoll.
const INCLUDED_DIRS: [&str; 2] = ["/usr/local/lib/atoll/gvisor", "/usr/lib/atoll/gvisor"];

/// Chooses the `runsc` for new sandboxes: the operator's own in the search path, or else the included one.
pub fn installed_runsc() -> Option<PathBuf> {
    static CHOSEN: LazyLock<Option<PathBuf>> = LazyLock::new(|| choose(&all_installed()));
    CHOSEN.clone()
}

/// Returns the `runsc` that is included with Atoll, if it is installed.
pub fn included_runsc() -> Option<PathBuf> {
    find_in(INCLUDED_DIRS.into_iter().map(PathBuf::from)).into_iter().next()
}

/// Returns every installed `runsc`, in order of preference.
pub(super) fn all_installed() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let fixed = ["/usr/local/bin", "/usr/bin"].into_iter().chain(INCLUDED_DIRS).map(PathBuf::from);
    find_in(std::env::split_paths(&path).chain(fixed))
}

fn find_in(dirs: impl Iterator<Item = PathBuf>) -> Vec<PathBuf> {
    let candidates = dirs.filter(|dir| dir.is_absolute()).map(|dir| dir.join("runsc"));
    let mut seen = BTreeSet::new();
    candidates.filter(|path| is_executable(path) && seen.insert(path.canonicalize().ok())).collect()
}

fn is_executable(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
}

fn choose(found: &[PathBuf]) -> Option<PathBuf> {
    found.iter().find(|runsc| !is_too_old(runsc)).cloned()
}

/// Returns `false` if `runsc` cannot be run, as the node's restrictions may cause. The runner then reports any problem.
fn is_too_old(runsc: &Path) -> bool {
    listed_flags(runsc).is_ok_and(|flags| !flags.is_empty() && !flags.contains(PASS_FD))
}

#[cfg(test)]
mod tests {
    use super::super::tests::fake_runsc;
    use super::*;

    #[test]
    fn own_runsc_is_preferred_to_the_included_one_unless_it_is_old() {
        let root = tempfile::tempdir().unwrap();
        let [_, own, included] =
            [("debian", "overlay2"), ("own", "overlay2 pass-fd"), ("included", "overlay2 pass-fd")]
                .map(|(name, flags)| Some(fake_runsc(&root.path().join(name), flags)));
        let chosen = |names: &[&str]| choose(&find_in(names.iter().map(|name| root.path().join(name))));

        assert_eq!(chosen(&["none", "included"]), included);
        assert_eq!(chosen(&["debian", "own", "included"]), own);
        assert_eq!(chosen(&["debian", "included"]), included);
        assert_eq!(chosen(&["none", "debian"]), None);
        assert_eq!(chosen(&["none"]), None);
    }
}
