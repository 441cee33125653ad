//! Finds the files that a COPY or a mount reads.

use std::collections::{BTreeMap, BTreeSet};

use super::BuildError;
use super::pattern::{Ignore, Pattern, has_wildcard};
use super::plan::CopyStep;
use super::preselected;
use super::tree::{ENTRIES_MAX, Kind, Node, Tree, join, sha256_of};
use crate::overlay::ancestors;

/// The sources of a COPY, found before anything is written.
#[derive(Debug)]
pub struct Selection<'a> {
    pub tree: &'a Tree,
    pub found: Vec<SourceMatch<'a>>,
}

#[derive(Debug)]
pub struct SourceMatch<'a> {
    /// The name that a file gets in a destination directory.
    pub name: Vec<u8>,
    pub node: &'a Node,
    /// The selected descendants of a directory with their relative paths, parents first.
    pub contents: Vec<(&'a [u8], &'a Node)>,
}

impl<'a> SourceMatch<'a> {
    /// Selects a path with all its descendants, without following symlinks.
    pub fn new(tree: &'a Tree, path: &[u8]) -> Option<SourceMatch<'a>> {
        let start = if path.is_empty() { 0 } else { path.len() + 1 };
        let contents = tree.descendants(path).map(|(path, node)| (&path[start..], node)).collect();
        Some(SourceMatch { name: file_name(path), node: tree.get(path)?, contents })
    }

    /// Keeps the wanted contents and the directories above them.
    fn retain(&mut self, is_wanted: impl Fn(&[u8]) -> bool) {
        let wanted = self.contents.iter().map(|(path, _)| *path).filter(|path| is_wanted(path));
        let kept: BTreeSet<&[u8]> = wanted.flat_map(|path| ancestors(path).chain([path])).collect();
        self.contents.retain(|(path, _)| kept.contains(path));
    }
}

/// Finds the sources of a COPY. A missing source is an error, but a wildcard may match nothing.
pub fn select<'a>(step: &CopyStep, tree: &'a Tree, line: usize) -> Result<Selection<'a>, BuildError> {
    if step.archive.is_some() {
        return preselected::select(step, tree, line);
    }
    let at_line = |reason| BuildError::at(line, reason);
    let exclude = Ignore::from_rules(step.exclude.iter().map(String::as_str)).map_err(at_line)?;
    let (mut found, mut entries) = (Vec::new(), 0);
    for source in &step.sources {
        // With --parents, the source is the directory before `/./`, and the remainder filters its contents.
        let (path, filter) = match step.parents {
            true => source.split_once("/./").unwrap_or(("", source)),
            false => (source.as_str(), ""),
        };
        let include = Ignore::from_rules([filter]).map_err(at_line)?;
        let before = found.len();
        for path in expand_wildcards(path, tree, line)? {
            let Some(mut matched) = SourceMatch::new(tree, &tree.resolve(&path)?) else { continue };
            matched.name = file_name(&path);
            entries += 1 + matched.contents.len();
            if entries > ENTRIES_MAX {
                return Err(at_line(format!(
                    "the sources have more than {ENTRIES_MAX} files; use several instructions"
                )));
            }
            if !filter.is_empty() || !step.exclude.is_empty() {
                matched.retain(|path| {
                    (filter.is_empty() || include.is_ignored(path)) && !exclude.is_ignored(path)
                });
            }
            found.push(matched);
        }
        let literal = join(path.as_bytes(), filter.as_bytes());
        let is_missing = match filter.is_empty() {
            true => found.len() == before,
            false => tree.get(&join(&tree.resolve(path.as_bytes())?, filter.as_bytes())).is_none(),
        };
        if is_missing && !has_wildcard(source) {
            let place = if step.from.is_some() { "there" } else { "in the build context" };
            return Err(at_line(format!("/{} is not {place}", String::from_utf8_lossy(&literal))));
        }
    }
    Ok(Selection { tree, found })
}

/// Returns the paths that match `source`. Symlinks are followed up to the first name with a wildcard.
fn expand_wildcards(source: &str, tree: &Tree, line: usize) -> Result<Vec<Vec<u8>>, BuildError> {
    let names: Vec<&str> = source.split('/').collect();
    let (dir, rest) = names.split_at(names.iter().take_while(|name| !has_wildcard(name)).count());
    let Some(pattern) = Pattern::from_source(&rest.join("/")) else { return Ok(vec![source.into()]) };
    let pattern = pattern.map_err(|reason| BuildError::at(line, reason))?;
    let dir = tree.resolve(dir.join("/").as_bytes())?;
    let contents = SourceMatch::new(tree, &dir).map(|dir| dir.contents).unwrap_or_default();
    Ok(contents
        .into_iter()
        .filter(|(path, _)| pattern.matches(path))
        .map(|(path, _)| join(&dir, path))
        .collect())
}

fn file_name(path: &[u8]) -> Vec<u8> {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or_default().to_vec()
}

impl<'a> Selection<'a> {
    /// Selects a single path and its descendants.
    pub fn single(tree: &'a Tree, path: &[u8]) -> Selection<'a> {
        Selection { tree, found: SourceMatch::new(tree, path).into_iter().collect() }
    }

    /// Hashes the names, types, owners, modes, hard links and contents of the selected files, but not their timestamps.
    pub fn digest(&self, mut update: impl FnMut(&[u8])) -> Result<(), BuildError> {
        for found in &self.found {
            update(b"source");
            update(&found.name);
            let mut first_paths = BTreeMap::new();
            for &(relative, node) in [(&b""[..], found.node)].iter().chain(&found.contents) {
                update(&(relative.len() as u64).to_le_bytes());
                update(relative);
                update(format!("{:o} {} {}", node.mode, node.uid, node.gid).as_bytes());
                match &node.kind {
                    Kind::File(content) => {
                        update(b"file");
                        update(first_paths.entry(content.file_id()).or_insert(relative));
                        let sha256 = match content.sha256 {
                            Some(sha256) => sha256,
                            None => self
                                .tree
                                .read(content)
                                .and_then(|mut input| sha256_of(&mut input))
                                .map_err(|error| BuildError::io("read a file to copy", error))?,
                        };
                        update(&sha256);
                        update(format!("{:?}", content.sparse).as_bytes());
                    }
                    Kind::Dir => update(b"dir"),
                    Kind::Symlink(target) => {
                        update(b"link");
                        update(target);
                    }
                    Kind::Fifo => update(b"fifo"),
                    Kind::Device => update(b"device"),
                }
            }
        }
        Ok(())
    }
}
