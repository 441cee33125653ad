//! Brings the local files of earlier releases up to date when the runtime opens.
//!
//! Every step can be interrupted and repeated, and leaves files that the previous release still reads, because a node
//! may be rolled back. A failure is only logged, because the runner must start even if its disk is full.
//!
//! Sandbox records and memory images are not rewritten. They have only gained optional fields.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::gvisor::Gvisor;
use super::sandbox::record::Record;
use super::storage::layers::unlisted::{self, Unlisted};
use super::storage::layers::{BLOBS, TOP, UNLISTED, parse_hex};

/// Blocks while it scans each outdated layer and copies each gVisor build.
pub(crate) fn run(layers_dir: &Path, sandboxes_dir: &Path, gvisor: Option<&Gvisor>) -> io::Result<()> {
    for dir in entries(layers_dir)? {
        let is_layer = dir.file_name().and_then(|name| parse_hex(name.to_str()?)).is_some();
        if is_layer
            && !dir.join(TOP).exists()
            && let Err(error) = complete_layer(&dir)
        {
            tracing::error!(dir = %dir.display(), %error, "cannot migrate a layer; will retry when the runner restarts");
        }
    }
    if let Some(gvisor) = gvisor
        && let Err(error) = keep_builds(sandboxes_dir, gvisor)
    {
        tracing::warn!(%error, "cannot copy a gVisor build that sandboxes have run on; leave it installed");
    }
    Ok(())
}

fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

/// 0.1.0 recorded neither a layer's unlisted directories nor its verified blobs. The next import of an image verifies
/// its blobs again.
fn complete_layer(dir: &Path) -> io::Result<()> {
    if !dir.join(UNLISTED).exists() {
        // Other runners may share the layers.
        let partial = dir.join(format!("{UNLISTED}.{:016x}", rand::random::<u64>()));
        unlisted::write(&partial, &find_unlisted(&dir.join("root"))?)?;
        // An empty file would be a valid list.
        File::open(&partial)?.sync_all()?;
        fs::rename(partial, dir.join(UNLISTED))?;
    }
    match fs::create_dir(dir.join(BLOBS)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Detects the directories that had no entry in the layer's tar. Their mtime equals their ctime, whereas listed
/// directories had their mtime set explicitly.
fn find_unlisted(root: &Path) -> io::Result<Unlisted> {
    let mut found = Unlisted::new();
    let mut pending = vec![root.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            if !entry.file_type()?.is_dir() {
                continue;
            }
            let (path, metadata) = (entry.path(), entry.metadata()?);
            let is_plain =
                (metadata.mode() & 0o7777, metadata.uid(), metadata.gid()) == (unlisted::MODE, 0, 0);
            if is_plain
                && (metadata.mtime(), metadata.mtime_nsec()) == (metadata.ctime(), metadata.ctime_nsec())
            {
                let relative = path.strip_prefix(root).expect("the path is under the root");
                found.insert(relative.as_os_str().as_bytes().to_vec());
            }
            pending.push(path);
        }
    }
    Ok(found)
}

/// Releases before 0.4.0 ran the installed gVisor and kept no copy. Even a stopped sandbox may have checkpoints that
/// need one.
fn keep_builds(sandboxes_dir: &Path, gvisor: &Gvisor) -> io::Result<()> {
    // Adoption reports unreadable records.
    let records = entries(sandboxes_dir)?.into_iter().filter_map(|dir| Record::load(&dir).ok());
    let used: BTreeSet<String> = records.filter_map(|record| Some(record.programs?.gvisor)).collect();
    let kept: Vec<io::Result<()>> = used.iter().map(|release_id| gvisor.keep_build(release_id)).collect();
    kept.into_iter().collect()
}
