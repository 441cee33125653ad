//! Stores the tar of a sandbox's memory as the pages that its previous pause did not have.
//!
//! gVisor writes the used pages in sequence, so one new page shifts all later ones. Pages are therefore found by their
//! hash, not by their offset as in a disk's patches. A layer is not a tar, but:
//!
//! ```text
//! the new pages | a `Page` for each part of the tar | the tar's digest | digest and length of the last two | MAGIC
//! ```
//!
//! The top layer describes the whole tar, so the lower layers only provide pages.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use atoll_runtime::layer_tar::TarReader;
use atoll_runtime::{Digest, Layer};
use ring::digest::{Context, SHA256};

const PAGE_BYTES: u64 = 4096;
const MAGIC: &[u8; 16] = b"atoll-memory-v1\n";
const TRAILER_BYTES: usize = 32 + 8 + MAGIC.len();
const RECORD_BYTES: usize = 32;
const LOWER_LAYERS_MAX: usize = 15;

/// The first half of a page's SHA-256.
type PageHash = [u8; 16];

/// A part of the tar: a page of a file, its shorter end, or the headers between two files.
#[derive(Debug, Clone, Copy)]
struct Page {
    hash: PageHash,
    /// An index into the image's layers.
    layer: u32,
    offset: u64,
    length: u32,
}

impl Page {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.hash);
        out.extend_from_slice(&self.layer.to_be_bytes());
        out.extend_from_slice(&self.offset.to_be_bytes());
        out.extend_from_slice(&self.length.to_be_bytes());
    }

    fn decode(record: &[u8; RECORD_BYTES]) -> Page {
        Page {
            hash: field(record, 0),
            layer: u32::from_be_bytes(field(record, 16)),
            offset: u64::from_be_bytes(field(record, 20)),
            length: u32::from_be_bytes(field(record, 28)),
        }
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    *bytes[offset..].first_chunk().expect("the field lies within its record")
}

/// The description of a tar in an image's top layer.
pub(super) struct PageTable {
    pages: Vec<Page>,
    pub(super) tar_digest: Digest,
}

impl PageTable {
    /// Returns `None` if the layer is a plain tar.
    pub(super) fn read(layer: &File) -> io::Result<Option<PageTable>> {
        let Some(end) = layer.metadata()?.len().checked_sub(TRAILER_BYTES as u64) else { return Ok(None) };
        let mut trailer = [0; TRAILER_BYTES];
        layer.read_exact_at(&mut trailer, end)?;
        if !trailer.ends_with(MAGIC) {
            return Ok(None);
        }
        let length = u64::from_be_bytes(field(&trailer, 32));
        let start = end.checked_sub(length).ok_or_else(corrupt)?;
        let mut table = vec![0; length as usize];
        layer.read_exact_at(&mut table, start)?;
        let is_intact = Digest::of(&table) == Digest::new(field(&trailer, 0));
        let (records, tar_digest) = table.split_last_chunk().filter(|_| is_intact).ok_or_else(corrupt)?;
        let pages = records.as_chunks().0.iter().map(Page::decode).collect();
        Ok(Some(PageTable { pages, tar_digest: Digest::new(*tar_digest) }))
    }

    pub(super) fn tar_bytes(&self) -> u64 {
        self.pages.iter().map(|page| u64::from(page.length)).sum()
    }

    /// Writes the tar. The caller verifies its digest.
    pub(super) fn write_tar(&self, layers: &[File], out: &mut File) -> io::Result<()> {
        let is_adjacent = |a: &Page, b: &Page| {
            a.layer == b.layer && a.offset.checked_add(a.length.into()) == Some(b.offset)
        };
        for run in self.pages.chunk_by(is_adjacent) {
            let mut layer = layers.get(run[0].layer as usize).ok_or_else(corrupt)?;
            layer.seek(SeekFrom::Start(run[0].offset))?;
            io::copy(&mut layer.take(run.iter().map(|page| u64::from(page.length)).sum()), out)?;
        }
        Ok(())
    }
}

fn corrupt() -> io::Error {
    io::Error::other("its page table is corrupt")
}

