//! Finds executables in `PATH`, as the sandbox user would.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::child::environment::Variables;
use crate::state::Daemon;

/// Returns the first of `names` that is in PATH. Searches as the user, because PATH may contain root-only
/// directories.
pub async fn first_in_path(
    daemon: &Daemon,
    env: &Variables,
    names: &'static [&'static str],
) -> Option<(&'static str, PathBuf)> {
    let path = env.get("PATH")?.clone();
    let find = move || names.iter().find_map(|name| Some((*name, in_path(&path, name)?)));
    daemon.workers.run(find).await
}

/// Searches `path` for an executable. Call this with the user's credentials.
pub fn in_path(path: &str, name: &str) -> Option<PathBuf> {
    let is_program = |path: &PathBuf| {
        std::fs::metadata(path)
            .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
    };
    path.split(':').filter(|dir| dir.starts_with('/')).map(|dir| Path::new(dir).join(name)).find(is_program)
}
