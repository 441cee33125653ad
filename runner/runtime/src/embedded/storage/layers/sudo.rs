//! Checks whether a stack of layers, once mounted, would contain a setuid `sudo`.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use rustix::fs::{CWD, FileType, readlinkat};

use super::lookup::lookup_path;

const SUDO_PATHS: [&str; 3] = ["usr/bin/sudo", "bin/sudo", "usr/local/bin/sudo"];
/// Maximum links to follow. In some distributions `sudo` is a link to a link.
const HOPS_MAX: usize = 8;
const S_ISUID: u32 = 0o4000;

/// Returns whether the stack has a setuid-root `sudo`. `layers` is ordered lowest first.
pub fn has_sudo(layers: &[PathBuf]) -> io::Result<bool> {
    for path in SUDO_PATHS {
        if is_sudo(layers, path)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_sudo(layers: &[PathBuf], path: &str) -> io::Result<bool> {
    let mut remaining: Vec<Vec<u8>> = components(path.as_bytes());
    remaining.reverse();
    let mut resolved: Vec<Vec<u8>> = Vec::new();
    let mut hops = 0;
    while let Some(name) = remaining.pop() {
        match name.as_slice() {
            b".." => drop(resolved.pop()),
            _ => {
                resolved.push(name);
                match find(layers, &resolved)? {
                    Found::Dir => {}
                    Found::File { is_setuid_root } => return Ok(remaining.is_empty() && is_setuid_root),
                    Found::Link(target) if hops < HOPS_MAX => {
                        hops += 1;
                        resolved.pop();
                        if target.first() == Some(&b'/') {
                            resolved.clear();
                        }
                        remaining.extend(components(&target).into_iter().rev());
                    }
                    Found::Link(_) | Found::Nothing => return Ok(false),
                }
            }
        }
    }
    Ok(false)
}

enum Found {
    Nothing,
    Dir,
    Link(Vec<u8>),
    File { is_setuid_root: bool },
}

/// Looks up `path` in the stack. Its parents are already resolved, so only the last component may be a
/// symlink.
fn find(layers: &[PathBuf], path: &[Vec<u8>]) -> io::Result<Found> {
    for layer in layers.iter().rev() {
        let entry = lookup_path(layer, path)?;
        if let Some(stat) = entry.stat {
            return match FileType::from_raw_mode(stat.st_mode) {
                FileType::Directory => Ok(Found::Dir),
                FileType::Symlink => {
                    let full = path
                        .iter()
                        .fold(layer.clone(), |resolved, name| resolved.join(OsStr::from_bytes(name)));
                    Ok(Found::Link(readlinkat(CWD, &full, Vec::new())?.into_bytes()))
                }
                FileType::RegularFile => {
                    Ok(Found::File { is_setuid_root: stat.st_uid == 0 && stat.st_mode & S_ISUID != 0 })
                }
                // A whiteout or another special file.
                _ => Ok(Found::Nothing),
            };
        }
        if entry.hides_lower {
            break;
        }
    }
    Ok(Found::Nothing)
}

fn components(path: &[u8]) -> Vec<Vec<u8>> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty() && *name != b".")
        .map(<[u8]>::to_vec)
        .collect()
}