/// The stored pages that a new layer may refer to.
#[derive(Default)]
pub(super) struct StoredPages {
    /// The layers that go below the new one.
    pub(super) layers: Vec<Layer>,
    pages: HashMap<PageHash, Page>,
}

impl StoredPages {
    /// Keeps the layers of the previous image of which it used at least half, so that obsolete pages do not accumulate.
    pub(super) fn of(previous: &PageTable, layers: &[Layer]) -> StoredPages {
        let distinct: HashMap<(u32, u64), u32> =
            previous.pages.iter().map(|page| ((page.layer, page.offset), page.length)).collect();
        let mut used: HashMap<u32, u64> = HashMap::new();
        for ((layer, _), length) in distinct {
            *used.entry(layer).or_default() += u64::from(length);
        }
        let used = |number: &u32| used.get(number).copied().unwrap_or_default();
        let is_useful = |(number, layer): &(u32, &Layer)| 2 * used(number) >= layer.blob_bytes;
        let mut kept: Vec<(u32, &Layer)> = (0..).zip(layers).filter(is_useful).collect();
        kept.sort_by_key(|(number, _)| std::cmp::Reverse(used(number)));
        kept.truncate(LOWER_LAYERS_MAX);
        let renumbered = |page: &Page| {
            let layer = kept.iter().position(|(number, _)| *number == page.layer)? as u32;
            Some((page.hash, Page { layer, ..*page }))
        };
        let pages = previous.pages.iter().filter_map(renumbered).collect();
        StoredPages { layers: kept.iter().map(|(_, layer)| **layer).collect(), pages }
    }

    /// Writes the layer that describes `tar` on top of [`StoredPages::layers`].
    pub(super) fn write_layer(&self, tar: impl Read, mut out: impl Write) -> io::Result<()> {
        let (mut table, mut tar_digest) = (Vec::new(), Context::new(&SHA256));
        let (layer, mut offset) = (self.layers.len() as u32, 0);
        for_each_page(tar, |bytes| {
            tar_digest.update(bytes);
            let hash = field(Digest::of(bytes).as_bytes(), 0);
            if let Some(stored) = self.pages.get(&hash) {
                stored.encode(&mut table);
                return Ok(());
            }
            let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
            Page { hash, layer, offset, length }.encode(&mut table);
            offset += u64::from(length);
            out.write_all(bytes)
        })?;
        table.extend_from_slice(Digest::from_context(tar_digest).as_bytes());
        let length = (table.len() as u64).to_be_bytes();
        [&table[..], Digest::of(&table).as_bytes(), &length, MAGIC]
            .iter()
            .try_for_each(|part| out.write_all(part))?;
        out.flush()
    }
}

/// Passes all bytes of `tar` to `visit`, in parts that begin where a page of a file begins or ends.
fn for_each_page(tar: impl Read, mut visit: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let read = RefCell::new(Vec::new());
    let mut end_part = || {
        let mut bytes = read.borrow_mut();
        let visited = if bytes.is_empty() { Ok(()) } else { visit(&bytes) };
        bytes.clear();
        visited
    };
    let mut tar = TarReader::new(Recorder { input: tar, read: &read });
    while tar.next_entry().map_err(io::Error::other)?.is_some() {
        end_part()?;
        while io::copy(&mut tar.by_ref().take(PAGE_BYTES), &mut io::sink())? > 0 {
            end_part()?;
        }
    }
    tar.drain()?;
    end_part()
}

/// Appends everything that is read through it to `read`.
struct Recorder<'a, R> {
    input: R,
    read: &'a RefCell<Vec<u8>>,
}

