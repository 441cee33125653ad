//! Writes that have not been flushed to the database yet.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use super::{Change, LOG_ENTRY_PREFIX};

const PUT: u8 = 1;
const REMOVE: u8 = 2;

/// The latest value of each key. `None` is a tombstone.
pub type Pairs = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

#[derive(Default)]
pub struct Memtable {
    pub spaces: BTreeMap<String, Pairs>,
}

impl Memtable {
    /// Applies the changes. `stored_keys` returns the keys of a range in the lower layers, which need
    /// tombstones when removed.
    pub fn apply(
        &mut self,
        space: &str,
        changes: Vec<Change>,
        stored_keys: impl Fn(&Range<Vec<u8>>) -> io::Result<Vec<Vec<u8>>>,
    ) -> io::Result<()> {
        let pairs = match self.spaces.get_mut(space) {
            Some(pairs) => pairs,
            None => self.spaces.entry(space.to_owned()).or_default(),
        };
        for change in changes {
            match change {
                Change::Put { key, mut value } => {
                    // The value is long-lived, so release its spare capacity.
                    value.shrink_to_fit();
                    pairs.insert(key, Some(value));
                }
                Change::RemoveRange(range) if range.start < range.end => {
                    let removed: Vec<Vec<u8>> =
                        pairs.range(range.clone()).map(|(key, _)| key.clone()).collect();
                    for key in removed {
                        pairs.remove(&key);
                    }
                    pairs.extend(stored_keys(&range)?.into_iter().map(|key| (key, None)));
                }
                Change::RemoveRange(_) => {}
            }
        }
        Ok(())
    }

    /// Removes and returns the pairs to flush. Log entries stay in the memtable if they fit in `bytes_max`,
    /// and the second result is then a record body that rewrites them.
    pub fn take_for_flush(&mut self, bytes_max: usize) -> (Memtable, Vec<u8>) {
        let stays =
            |key: &[u8], value: &Option<Vec<u8>>| key.starts_with(LOG_ENTRY_PREFIX) && value.is_some();
        let entries = || {
            let pairs =
                self.spaces.iter().flat_map(|(space, pairs)| pairs.iter().map(move |pair| (space, pair)));
            pairs.filter(|(_, (key, value))| stays(key, value)).map(|(space, (key, value))| {
                [&[PUT], space.as_bytes(), key, value.as_deref().unwrap_or_default()]
            })
        };
        let bytes = entries().flatten().map(|part| size_of::<u32>() + part.len()).sum();
        let mut body = Vec::with_capacity(bytes_max.min(bytes));
        if bytes > bytes_max || entries().flatten().try_for_each(|part| encode_part(part, &mut body)).is_err()
        {
            return (std::mem::take(self), Vec::new());
        }
        let others = |(space, pairs): (&String, &mut Pairs)| {
            let (staying, others) =
                std::mem::take(pairs).into_iter().partition(|(key, value)| stays(key, value));
            *pairs = staying;
            (space.clone(), others)
        };
        (Memtable { spaces: self.spaces.iter_mut().map(others).collect() }, body)
    }
}

/// Appends the changes to a record's body.
pub fn encode(space: &str, changes: &[Change], buffer: &mut Vec<u8>) -> io::Result<()> {
    for change in changes {
        let (kind, first, second) = match change {
            Change::Put { key, value } => (PUT, key, value),
            Change::RemoveRange(range) => (REMOVE, &range.start, &range.end),
        };
        for part in [&[kind], space.as_bytes(), first, second] {
            encode_part(part, buffer)?;
        }
    }
    Ok(())
}

fn encode_part(part: &[u8], buffer: &mut Vec<u8>) -> io::Result<()> {
    buffer.extend_from_slice(&u32::try_from(part.len()).map_err(io::Error::other)?.to_be_bytes());
    buffer.extend_from_slice(part);
    Ok(())
}

pub fn decode(mut body: &[u8]) -> io::Result<Vec<(String, Change)>> {
    let mut changes = Vec::new();
    while !body.is_empty() {
        let parsed = (|| {
            let (kind, space) = (decode_part(&mut body)?, decode_part(&mut body)?);
            let (first, second) = (decode_part(&mut body)?.to_vec(), decode_part(&mut body)?.to_vec());
            let change = match kind {
                [PUT] => Change::Put { key: first, value: second },
                [REMOVE] => Change::RemoveRange(first..second),
                _ => return None,
            };
            Some((String::from_utf8(space.to_vec()).ok()?, change))
        })();
        changes.push(parsed.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the journal has a record that this version cannot read",
            )
        })?);
    }
    Ok(changes)
}

fn decode_part<'a>(body: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = body.split_first_chunk::<4>()?;
    let (part, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *body = rest;
    Some(part)
}
