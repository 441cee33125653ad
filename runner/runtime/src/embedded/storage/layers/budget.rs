//! Applies the unpacker's limits while a layer is written, so that every layer that is saved can be restored.

use std::io;

use super::unpack::{DIR_PATH_BYTES_MAX, Limits};
use crate::layer_tar::{EntryHeader, Type};

/// Counts how much of each limit a layer has used.
pub(super) struct Budget {
    limits: Limits,
    entries: u64,
    content_bytes: u64,
    dir_path_bytes: usize,
}

impl Budget {
    pub(super) fn new(limits: Limits) -> Budget {
        Budget { limits, entries: 0, content_bytes: 0, dir_path_bytes: 0 }
    }

    /// Counts an entry, and fails if the layer now exceeds a limit.
    pub(super) fn charge(&mut self, head: &EntryHeader) -> io::Result<()> {
        self.entries += 1;
        self.content_bytes += head.stored_bytes();
        if head.kind == Type::Dir {
            // The unpacker counts the root as ".".
            self.dir_path_bytes += head.path.len().max(1);
        }
        let Limits { entries, bytes, file_bytes } = self.limits;
        let excess = if head.size > file_bytes {
            format!("/{} is larger than {file_bytes} bytes", head.path.escape_ascii())
        } else if self.entries > entries {
            format!("it has more than {entries} changed files")
        } else if self.content_bytes > bytes {
            format!("its changed files contain more than {bytes} bytes")
        } else if self.dir_path_bytes > DIR_PATH_BYTES_MAX {
            format!("its directory paths total more than {DIR_PATH_BYTES_MAX} bytes")
        } else {
            return Ok(());
        };
        Err(io::Error::other(format!("the disk cannot be stored because {excess}; remove some files")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_inclusive() {
        let fits = |sizes: &[u64]| {
            let mut budget = Budget::new(Limits { entries: 3, bytes: 10, file_bytes: 6 });
            sizes
                .iter()
                .all(|&size| budget.charge(&EntryHeader { size, ..EntryHeader::marker(b"file") }).is_ok())
        };
        assert!(fits(&[6, 4, 0]));
        assert!(!fits(&[7]));
        assert!(!fits(&[6, 5]));
        assert!(!fits(&[0; 4]));
    }
}
