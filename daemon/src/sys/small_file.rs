//! Reads the small text files in `/proc` and `/sys`.

use std::fs::File;
use std::io::Read;
use std::path::Path;

const USUAL_BYTES_MAX: usize = 2048;
const BYTES_MAX: u64 = 1 << 20;

/// These files do not report their size, so [`std::fs::read_to_string`] would take many short reads. Invalid
/// UTF-8, which a process name may contain, is replaced.
pub fn read_small(path: impl AsRef<Path>) -> Option<String> {
    let mut bytes = Vec::with_capacity(USUAL_BYTES_MAX);
    File::open(path).ok()?.take(BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
