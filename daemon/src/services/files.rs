//! Reads service declarations from `/etc/atoll/services/NAME.json`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Error, Result, ensure};
use atoll_api::services::{SERVICES_MAX, SPEC_BYTES_MAX, ServiceSource, ServiceSpec, validate_name};

use super::Definition;
use crate::sandbox::Sandbox;
use crate::sys::accounts::is_root_only;

/// Relative to `/etc`.
const DIRECTORY: &str = "atoll/services";
const DIRECTORY_ENTRIES_MAX: usize = 1024;
/// Leaves room for JSON syntax and escapes.
const FILE_BYTES_MAX: u64 = 4 * SPEC_BYTES_MAX as u64;

/// Returns the definitions by name. The first file over the limit is included as an error.
pub(super) async fn read_all(sandbox: &Sandbox) -> BTreeMap<String, Definition> {
    let mut definitions = BTreeMap::new();
    for (name, path) in list(&sandbox.etc_dir().join(DIRECTORY)).into_iter().take(SERVICES_MAX + 1) {
        let spec = if definitions.len() < SERVICES_MAX {
            read(sandbox, &name, path.clone()).await.map_err(|error| format!("{}: {error}", path.display()))
        } else {
            Err(format!("only the first {SERVICES_MAX} service files are used; remove some"))
        };
        definitions.insert(name, Definition { source: ServiceSource::File, spec });
    }
    definitions
}

/// Lists the JSON files, except hidden ones, by their names without the extension.
fn list(directory: &Path) -> BTreeMap<String, PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().take(DIRECTORY_ENTRIES_MAX).flatten();
    entries
        .filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."))
        .filter_map(|entry| {
            Some((entry.file_name().to_str()?.strip_suffix(".json")?.to_owned(), entry.path()))
        })
        .collect()
}

/// Reads one file. A file that the sandbox's user could have written gets only that user's privileges.
async fn read(sandbox: &Sandbox, name: &str, path: PathBuf) -> Result<ServiceSpec> {
    validate_name(name).map_err(Error::msg)?;
    // Check from the top down, so that a component cannot be replaced after its check.
    let components: Vec<_> =
        path.ancestors().take_while(|path| path.starts_with(sandbox.etc_dir())).collect();
    if components.into_iter().rev().all(is_root_only) {
        return parse(&path);
    }
    let spec = sandbox.workers.run(move || parse(&path)).await?;
    ensure!(
        spec.user.is_none(),
        "\"user\" requires that only root can modify this file and its directories; use chown root and chmod go-w"
    );
    Ok(spec)
}

fn parse(path: &Path) -> Result<ServiceSpec> {
    // Opening a FIFO would otherwise block.
    let file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)?;
    let metadata = file.metadata()?;
    ensure!(
        metadata.is_file() && metadata.len() <= FILE_BYTES_MAX,
        "expected a regular file of at most {FILE_BYTES_MAX} bytes"
    );
    let mut json = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut json)?;
    let spec: ServiceSpec = serde_json::from_slice(&json)?;
    spec.validate().map_err(Error::msg)?;
    Ok(spec)
}
