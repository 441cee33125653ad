//! Walks a directory tree without following symlinks, with limits on entries and time.

use std::ffi::OsString;
use std::fs::FileType;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Maximum number of entries per walk.
pub const ENTRIES_MAX: usize = 1_000_000;
/// Limits how long a walk occupies a worker.
pub const WALK_TIMEOUT: Duration = Duration::from_secs(30);
/// Deeper levels are skipped, because they indicate a loop or an attack.
const DEPTH_MAX: usize = 256;
/// Pseudo file systems, in which reads can block.
const KERNEL_TREES: [&str; 2] = ["/proc", "/sys"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalkOutcome {
    Complete,
    /// Stopped by the entry limit, the timeout or the visitor.
    Truncated,
}

pub enum WalkControl {
    Continue,
    Stop,
}

/// Visits `root` if it is a file, or else everything below it, parents first and sorted by name. Unreadable
/// directories are skipped.
///
/// The types come from the directory entries, because a `stat` of every file is expensive on gVisor.
pub fn walk(
    root: &Path,
    depth_max: Option<usize>,
    mut visit: impl FnMut(&Path, FileType) -> WalkControl,
) -> WalkOutcome {
    let deadline = Instant::now() + WALK_TIMEOUT;
    let mut remaining = ENTRIES_MAX;
    let mut stack: Vec<(PathBuf, usize)> = match std::fs::metadata(root) {
        Ok(metadata) if !metadata.is_dir() => {
            visit(root, metadata.file_type());
            return WalkOutcome::Complete;
        }
        _ => vec![(root.to_owned(), 1)],
    };
    let depth_max = depth_max.unwrap_or(DEPTH_MAX).min(DEPTH_MAX);
    while let Some((dir, depth)) = stack.pop() {
        let Ok(entries) = std::fs::read_dir(&dir) else { continue };
        // Store names instead of paths, to save memory in large directories.
        let mut names: Vec<(OsString, FileType)> = entries
            .flatten()
            .filter_map(|entry| Some((entry.file_name(), entry.file_type().ok()?)))
            .take(remaining)
            .collect();
        names.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let mut dirs = Vec::new();
        for (name, file_type) in names {
            let path = dir.join(name);
            remaining -= 1;
            if remaining == 0 || Instant::now() > deadline {
                return WalkOutcome::Truncated;
            }
            if let WalkControl::Stop = visit(&path, file_type) {
                return WalkOutcome::Truncated;
            }
            let is_pseudo_fs = KERNEL_TREES.iter().any(|tree| path == Path::new(tree));
            if file_type.is_dir() && depth < depth_max && !is_pseudo_fs {
                dirs.push((path, depth + 1));
            }
        }
        // Reverse the directories so that the stack pops them in order.
        stack.extend(dirs.into_iter().rev());
    }
    WalkOutcome::Complete
}

#[cfg(test)]
mod tests {
    use super::*;

    fn walked_paths(root: &Path, depth_max: Option<usize>) -> Vec<String> {
        let mut seen = Vec::new();
        walk(root, depth_max, |path, _| {
            seen.push(path.strip_prefix(root).unwrap().display().to_string());
            WalkControl::Continue
        });
        seen
    }

    #[test]
    fn walk_yields_parents_first_and_does_not_follow_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("b/c")).unwrap();
        std::fs::write(dir.path().join("b/c/f"), "").unwrap();
        std::fs::write(dir.path().join("a"), "").unwrap();
        std::os::unix::fs::symlink(dir.path(), dir.path().join("b/loop")).unwrap();

        assert_eq!(walked_paths(dir.path(), None), ["a", "b", "b/c", "b/loop", "b/c/f"]);
        assert_eq!(walked_paths(dir.path(), Some(1)), ["a", "b"]);
    }
}
