//! Lists a directory up to a given depth.

use std::path::Path;

use super::info::FileInfo;
use super::walk::{WalkControl, walk};
use crate::sys::accounts::Accounts;

/// Maximum number of entries per response. Longer listings are truncated.
const LISTED_MAX: usize = 100_000;
/// Maximum listing depth. The directory's own entries have depth 1.
pub const DEPTH_MAX: usize = 64;

pub fn list(dir: &Path, depth: usize, accounts: &Accounts) -> std::io::Result<Vec<FileInfo>> {
    // The walk skips unreadable directories, but the requested one must be readable.
    std::fs::read_dir(dir)?;
    let mut infos = Vec::new();
    walk(dir, Some(depth), |path, _| {
        let Ok(metadata) = path.symlink_metadata() else { return WalkControl::Continue };
        let mut info = FileInfo::new(path, &metadata, accounts);
        if depth > 1 {
            info.path = Some(path.to_string_lossy().into_owned());
        }
        infos.push(info);
        if infos.len() < LISTED_MAX { WalkControl::Continue } else { WalkControl::Stop }
    });
    Ok(infos)
}
