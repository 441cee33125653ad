//! The files that the agent shares with its node's pod, its drain hook and its readiness probe.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result};
use atoll_portable::files::write_private;

use super::observed::{Credentials, LocalFiles};

/// The node's pod executes this file's line, and then deletes the file.
pub const INSTRUCTION: &str = "/run/atoll-agent/instruction";
pub const CLAIM: &str = "/run/atoll-agent/claim";
pub const JOIN_ATTEMPT: &str = "/run/agent/attempted";
/// A copy of the CA certificate in the release's Secret.
pub const SECRET_CA: &str = "/run/agent/ca.pem";
pub const NODE_CA: &str = "/var/lib/atoll/ca.pem";
const IDENTITY: &str = "/var/lib/atoll/identity/node.pem";
const FIRST_KEY: &str = "/var/lib/atoll.runner/first-key";
const READY: &str = "/run/agent/ready";
const LOCK: &str = "/run/agent/lock";

pub fn observe() -> Result<LocalFiles> {
    // This order matters, because the node's pod saves the identity before it deletes the instruction.
    let instruction = read(INSTRUCTION)?;
    let has_node = has_node()?;
    Ok(LocalFiles {
        // The rest of the line can be a join token.
        instruction: instruction.and_then(|line| line.split_whitespace().next().map(str::to_owned)),
        has_node,
        claim: read_line(CLAIM)?,
        has_tried_to_join: read(JOIN_ATTEMPT)?.is_some(),
        credentials: Credentials { api_key: read_line(FIRST_KEY)?, ca_pem: read(NODE_CA)? },
    })
}

/// An unreadable disk is an error, because it must not count as empty.
pub fn has_node() -> Result<bool> {
    fs::exists(IDENTITY).with_context(|| format!("read {IDENTITY}"))
}

pub fn open_lock() -> Result<File> {
    File::create(LOCK).with_context(|| format!("create {LOCK}"))
}

pub fn set_ready(is_ready: bool) -> Result<()> {
    if is_ready { write_line(READY, "") } else { remove(READY) }
}

/// Replaces a file atomically. The shell's `read` needs the final newline.
pub fn write_line(path: &str, line: &str) -> Result<()> {
    write_private(Path::new(path), format!("{line}\n").as_bytes()).with_context(|| format!("write {path}"))
}

pub fn remove(path: &str) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("delete {path}")),
    }
}

fn read_line(path: &str) -> Result<Option<String>> {
    Ok(read(path)?.map(|text| text.trim().to_owned()).filter(|line| !line.is_empty()))
}

fn read(path: &str) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => text.map(Some).with_context(|| format!("read {path}")),
    }
}
