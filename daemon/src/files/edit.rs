//! Streaming search and replace, which holds neither the file nor the result in memory.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use memchr::memmem::Finder;
use rustix::fs::OFlags;

use super::search::is_binary;
use super::staged::StagedFile;

/// Maximum file size before and after an edit, because the edit occupies a worker throughout.
const EDIT_BYTES_MAX: u64 = 256 * 1024 * 1024;
const CHUNK_BYTES: usize = 64 * 1024;

/// Replaces every literal occurrence, from left to right.
pub fn replace(path: &Path, pattern: &str, new_value: &str) -> io::Result<()> {
    let flags = OFlags::NONBLOCK.bits() as i32;
    let mut file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    if metadata.len() > EDIT_BYTES_MAX {
        return Err(too_large());
    }
    if is_binary(&file)? {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "cannot edit a binary file"));
    }
    let finder = Finder::new(pattern);
    let mut occurrences = 0_u64;
    split_matches(&mut file, &finder, |segment| {
        occurrences += u64::from(segment == Segment::Match);
        Ok(())
    })?;
    if occurrences == 0 {
        return Ok(());
    }
    file.rewind()?;
    let staged = StagedFile::create(path)?;
    write_replaced(&mut file, &finder, new_value.as_bytes(), staged.file())?;
    staged.commit()
}

fn write_replaced(from: &mut File, finder: &Finder, new_value: &[u8], to: &File) -> io::Result<()> {
    let mut to = BufWriter::with_capacity(CHUNK_BYTES, to);
    let mut bytes = 0;
    split_matches(from, finder, |segment| {
        let segment = match segment {
            Segment::Text(text) => text,
            Segment::Match => new_value,
        };
        bytes += segment.len() as u64;
        if bytes > EDIT_BYTES_MAX { Err(too_large()) } else { to.write_all(segment) }
    })?;
    to.flush()
}

fn too_large() -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, format!("larger than {EDIT_BYTES_MAX} bytes"))
}

#[derive(PartialEq, Eq)]
enum Segment<'a> {
    Text(&'a [u8]),
    Match,
}

/// Splits the input at each match and passes every segment to `emit`.
fn split_matches(
    from: &mut impl Read,
    finder: &Finder,
    mut emit: impl FnMut(Segment) -> io::Result<()>,
) -> io::Result<()> {
    let length = finder.needle().len();
    let mut buffer = Vec::new();
    loop {
        // Read at least the pattern's length, or a long pattern would cause repeated scans of the same bytes.
        let read = from.by_ref().take(CHUNK_BYTES.max(length) as u64).read_to_end(&mut buffer)?;
        let mut at = 0;
        while let Some(before) = finder.find(&buffer[at..]) {
            emit(Segment::Text(&buffer[at..at + before]))?;
            emit(Segment::Match)?;
            at += before + length;
        }
        // Keep the end of the buffer, which may be the start of a match.
        let overlap = if read == 0 { 0 } else { (length - 1).min(buffer.len() - at) };
        let end = buffer.len() - overlap;
        emit(Segment::Text(&buffer[at..end]))?;
        buffer.drain(..end);
        if read == 0 {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn matches_are_leftmost_and_span_chunks() {
        for (text, pattern, new, expected) in [
            ("aaaaa", "aa", "b", "bba"),
            ("abab", "abab", "", ""),
            ("ababab", "abab", "x", "xab"),
            ("a", "ab", "x", "a"),
        ] {
            let mut replaced = Vec::new();
            // Single-byte reads are the worst case.
            let mut reader = OneByteReader(text.as_bytes());
            split_matches(&mut reader, &Finder::new(pattern), |segment| {
                replaced.extend_from_slice(match segment {
                    Segment::Text(text) => text,
                    Segment::Match => new.as_bytes(),
                });
                Ok(())
            })
            .unwrap();
            assert_eq!(String::from_utf8(replaced).unwrap(), expected, "{pattern} in {text}");
        }

        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f");
        let text = "x".repeat(CHUNK_BYTES - 3) + "needle" + &"y".repeat(CHUNK_BYTES - 4) + "needle";
        fs::write(&file, &text).unwrap();
        replace(&file, "needle", "pin").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), text.replace("needle", "pin"));
    }

    struct OneByteReader<'a>(&'a [u8]);

    impl Read for OneByteReader<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let length = buffer.len().min(1);
            self.0.read(&mut buffer[..length])
        }
    }

    #[test]
    fn oversized_result_or_binary_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("f");
        fs::write(&file, "x".repeat(1000)).unwrap();

        let error = replace(&file, "x", &"y".repeat(1024 * 1024)).unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(fs::metadata(&file).unwrap().len(), 1000);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        fs::write(&file, b"x\0x").unwrap();
        assert_eq!(replace(&file, "x", "y").unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }

    #[test]
    fn replace_is_literal_and_preserves_mode_and_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("f"), dir.path().join("l"));
        fs::write(&file, "a.c abc a.c").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();

        replace(&link, "a.c", "$1").unwrap();

        assert_eq!(fs::read_to_string(&file).unwrap(), "$1 abc $1");
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o640);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
