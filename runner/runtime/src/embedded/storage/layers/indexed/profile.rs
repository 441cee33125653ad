//! Records the objects that sandboxes open while they start, so that other nodes can prefetch them. A profile
//! is only a hint, and losing one is harmless.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::PathBuf;

use crate::layer_part::{OBJECTS_PER_PART_MAX, ObjectId};

/// A file of little-endian object IDs, in the order of their first use.
pub(crate) struct Profile {
    path: PathBuf,
}

impl Profile {
    pub(super) fn new(path: PathBuf) -> Profile {
        Profile { path }
    }

    /// Creates an empty profile. Returns false if the layer has one.
    pub(crate) fn create(&self) -> bool {
        File::create_new(&self.path).is_ok()
    }

    pub(crate) fn load(&self) -> Vec<ObjectId> {
        parse(&fs::read(&self.path).unwrap_or_default())
    }

    /// Adds objects, unless the profile is full.
    pub(crate) fn append(&self, ids: &[ObjectId]) -> io::Result<()> {
        let mut file = File::options().append(true).create(true).open(&self.path)?;
        let is_full = file.metadata()?.len() >= (OBJECTS_PER_PART_MAX * size_of::<u32>()) as u64;
        if is_full { Ok(()) } else { file.write_all(&serialize(ids)) }
    }
}

/// Writes a profile after its length.
pub(super) fn send(ids: &[ObjectId], out: &mut dyn Write) -> io::Result<()> {
    out.write_all(&(ids.len() as u16).to_le_bytes())?;
    out.write_all(&serialize(ids))
}

pub(super) fn receive(input: &mut dyn Read) -> io::Result<Vec<ObjectId>> {
    let mut count = [0; 2];
    input.read_exact(&mut count)?;
    let mut bytes = vec![0; usize::from(u16::from_le_bytes(count)) * size_of::<u32>()];
    input.read_exact(&mut bytes)?;
    Ok(parse(&bytes))
}

fn serialize(ids: &[ObjectId]) -> Vec<u8> {
    ids.iter().flat_map(|id| id.0.to_le_bytes()).collect()
}

fn parse(bytes: &[u8]) -> Vec<ObjectId> {
    let mut seen = HashSet::new();
    let ids = bytes.as_chunks().0.iter().map(|id| ObjectId(u32::from_le_bytes(*id)));
    ids.filter(|id| seen.insert(*id)).take(OBJECTS_PER_PART_MAX).collect()
}
