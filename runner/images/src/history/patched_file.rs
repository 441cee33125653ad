//! Combines a file that is stored as a patch with its earlier versions.

use std::io::{self, Read, Write};

use atoll_runtime::Digest;
use atoll_runtime::layer_tar::patch::{
    DIGEST_BYTES, FilePatch, coalesce, file_digest, hash_blocks, intersect, stored_regions,
};
use atoll_runtime::layer_tar::{EntryHeader, SparseMap, TarWriter};

use super::listing::{Content, Inode};

/// The effect of all listed versions of a file.
struct Combined {
    /// Pieces of content, ordered by their offset in the file.
    extents: Vec<(u64, Content)>,
    /// The ranges that come from below the listed layers.
    rest: FilePatch,
}

impl Combined {
    fn of(inode: &Inode) -> io::Result<Combined> {
        let (mut extents, mut wanted, mut base) = (Vec::new(), vec![(0, inode.entry.size)], Vec::new());
        for version in inode.versions() {
            let (entry, content) = (&version.entry, content_of(version)?);
            let regions = stored_regions(entry.size, entry.sparse.as_ref());
            let (mut pieces, mut position) = (intersect(&regions, &wanted).into_iter().peekable(), 0);
            for (start, length) in regions {
                while let Some((offset, count)) = pieces.next_if(|(offset, _)| *offset < start + length) {
                    extents.push((offset, content.slice(position + (offset - start), count)));
                }
                position += length;
            }
            match &entry.patch {
                Some(patch) => (wanted, base) = (intersect(&wanted, &patch.inherited.0), patch.base.clone()),
                None => wanted.clear(),
            }
            if wanted.is_empty() {
                break;
            }
        }
        extents.sort_by_key(|(offset, _)| *offset);
        Ok(Combined { extents, rest: FilePatch { base, inherited: SparseMap(wanted) } })
    }

    fn map(&self) -> SparseMap {
        SparseMap(coalesce(self.extents.iter().map(|(offset, content)| (*offset, content.remaining))))
    }

    /// Copies the extents to `out`, and returns the digest of a file that has nothing else.
    fn copy_and_hash(&self, size: u64, out: &mut dyn Write) -> io::Result<Digest> {
        let regions: Vec<_> =
            self.extents.iter().map(|(offset, content)| (*offset, content.remaining)).collect();
        let hashes = hash_blocks(size, &regions, |offset, buffer| {
            let (start, content) = &self.extents[regions.partition_point(|(start, _)| *start <= offset) - 1];
            content.slice(offset - start, buffer.len() as u64).read_exact(buffer)?;
            out.write_all(buffer)
        })?;
        Ok(file_digest(size, hashes))
    }
}

/// Writes one patch in place of all listed versions. It stays a patch even if it inherits nothing, so that a restore
/// still verifies its digest.
pub(super) fn append_merged(
    tar: &mut TarWriter<impl Write>,
    head: EntryHeader,
    inode: &Inode,
) -> io::Result<()> {
    let combined = Combined::of(inode)?;
    let head = EntryHeader { sparse: Some(combined.map()), patch: Some(combined.rest), ..head };
    tar.append_with(&head, |out| {
        for (_, mut content) in combined.extents {
            if content.remaining != io::copy(&mut content, out)? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        out.write_all(content_digest(inode)?.as_bytes())
    })
}

/// Writes a patched file as an ordinary one, and verifies it.
pub(super) fn append_whole(
    tar: &mut TarWriter<impl Write>,
    head: EntryHeader,
    inode: &Inode,
) -> io::Result<()> {
    let (combined, size) = (Combined::of(inode)?, head.size);
    let mut map = combined.map();
    // Without this entry, GNU tar would cut off a final hole.
    if map.0.last().is_none_or(|(offset, length)| offset + length < size) {
        map.0.push((size, 0));
    }
    let head = EntryHeader { sparse: Some(map).filter(|map| map.0 != [(0, size)]), patch: None, ..head };
    tar.append_with(&head, |out| match combined.copy_and_hash(size, out)? == content_digest(inode)? {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "/{} does not match its checksum, because an earlier version of it is corrupt or missing",
            head.path.escape_ascii()
        ))),
    })
}

/// Returns the digest that a patch stores, or computes it for a whole file.
pub(super) fn content_digest(inode: &Inode) -> io::Result<Digest> {
    if inode.entry.patch.is_none() {
        return Combined::of(inode)?.copy_and_hash(inode.entry.size, &mut io::sink());
    }
    let (content, mut digest) = (content_of(inode)?, [0; 32]);
    content.slice(content.remaining - DIGEST_BYTES, DIGEST_BYTES).read_exact(&mut digest)?;
    Ok(Digest::new(digest))
}

fn content_of(inode: &Inode) -> io::Result<&Content> {
    Ok(inode.content.as_ref().ok_or(io::ErrorKind::Unsupported)?)
}
