//! Finds text in files, and files by name.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use memchr::memmem::Finder;
use rustix::fs::{Mode, OFlags};
use serde::Serialize;

use super::glob::Glob;
use super::walk::{WALK_TIMEOUT, WalkControl, WalkOutcome, walk};

const MATCHES_MAX: usize = 10_000;
/// Maximum total size of all matches. A few lines of a minified file can outweigh thousands of ordinary ones.
const MATCHED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// A longer line is searched in pieces of this size, and a match has only the piece that contains the pattern.
const PIECE_BYTES: u64 = 1024 * 1024;
/// A file with a NUL byte in this prefix counts as binary.
const PROBE_BYTES: usize = 8 * 1024;
/// Maximum number of bytes searched per file.
const FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Match {
    pub file: String,
    /// The 1-based line number.
    pub line: u64,
    pub content: String,
}

/// Returns the lines that contain `pattern`, in text files at or below `root`.
pub fn find_text(root: &Path, pattern: &str) -> (Vec<Match>, WalkOutcome) {
    let mut search = Search {
        finder: Finder::new(pattern),
        matches: Vec::new(),
        matched_bytes: 0,
        deadline: Instant::now() + WALK_TIMEOUT,
        dir: None,
    };
    let outcome = walk(root, None, |path, file_type| {
        if file_type.is_file() {
            // Skip files that the user cannot read.
            let _ = search.search_file(path);
        }
        if search.is_at_limit() { WalkControl::Stop } else { WalkControl::Continue }
    });
    (search.matches, outcome)
}

struct Search<'a> {
    finder: Finder<'a>,
    matches: Vec<Match>,
    matched_bytes: usize,
    deadline: Instant,
    /// The directory of the previous file.
    dir: Option<(PathBuf, OwnedFd)>,
}

impl Search<'_> {
    fn is_at_limit(&self) -> bool {
        self.matches.len() >= MATCHES_MAX
            || self.matched_bytes >= MATCHED_BYTES_MAX
            || Instant::now() > self.deadline
    }

    /// Opens a file relative to its directory, because gVisor checks each component of a path with the host.
    fn open(&mut self, path: &Path) -> io::Result<File> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        let dir = match self.dir.take() {
            Some(dir) if dir.0.as_os_str() == parent.as_os_str() => dir,
            _ => {
                let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
                (parent.to_owned(), rustix::fs::open(parent, flags, Mode::empty())?)
            }
        };
        let (_, dir) = &*self.dir.insert(dir);
        // Use `O_NONBLOCK` in case the file has been replaced by a FIFO since the walk saw it.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(File::from(rustix::fs::openat(dir, name, flags, Mode::empty())?))
    }

    fn search_file(&mut self, path: &Path) -> io::Result<()> {
        let file = self.open(path)?;
        if !file.metadata()?.is_file() {
            return Ok(());
        }
        let mut reader = BufReader::with_capacity(PROBE_BYTES, file.take(FILE_BYTES_MAX));
        // This is the check of `is_binary`, without a second read.
        if reader.fill_buf()?.contains(&0) {
            return Ok(());
        }
        let (mut piece, mut number) = (Vec::new(), 1);
        while !self.is_at_limit() && (&mut reader).take(PIECE_BYTES).read_until(b'\n', &mut piece)? > 0 {
            let is_line_complete = piece.ends_with(b"\n");
            if self.finder.find(&piece).is_some() {
                let content = String::from_utf8_lossy(&piece).trim_end_matches(['\n', '\r']).to_owned();
                let found = Match { file: path.to_string_lossy().into_owned(), line: number, content };
                self.matched_bytes += found.file.len() + found.content.len();
                self.matches.push(found);
                if !is_line_complete {
                    reader.skip_until(b'\n')?;
                }
            } else if !is_line_complete {
                // Keep enough for a match that spans two pieces.
                piece.drain(..piece.len().saturating_sub(self.finder.needle().len()));
                continue;
            }
            piece.clear();
            number += 1;
        }
        Ok(())
    }
}

/// Checks the start of the file for NUL bytes, without moving the file position.
pub fn is_binary(file: &File) -> io::Result<bool> {
    let mut probe = [0; PROBE_BYTES];
    let read = file.read_at(&mut probe, 0)?;
    Ok(probe[..read].contains(&0))
}

/// Returns the paths below `root` whose file name matches `glob`.
pub fn find_names(root: &Path, glob: &Glob) -> (Vec<String>, WalkOutcome) {
    let mut files = Vec::new();
    let outcome = walk(root, None, |path, _| {
        if path.file_name().is_some_and(|name| glob.matches(&name.to_string_lossy())) {
            files.push(path.to_string_lossy().into_owned());
        }
        if files.len() < MATCHES_MAX { WalkControl::Continue } else { WalkControl::Stop }
    });
    (files, outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_found_by_line_and_binaries_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.txt"), "one\ntwo needle\r\nthree needle").unwrap();
        std::fs::write(dir.path().join("b.bin"), b"needle\0needle").unwrap();

        let (matches, outcome) = find_text(dir.path(), "needle");

        let found: Vec<_> = matches.iter().map(|found| (found.line, found.content.as_str())).collect();
        assert_eq!(found, [(2, "two needle"), (3, "three needle")]);
        assert_eq!(outcome, WalkOutcome::Complete);
    }

    #[test]
    fn files_with_one_name_are_read_from_their_own_directories() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a", "a/b", "c"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
            std::fs::write(dir.path().join(name).join("file"), format!("needle {name}")).unwrap();
        }

        let (matches, _) = find_text(dir.path(), "needle");

        let found: Vec<_> = matches.iter().map(|found| found.content.as_str()).collect();
        assert_eq!(found, ["needle a", "needle a/b", "needle c"]);
        assert_eq!(find_text(&dir.path().join("c/file"), "needle").0[0].content, "needle c");
    }

    #[test]
    fn long_line_matches_once_wherever_the_pattern_is() {
        let dir = tempfile::tempdir().unwrap();
        let long = "x".repeat(PIECE_BYTES as usize - 3);
        let text = format!("{long}{long}\n{long}needle\nneedle{long}needle\n{long}{long}xxxxxxneedle");
        std::fs::write(dir.path().join("a"), text).unwrap();

        let (matches, _) = find_text(dir.path(), "needle");

        let found: Vec<_> =
            matches.iter().map(|found| (found.line, found.content.contains("needle"))).collect();
        assert_eq!(found, [(2, true), (3, true), (4, true)]);
    }
}
