//! File metadata in envd's `EntryInfo` format.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::Serialize;

use crate::files::custom_metadata::CustomMetadata;
use crate::files::info::FileInfo;
use crate::sys::accounts::Accounts;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    name: String,
    path: String,
    r#type: &'static str,
    /// Protobuf's JSON mapping encodes 64-bit integers as strings.
    size: String,
    mode: u32,
    permissions: String,
    owner: String,
    group: String,
    modified_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    symlink_target: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_symlink: bool,
    #[serde(skip_serializing_if = "CustomMetadata::is_empty")]
    metadata: CustomMetadata,
}

impl Entry {
    pub fn read(path: &Path, accounts: &Accounts) -> io::Result<Entry> {
        Ok(Entry::new(path, &fs::symlink_metadata(path)?, accounts))
    }

    /// A symlink has the type and mode of its target. A dangling one counts as a file, because clients omit
    /// entries of other types. This blocks, so it must run on a file worker.
    pub fn new(path: &Path, metadata: &Metadata, accounts: &Accounts) -> Entry {
        let link = metadata.is_symlink().then_some(path);
        let target = link.and_then(|link| fs::canonicalize(link).or_else(|_| fs::read_link(link)).ok());
        let followed = link.and_then(|link| fs::metadata(link).ok());
        let followed = followed.as_ref().unwrap_or(metadata);
        let info = FileInfo::new(path, metadata, accounts);
        Entry {
            name: info.name,
            path: path.to_string_lossy().into_owned(),
            r#type: if followed.is_dir() { "FILE_TYPE_DIRECTORY" } else { "FILE_TYPE_FILE" },
            size: info.size.to_string(),
            mode: followed.mode() & 0o777,
            permissions: info.mode,
            owner: info.owner,
            group: info.group,
            modified_time: info.modified_at,
            symlink_target: target.map(|target| target.to_string_lossy().into_owned()),
            is_symlink: link.is_some(),
            metadata: CustomMetadata::read(path),
        }
    }

    pub fn path(&self) -> &Path {
        Path::new(&self.path)
    }
}
