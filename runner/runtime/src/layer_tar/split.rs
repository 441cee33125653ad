//! Splits a tar into an index and file contents, in one pass.
//!
//! The index is the same tar with the content of each regular file replaced by its SHA-256, so it needs no
//! parser of its own: [`TarReader::for_index`] reads it. Empty and sparse files stay as they are.

use std::io::{self, Read, Write};

use super::{LayerError, TarReader};
use crate::image::Digest;

/// Writes the index of `tar`. `store` must consume each content of the given size, and return its digest.
pub fn split(
    tar: &mut dyn Read,
    index: &mut dyn Write,
    store: &mut dyn FnMut(&mut dyn Read, u64) -> Result<Digest, LayerError>,
) -> Result<(), LayerError> {
    let mut tar = TarReader::new(Tee { input: tar, copy: index, is_copying: true });
    while let Some(entry) = tar.next_entry()? {
        if entry.has_object() {
            tar.input_mut().is_copying = false;
            let digest = store(&mut tar, entry.size)?;
            tar.input_mut().copy.write_all(digest.as_bytes())?;
            tar.input_mut().is_copying = true;
        }
    }
    tar.input_mut().is_copying = false;
    Ok(tar.drain()?)
}

struct Tee<'a> {
    input: &'a mut dyn Read,
    copy: &'a mut dyn Write,
    is_copying: bool,
}

impl Read for Tee<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        if self.is_copying {
            self.copy.write_all(&buffer[..count])?;
        }
        Ok(count)
    }
}
