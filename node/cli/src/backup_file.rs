//! The format of a backup file.
//!
//! The file is encrypted by [`Sealer`]. It contains the format version (u32), followed by records of `length
//! (u64) ‖ bytes`, all big-endian. The first record is the [`Backup`]. The others are blobs, each preceded by
//! its digest as text. A record preceded by [`NEWER_STATE_MARKER`] instead is a [`Backup`] that replaces the
//! earlier one.
//!
//! A stored backup may contain a blob that was not verified when it was written, so a reader trusts no digest.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use atoll_api::wire;
use atoll_certs::sealed_file::{Sealer, Unsealer};
use atoll_images::store::{BLOB_BYTES_MAX, MANIFEST_BYTES_MAX, ManifestKind, ManifestOrIndex, Store};
use atoll_ops::Backup;
use atoll_runtime::Digest;

pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

const FORMAT_VERSION: u32 = 1;
/// Larger than the state of any cluster. A larger declared length is rejected before reading.
const MAX_STATE_BYTES: u64 = 4 << 30;
const CHUNK_BYTES: usize = 1 << 20;
const DIGEST_PREFIX: &[u8] = b"sha256:";
const DIGEST_BYTES: usize = DIGEST_PREFIX.len() + 64;
const NEWER_STATE_MARKER: [u8; DIGEST_BYTES] = [b'+'; DIGEST_BYTES];

pub fn write_state(writer: &mut Sealer<impl Write>, state: &[u8]) -> io::Result<()> {
    writer.write_all(&FORMAT_VERSION.to_be_bytes())?;
    writer.write_all(&(state.len() as u64).to_be_bytes())?;
    writer.write_all(state)
}

pub fn write_newer_state(writer: &mut Sealer<impl Write>, state: &[u8]) -> io::Result<()> {
    writer.write_all(&NEWER_STATE_MARKER)?;
    writer.write_all(&(state.len() as u64).to_be_bytes())?;
    writer.write_all(state)
}

/// Writes a blob's digest and length. The caller must write its contents next.
pub fn write_blob_header(writer: &mut Sealer<impl Write>, digest: &Digest, bytes: u64) -> io::Result<()> {
    writer.write_all(digest.to_string().as_bytes())?;
    writer.write_all(&bytes.to_be_bytes())
}

/// Returns the digest of a pinned image reference.
pub fn pinned_digest(image: &str) -> Option<Digest> {
    image.rsplit_once('@')?.1.parse().ok()
}

/// Computes the digest of a blob from its chunks, and keeps a blob that is small enough to be a manifest.
pub struct BlobHasher {
    sha256: ring::digest::Context,
    content: Option<Vec<u8>>,
}

impl BlobHasher {
    pub fn new(bytes: u64) -> BlobHasher {
        let sha256 = ring::digest::Context::new(&ring::digest::SHA256);
        BlobHasher { sha256, content: (bytes <= MANIFEST_BYTES_MAX).then(Vec::new) }
    }

    pub fn update(&mut self, chunk: &[u8]) {
        self.sha256.update(chunk);
        if let Some(content) = &mut self.content {
            content.extend_from_slice(chunk);
        }
    }
}

/// The blobs of a backup that match their digests.
#[derive(Debug, Default)]
pub struct VerifiedBlobs {
    digests: BTreeSet<Digest>,
    /// The references of each blob that parses as a manifest or an index.
    manifests: BTreeMap<Digest, (ManifestKind, Vec<Digest>)>,
}

/// Why an image is incomplete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Gap {
    /// These blobs are missing. A missing manifest may refer to more.
    Missing(Vec<Digest>),
    NotAManifest(Digest),
}

impl VerifiedBlobs {
    /// Adds a blob if it has the expected digest, and returns whether it does.
    pub fn add(&mut self, expected: Digest, blob: BlobHasher) -> bool {
        if Digest::from_context(blob.sha256) != expected {
            return false;
        }
        self.digests.insert(expected);
        if let Some(manifest) = blob.content.and_then(|json| ManifestOrIndex::read(&json).ok()) {
            self.manifests.insert(expected, (manifest.kind(), manifest.references()));
        }
        true
    }

    pub fn is_empty(&self) -> bool {
        self.digests.is_empty()
    }

    /// Checks that all blobs of an image are present, including those of every platform of an index.
    pub fn check_image(&self, manifest: Digest) -> Result<(), Gap> {
        let (mut manifests, mut seen, mut missing) = (vec![manifest], BTreeSet::new(), BTreeSet::new());
        while let Some(digest) = manifests.pop() {
            match self.manifests.get(&digest) {
                Some((ManifestKind::Index, children)) => {
                    manifests.extend(children.iter().filter(|child| seen.insert(**child)));
                }
                Some((ManifestKind::Manifest, blobs)) => {
                    missing.extend(blobs.iter().filter(|blob| !self.digests.contains(blob)));
                }
                None if self.digests.contains(&digest) => return Err(Gap::NotAManifest(digest)),
                None => {
                    missing.insert(digest);
                }
            }
        }
        if missing.is_empty() { Ok(()) } else { Err(Gap::Missing(missing.into_iter().collect())) }
    }
}

/// What reading a whole backup file has found.
pub struct Contents {
    /// The newest state in the file.
    pub backup: Backup,
    pub blobs: VerifiedBlobs,
    /// Whether a blob does not match its digest, or a part of the file is changed or missing.
    pub is_damaged: bool,
}

pub struct BackupFile<R: Read> {
    pub backup: Backup,
    reader: Unsealer<R>,
    /// Whether a damaged part of the file was skipped.
    has_skipped: bool,
}

