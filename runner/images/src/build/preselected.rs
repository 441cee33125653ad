//! `COPY --atoll-archive=INDEX SOURCE DESTINATION`, which implements the copy steps of E2B templates.
//!
//! E2B's clients expand the source's wildcards themselves, and upload one archive with the matches for each step.
//! The source therefore only determines the leading directories to remove: `src/**/*.py` merges the archive's `src`
//! into the destination.

use super::BuildError;
use super::plan::CopyStep;
use super::selection::{Selection, SourceMatch};
use super::tree::{Tree, join};

/// The characters that start a wildcard in one of the clients.
const WILDCARDS: [char; 5] = ['*', '?', '[', '{', '('];

pub fn select<'a>(step: &CopyStep, archive: &'a Tree, line: usize) -> Result<Selection<'a>, BuildError> {
    let found = step.sources.iter().map(|source| {
        literal_prefix(source, archive)
            .and_then(|path| SourceMatch::new(archive, &path))
            .ok_or_else(|| BuildError::at(line, format!("{source} is not among the uploaded files")))
    });
    Ok(Selection { tree: archive, found: found.collect::<Result<_, BuildError>>()? })
}

/// Returns the part of `source` before its first wildcard. The clients disagree on the syntax, so the archive
/// decides: a component is literal if it names the only entry of its directory.
fn literal_prefix(source: &str, archive: &Tree) -> Option<Vec<u8>> {
    let mut prefix = Vec::new();
    for component in source.split('/').filter(|component| !component.is_empty()) {
        let holds_everything = |path: &Vec<u8>| {
            archive.get(path).is_some()
                && archive.descendants(path).count() + 1 == archive.descendants(&prefix).count()
        };
        let spellings = [component, &component.replace('\\', "")].map(|name| join(&prefix, name.as_bytes()));
        match spellings.into_iter().find(holds_everything) {
            Some(path) => prefix = path,
            None => return component.contains(WILDCARDS).then_some(prefix),
        }
    }
    Some(prefix)
}
