//! Archives that ADD unpacks: plain or compressed tars, recognized by their first bytes.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::os::unix::fs::FileExt;

use atoll_runtime::Compression;
use atoll_runtime::layer_tar::BlobDecoder;
use bzip2::read::MultiBzDecoder;
use lzma_rust2::XzReader;

use super::BuildError;
use super::tree::{Content, Hashing, TAR_BYTES_MAX, TarKind, Tree};

const HEADER_BYTES: u64 = 512;
/// The file chooses its dictionary's size. That of `xz -9` is 64 MiB.
const XZ_MEMORY_KIB_MAX: u32 = 300 << 10;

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
    if content.sparse.is_some() {
        return Ok(None);
    }
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::StorageFull => BuildError::io("unpack an archive", error),
        _ => BuildError::at(line, format!("cannot unpack an archive: {error}")),
    };
    let mut input = decompress(tree, content).map_err(|error| BuildError::io("read an archive", error))?;
    let header = match read_header(&mut input) {
        Ok(header) if is_tar_header(&header) => header,
        Err(error) if error.kind() == io::ErrorKind::OutOfMemory => return Err(failed(error)),
        // Anything else is copied unchanged, even if it is compressed.
        _ => return Ok(None),
    };
    let tar = temporary_copy(tree, header.chain(input)).map_err(failed)?;
    let mut archive = Tree::new(tree.scratch().to_owned());
    match archive.apply_tar(tar, Compression::None, TarKind::Archive, Hashing::Disabled) {
        Err(BuildError::Context(reason)) => Err(failed(io::Error::other(reason))),
        result => result.map(|()| Some(archive)),
    }
}

fn decompress<'a>(tree: &'a Tree, content: &'a Content) -> io::Result<Box<dyn Read + 'a>> {
    let input = BufReader::new(tree.read(content)?);
    let compression = match read_header(&mut tree.read(content)?)?.as_slice() {
        header if is_tar_header(header) => return Ok(Box::new(input)),
        [0x1f, 0x8b, ..] => Compression::Gzip,
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Compression::Zstd,
        [b'B', b'Z', b'h', ..] => return Ok(Box::new(MultiBzDecoder::new(input))),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => {
            return Ok(Box::new(XzReader::new_mem_limit(input, true, XZ_MEMORY_KIB_MAX)));
        }
        _ => return Ok(Box::new(input)),
    };
    Ok(Box::new(BlobDecoder::new(temporary_copy(tree, input)?, compression, TAR_BYTES_MAX)?))
}

fn read_header(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut header = Vec::new();
    input.take(HEADER_BYTES).read_to_end(&mut header)?;
    Ok(header)
}

/// The oldest format has no magic number, so its checksum identifies it.
fn is_tar_header(bytes: &[u8]) -> bool {
    let Ok(block) = bytes.try_into() else { return false };
    let mut header = tar::Header::new_old();
    *header.as_mut_bytes() = block;
    let stored = header.cksum().ok();
    header.set_cksum();
    &bytes[257..262] == b"ustar" || stored == header.cksum().ok()
}

/// Copies at most one byte more than a tar may have, so that reading the copy reports the excess.
fn temporary_copy(tree: &Tree, input: impl Read) -> io::Result<File> {
    let mut copy = tempfile::tempfile_in(tree.scratch())?;
    io::copy(&mut input.take(TAR_BYTES_MAX + 1), &mut copy)?;
    copy.rewind()?;
    Ok(copy)
}
