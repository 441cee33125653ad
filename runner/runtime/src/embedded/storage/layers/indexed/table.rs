//! The list of a layer's objects, stored as fixed-size records in the order of their IDs.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use crate::image::Digest;
use crate::layer_part::ObjectId;

/// A digest, and a little-endian size.
const RECORD_BYTES: u64 = 32 + 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Object {
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
}

#[derive(Default)]
pub(super) struct Table {
    objects: Vec<Object>,
    ids: HashMap<Object, ObjectId>,
}

impl Table {
    pub(super) fn load(path: &Path) -> io::Result<Table> {
        let mut table = Table::default();
        for record in fs::read(path)?.chunks(RECORD_BYTES as usize) {
            table.insert(read_record(record)?);
        }
        Ok(table)
    }

    pub(super) fn save(&self, path: &Path) -> io::Result<()> {
        let mut records = Vec::new();
        for object in &self.objects {
            records.extend_from_slice(object.digest.as_bytes());
            records.extend_from_slice(&object.bytes.to_le_bytes());
        }
        fs::write(path, records)
    }

    /// Returns the object's ID, and assigns the next one if the object is new.
    pub(super) fn insert(&mut self, object: Object) -> ObjectId {
        *self.ids.entry(object).or_insert_with(|| {
            self.objects.push(object);
            ObjectId(self.objects.len() as u32 - 1)
        })
    }

    pub(super) fn id(&self, object: Object) -> Option<ObjectId> {
        self.ids.get(&object).copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ObjectId, Object)> {
        (0..).map(ObjectId).zip(self.objects.iter().copied())
    }
}

/// Reads one record without loading the table.
pub(super) fn get(path: &Path, id: ObjectId) -> io::Result<Object> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(u64::from(id.0) * RECORD_BYTES))?;
    read_record(file)
}

fn read_record(mut record: impl Read) -> io::Result<Object> {
    let (mut digest, mut bytes) = ([0; 32], [0; 8]);
    record.read_exact(&mut digest)?;
    record.read_exact(&mut bytes)?;
    Ok(Object { digest: Digest::new(digest), bytes: u64::from_le_bytes(bytes) })
}