impl<R: Read> Read for Recorder<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.read.borrow_mut().extend_from_slice(&buffer[..count]);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use atoll_runtime::Compression;
    use atoll_runtime::layer_tar::{EntryHeader, TarWriter};
    use proptest::prelude::*;

    use super::*;

    /// The images of one sandbox. A page of its memory is a number that fills the page.
    #[derive(Default)]
    struct Pauses {
        layers: Vec<Layer>,
        blobs: HashMap<Digest, File>,
    }

    impl Pauses {
        /// Stores the memory, checks that it is restored, and returns the size of the new layer.
        fn pause(&mut self, kernel_bytes: usize, memory: &[u32]) -> u64 {
            let tar = tar_of(kernel_bytes, memory);
            let stored = self.table().map(|table| StoredPages::of(&table, &self.layers)).unwrap_or_default();
            let mut layer = Vec::new();
            stored.write_layer(&tar[..], &mut layer).unwrap();
            let (blob, blob_bytes) = (Digest::of(&layer), layer.len() as u64);
            self.blobs.insert(blob, file_of(&layer));
            self.layers = stored.layers;
            self.layers.push(Layer { diff_id: blob, blob, blob_bytes, compression: Compression::None });

            let files = self.layers.iter().map(|layer| self.blobs[&layer.blob].try_clone().unwrap());
            let (table, mut out, mut restored) = (self.table().unwrap(), file_of(b""), Vec::new());
            table.write_tar(&files.collect::<Vec<_>>(), &mut out).unwrap();
            out.rewind().and_then(|()| out.read_to_end(&mut restored)).unwrap();
            assert!(restored == tar);
            assert_eq!((table.tar_digest, table.tar_bytes()), (Digest::of(&tar), tar.len() as u64));
            blob_bytes
        }

        fn table(&self) -> Option<PageTable> {
            PageTable::read(&self.blobs[&self.layers.last()?.blob]).unwrap()
        }
    }

    fn tar_of(kernel_bytes: usize, memory: &[u32]) -> Vec<u8> {
        let pages: Vec<_> =
            memory.iter().map(|page| page.to_be_bytes().repeat(PAGE_BYTES as usize / 4)).collect();
        let mut bytes = Vec::new();
        let mut tar = TarWriter::new(&mut bytes);
        for (name, content) in [("checkpoint.img", vec![7; kernel_bytes]), ("pages.img", pages.concat())] {
            let head = EntryHeader { size: content.len() as u64, ..EntryHeader::marker(name.as_bytes()) };
            tar.append_stored(&head, &content[..]).unwrap();
        }
        tar.finish().unwrap();
        bytes
    }

    fn file_of(bytes: &[u8]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    #[test]
    fn every_pause_stores_little_although_the_pages_shift() {
        let (mut pauses, mut memory) = (Pauses::default(), (0..500).collect::<Vec<u32>>());
        let whole = pauses.pause(0, &memory);

        for pause in 1..40 {
            memory.insert(0, 1_000 + pause);
            (0..5).for_each(|page| memory[(pause + 100 * page) as usize] = 10_000 * pause + page);

            let bytes = pauses.pause(700 * pause as usize % 3_000, &memory);

            assert!(bytes < whole / 10, "pause {pause} has stored {bytes} of {whole} bytes");
            assert!(pauses.layers.len() <= LOWER_LAYERS_MAX + 1);
        }
    }

    #[test]
    fn obsolete_pages_do_not_accumulate() {
        let mut pauses = Pauses::default();
        for pause in 0..10 {
            // One page of each pause stays in use.
            let memory: Vec<u32> = (0..=pause).chain((1..100).map(|page| 100 * page + pause)).collect();

            pauses.pause(0, &memory);

            assert!(pauses.layers.len() <= 2);
        }
    }

    #[test]
    fn a_plain_tar_has_no_table_and_a_damaged_table_is_rejected() {
        let (tar, mut layer) = (tar_of(1, &[1, 2]), Vec::new());
        assert!(PageTable::read(&file_of(&tar)).unwrap().is_none());
        StoredPages::default().write_layer(&tar[..], &mut layer).unwrap();

        for offset in tar.len()..layer.len() - MAGIC.len() {
            let mut damaged = layer.clone();
            damaged[offset] ^= 1;
            assert!(PageTable::read(&file_of(&damaged)).is_err(), "{offset}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn any_sequence_of_pauses_is_restored(
            memories in prop::collection::vec((0..9_000usize, prop::collection::vec(0..30u32, 0..20)), 1..8),
        ) {
            let mut pauses = Pauses::default();
            for (kernel_bytes, memory) in memories {
                pauses.pause(kernel_bytes, &memory);
            }
        }
    }
}