impl<R: Read> BackupFile<R> {
    pub fn open(source: R, passphrase: &str) -> Result<BackupFile<R>> {
        let mut reader = Unsealer::new(source, passphrase)?;
        let version = u32::from_be_bytes(read_array(&mut reader)?);
        ensure!(
            version == FORMAT_VERSION,
            "the backup has format {version}, but this version of atoll reads format {FORMAT_VERSION}"
        );
        let backup = decode_state(&read_state(&mut reader).context("read the backup")?)?;
        Ok(BackupFile { backup, reader, has_skipped: false })
    }

    pub fn has_blobs(mut self) -> Result<bool> {
        Ok(self.next_blob()?.is_some() || self.has_skipped)
    }

    /// Reads the file to its end and verifies every blob. Extracts the intact blobs into `store`, if there is one.
    pub async fn read(mut self, store: Option<&Store>) -> Result<Contents> {
        let (mut blobs, mut is_damaged) = (VerifiedBlobs::default(), false);
        let (mut buffer, mut total, mut last_progress) = (vec![0; CHUNK_BYTES], 0, Instant::now());
        let mut next = self.next_blob()?;
        'blobs: while let Some((digest, mut remaining)) = next {
            let (mut hasher, mut writer) =
                (BlobHasher::new(remaining), store.map(Store::writer).transpose()?);
            while remaining > 0 {
                let chunk = &mut buffer[..CHUNK_BYTES.min(usize::try_from(remaining).unwrap_or(CHUNK_BYTES))];
                if let Err(error) = self.reader.read_exact(chunk) {
                    next = self.resume_after(error)?;
                    continue 'blobs;
                }
                hasher.update(chunk);
                if let Some(writer) = &mut writer {
                    writer.write(chunk).await.context("extract an image from the backup")?;
                }
                remaining -= chunk.len() as u64;
                total += chunk.len() as u64;
                if last_progress.elapsed() >= PROGRESS_INTERVAL {
                    eprintln!("Read {} MB", total / 1_000_000);
                    last_progress = Instant::now();
                }
            }
            if !blobs.add(digest, hasher) {
                is_damaged = true;
            } else if let Some(writer) = writer {
                writer.finish(Some(&digest)).await.context("extract an image from the backup")?;
            }
            next = self.next_blob()?;
        }
        Ok(Contents { backup: self.backup, blobs, is_damaged: is_damaged || self.has_skipped })
    }

    /// Advances to the next blob and returns its digest and length.
    fn next_blob(&mut self) -> Result<Option<(Digest, u64)>> {
        loop {
            // After a gap, a sandbox's file could pose as a record. Blobs are verified by digest, but a state is not.
            let record = if self.has_skipped { self.scan_for_blob() } else { self.read_record() };
            match record {
                Ok(Record::Blob(digest, bytes)) => return Ok(Some((digest, bytes))),
                Ok(Record::NewerState(state)) => self.backup = decode_state(&state)?,
                Ok(Record::End) => return Ok(None),
                Err(error) => {
                    if !self.skip_damage(error)? {
                        return Ok(None);
                    }
                }
            }
        }
    }

    fn resume_after(&mut self, error: io::Error) -> Result<Option<(Digest, u64)>> {
        if self.skip_damage(error)? { self.next_blob() } else { Ok(None) }
    }

    /// Returns whether an intact part of the file follows. Fails if `error` is not caused by the file's contents.
    fn skip_damage(&mut self, error: io::Error) -> Result<bool> {
        let has_more = match error.kind() {
            io::ErrorKind::InvalidData => self.reader.skip_damage().context("read the backup")?,
            io::ErrorKind::UnexpectedEof => false,
            _ => return Err(error).context("read the backup"),
        };
        self.has_skipped = true;
        Ok(has_more)
    }

    fn read_record(&mut self) -> io::Result<Record> {
        let mut name = [0; DIGEST_BYTES];
        if self.reader.read(&mut name[..1])? == 0 {
            return Ok(Record::End);
        }
        self.reader.read_exact(&mut name[1..])?;
        if name == NEWER_STATE_MARKER {
            return read_state(&mut self.reader).map(Record::NewerState);
        }
        let digest = String::from_utf8_lossy(&name).parse().map_err(io::Error::other)?;
        Ok(Record::Blob(digest, u64::from_be_bytes(read_array(&mut self.reader)?)))
    }

    /// Skips to the next digest that is followed by a plausible length.
    fn scan_for_blob(&mut self) -> io::Result<Record> {
        let mut header = [0; DIGEST_BYTES + size_of::<u64>()];
        loop {
            header.copy_within(1.., 0);
            if self.reader.read(&mut header[DIGEST_BYTES + size_of::<u64>() - 1..])? == 0 {
                return Ok(Record::End);
            }
            if header.starts_with(DIGEST_PREFIX)
                && let (name, mut length) = header.split_at(DIGEST_BYTES)
                && let Ok(digest) = String::from_utf8_lossy(name).parse()
                && let bytes @ ..=BLOB_BYTES_MAX = u64::from_be_bytes(read_array(&mut length)?)
            {
                return Ok(Record::Blob(digest, bytes));
            }
        }
    }
}

enum Record {
    /// The header of a blob, whose contents follow.
    Blob(Digest, u64),
    NewerState(Vec<u8>),
    End,
}

fn read_state(source: &mut impl Read) -> io::Result<Vec<u8>> {
    let length = u64::from_be_bytes(read_array(source)?);
    if length > MAX_STATE_BYTES {
        return Err(io::Error::other(format!("the backup claims to have {length} bytes of state")));
    }
    let mut state = Vec::new();
    source.take(length).read_to_end(&mut state)?;
    Ok(state)
}

fn decode_state(state: &[u8]) -> Result<Backup> {
    wire::decode(state).context("read the backup's state")
}

fn read_array<const N: usize>(source: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    source.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests;
