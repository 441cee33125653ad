//! Archives that ADD unpacks: plain or compressed tars, recognized by their first bytes.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;

use atoll_runtime::Compression;

use super::BuildError;
use super::tree::{Content, Hashing, TarKind, Tree};

const HEAD_BYTES: usize = 512;

/// Detects whether a build context is gzipped. Read errors surface when the context is indexed.
pub fn context_compression(context: &File) -> Compression {
    let mut magic = [0; 2];
    match context.read_exact_at(&mut magic, 0) {
        Ok(()) if magic == [0x1f, 0x8b] => Compression::Gzip,
        _ => Compression::None,
    }
}

/// Returns the archive's tree, or `None` if the file is not an archive.
pub fn read_archive(tree: &Tree, content: &Content, line: usize) -> Result<Option<Tree>, BuildError> {
    let failed = |error: io::Error| BuildError::io("read an archive", error);
    if content.sparse.is_some() {
        return Ok(None);
    }
    let mut head = Vec::new();
    tree.read(content).map_err(failed)?.take(HEAD_BYTES as u64).read_to_end(&mut head).map_err(failed)?;
    let compression = match head.as_slice() {
        [0x1f, 0x8b, ..] => Compression::Gzip,
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Compression::Zstd,
        [b'B', b'Z', b'h', ..] | [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => {
            let reason =
                "ADD unpacks tars that are plain, gzip or zstd; COPY this one and unpack it with RUN";
            return Err(BuildError::at(line, reason));
        }
        head if head.get(257..262) == Some(b"ustar") => Compression::None,
        _ => return Ok(None),
    };
    let mut copy = tempfile::tempfile_in(tree.scratch()).map_err(failed)?;
    io::copy(&mut tree.read(content).map_err(failed)?, &mut copy).map_err(failed)?;
    let mut archive = Tree::new(tree.scratch().to_owned());
    match archive.apply_tar(copy, compression, TarKind::Archive, Hashing::Disabled) {
        Ok(()) => Ok(Some(archive)),
        // A compressed file without a tar in it is copied like any other file.
        Err(_) if compression != Compression::None && archive.paths().count() <= 1 => Ok(None),
        Err(error) => Err(error),
    }
}
