//! COPY, ADD and WORKDIR. The layer is written directly from trees without running a sandbox, so no program in the
//! image has to be trusted.
//!
//! The semantics match BuildKit: a directory's contents are copied rather than the directory itself, and
//! symlinks in the destination path are resolved within the image. An existing destination keeps its owner
//! and mode, while new directories get the new owner.

use std::fs::File;
use std::io::{self, Write};

use super::BuildError;
use super::accounts::resolve_owner;
use super::archive::read_archive;
use super::chmod::Chmod;
use super::layer_builder::{LayerBuilder, Merge};
use super::pattern::clean;
use super::plan::{CopyStep, DirStep};
use super::selection::{Selection, SourceMatch};
use super::tree::{Kind, Node, Tree, join};

/// A file that ADD has downloaded.
#[derive(Debug)]
pub struct Fetched {
    pub name: String,
    pub content: File,
    pub mtime_s: i64,
    pub sha256: [u8; 32],
}

/// Writes the layer that `step` adds to `image`. Returns `false` if nothing changes and there is no layer.
pub fn write_copy(
    step: &CopyStep,
    line: usize,
    selection: &Selection<'_>,
    fetched: &[Fetched],
    image: &Tree,
    out: &mut File,
) -> Result<bool, BuildError> {
    let is_preselected = step.archive.is_some();
    let owner = match step.chown.as_deref().map(|text| resolve_owner(text, image)).transpose() {
        Ok(owner) => owner,
        Err(unknown) if is_preselected => return Err(BuildError::at(line, unknown.reason)),
        Err(unknown) => Some(unknown.fallback),
    };
    let inline =
        inline_tree(step, fetched, image).map_err(|error| BuildError::io("write a here-document", error))?;
    let inline_sources = inline_sources(step, fetched, &inline);
    let sources: Vec<(&Tree, &SourceMatch<'_>, bool)> = (selection.found.iter())
        .map(|source| (selection.tree, source, step.unpack))
        .chain(
            inline_sources
                .iter()
                .enumerate()
                .map(|(index, source)| (&inline, source, step.unpack_urls && index < fetched.len())),
        )
        .collect();
    let archives = sources.iter().map(|(tree, source, unpack)| match &source.node.kind {
        Kind::File(content) if *unpack => read_archive(tree, content, line),
        _ => Ok(None),
    });
    let archives = archives.collect::<Result<Vec<_>, _>>()?;

    let empty = Tree::new(image.scratch().to_owned());
    let mut builder = LayerBuilder::new(if step.link { &empty } else { image }, line);
    builder.owner = owner;
    for ((tree, source, _), archive) in sources.into_iter().zip(&archives) {
        // `--chmod` does not affect an unpacked archive.
        builder.chmod = step.chmod.as_ref().filter(|_| archive.is_none());
        builder.parent_mode = match builder.chmod {
            Some(Chmod::Octal(mode)) if !is_preselected => mode & 0o777,
            _ => 0o755,
        };
        let dest = builder.resolve(step.dest.path.as_bytes())?;
        if let Some((archive, root)) =
            archive.as_ref().and_then(|tree| Some((tree, SourceMatch::new(tree, b"")?)))
        {
            builder.copy_dir(archive, &root, &dest, Merge::Extract)?;
        } else if !source.node.is_dir() {
            let is_into = step.dest.is_dir || builder.get(&dest).is_some_and(Node::is_dir);
            builder.copy_file(tree, source.node, &if is_into { join(&dest, &source.name) } else { dest })?;
        } else if is_preselected {
            if builder.get(&dest).is_none() && !source.name.is_empty() {
                builder.insert_dir(&dest, &builder.with_overrides(source.node))?;
            }
            builder.copy_dir(tree, source, &dest, Merge::KeepDirs)?;
        } else {
            builder.copy_dir(tree, source, &dest, Merge::Update)?;
        }
    }
    builder.write(out)
}

/// Writes a layer with a directory and its parents. Returns `false` if the directory exists.
pub fn write_dir(step: &DirStep, line: usize, image: &Tree, out: &mut File) -> Result<bool, BuildError> {
    let dir = image.resolve(step.path.as_bytes())?;
    if image.get(&dir).is_some_and(Node::is_dir) {
        return Ok(false);
    }
    let mut builder = LayerBuilder::new(image, line);
    let owner = step.owner.as_deref().map(|text| resolve_owner(text, image));
    builder.owner = owner.map(|owner| owner.unwrap_or_else(|unknown| unknown.fallback));
    builder.make_dirs(&dir)?;
    builder.write(out)
}

/// Builds a tree of the downloads and the here-documents. Their names may repeat, so their paths are their indexes.
fn inline_tree(step: &CopyStep, fetched: &[Fetched], image: &Tree) -> io::Result<Tree> {
    let mut tree = Tree::new(image.scratch().to_owned());
    for (index, Fetched { content, mtime_s, .. }) in fetched.iter().enumerate() {
        // Docker uses this mode for downloads, too.
        tree.insert_file(index.to_string().as_bytes(), 0o600, *mtime_s, content.try_clone()?)?;
    }
    for (index, (_, body)) in (fetched.len()..).zip(&step.inline) {
        let mut file = tempfile::tempfile_in(image.scratch())?;
        file.write_all(body.as_bytes())?;
        tree.insert_file(index.to_string().as_bytes(), 0o644, 0, file)?;
    }
    Ok(tree)
}

fn inline_sources<'a>(step: &CopyStep, fetched: &[Fetched], tree: &'a Tree) -> Vec<SourceMatch<'a>> {
    let names = fetched.iter().map(|fetched| &fetched.name).chain(step.inline.iter().map(|(name, _)| name));
    let source = |(index, name): (usize, &String)| {
        Some(SourceMatch {
            name: clean(name).into_bytes(),
            ..SourceMatch::new(tree, index.to_string().as_bytes())?
        })
    };
    names.enumerate().filter_map(source).collect()
}
