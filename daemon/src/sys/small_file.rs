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

/// Parses the number that follows `name` at the start of a line.
pub fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_ascii_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_is_parsed_by_name() {
        assert_eq!(field("MemTotal:       16 kB\nCached: 4 kB\n", "Cached:"), Some(4));
    }
}
