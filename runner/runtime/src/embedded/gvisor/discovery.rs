//! Finds the `runsc` binaries that are installed on this host.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::builds::{INCLUDED_VERSION, version_of};
use super::{PASS_FD, listed_flags};

/// Where `deploy/gvisor.sh` and the packages install the build that is included with Atoll.
const INCLUDED_DIRS: [&str; 2] = ["/usr/local/lib/atoll/gvisor", "/usr/lib/atoll/gvisor"];

/// Chooses the `runsc` for new sandboxes, once per process. The included build comes first, because a `runsc` that
/// was installed for another purpose lacks its patches.
pub fn installed_runsc() -> Option<PathBuf> {
    static CHOSEN: LazyLock<Option<PathBuf>> = LazyLock::new(|| choose(&all_installed(), included_runsc()));
    CHOSEN.clone()
}

/// Returns the `runsc` that is included with Atoll, if it is installed.
pub fn included_runsc() -> Option<PathBuf> {
    find_in(INCLUDED_DIRS.into_iter().map(PathBuf::from)).into_iter().next()
}

/// Returns every installed `runsc`, starting with those in the search path.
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

fn choose(found: &[PathBuf], included: Option<PathBuf>) -> Option<PathBuf> {
    // `deploy/gvisor.sh` can install this release's build in any directory.
    let current = found.iter().find(|runsc| version_of(runsc).as_deref() == Some(INCLUDED_VERSION));
    current.cloned().or(included).or_else(|| found.iter().find(|runsc| !is_too_old(runsc)).cloned())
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
    fn included_build_is_preferred_to_any_other_runsc() {
        let root = tempfile::tempdir().unwrap();
        let install = |name: &str, flags: &str| fake_runsc(&root.path().join(name), flags);
        let [_, upstream, _, included, current] = [
            install("debian", "overlay2"),
            install("upstream", "pass-fd release-20260901.0"),
            install("outdated", "pass-fd v0.0.0+atoll.modified"),
            install("included", "pass-fd v0.0.1+atoll.modified"),
            install("current", &format!("pass-fd {INCLUDED_VERSION}")),
        ]
        .map(Some);
        let chosen = |path: &[&str], included: &Option<PathBuf>| {
            choose(&find_in(path.iter().map(|name| root.path().join(name))), included.clone())
        };

        assert_eq!(chosen(&["debian", "upstream", "outdated"], &included), included);
        assert_eq!(chosen(&["upstream", "current"], &included), current);
        assert_eq!(chosen(&["upstream", "current"], &None), current);
        assert_eq!(chosen(&["none", "debian", "upstream"], &None), upstream);
        assert_eq!(chosen(&["none", "debian"], &None), None);
    }
}
