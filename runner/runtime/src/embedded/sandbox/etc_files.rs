//! A sandbox's `hosts`, `hostname` and `resolv.conf`. A fresh start resets them. Resumed processes keep their edits to
//! `hosts` and `resolv.conf`, in which only the sandbox's own name and addresses are replaced.
//!
//! The sandbox writes to these files, so they are never opened through symlinks and reads are limited in size.

use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use atoll_api::ids::SandboxId;
use serde::{Deserialize, Serialize};

use super::machine_files::overwrite;
use super::record::StartMode;

const HOSTS: &str = "hosts";
const RESOLV_CONF: &str = "resolv.conf";
/// The [`NetworkIdentity`] that the other files were written for. It is not mounted into the sandbox.
const IDENTITY: &str = "network-identity.json";
/// A larger file is reset.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The values in the files that can change with each start.
#[derive(Serialize, Deserialize)]
pub(crate) struct NetworkIdentity {
    pub(crate) hostname: SandboxId,
    pub(crate) address: Option<Ipv4Addr>,
    pub(crate) nameservers: Vec<IpAddr>,
}

impl NetworkIdentity {
    fn hosts(&self) -> String {
        let hostname = self.hostname;
        let own_entry = self.address.map(|address| format!("{address}\t{hostname}\n")).unwrap_or_default();
        format!(
            "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n127.0.1.1\t{hostname}\n{own_entry}"
        )
    }

    fn resolv_conf(&self) -> String {
        self.nameservers.iter().map(|address| format!("nameserver {address}\n")).collect()
    }

    /// Replaces each word of `text` that is a value of `previous` with the current value.
    fn update(&self, text: &str, previous: &NetworkIdentity) -> String {
        let mut replacements = vec![(previous.hostname.to_string(), self.hostname.to_string())];
        let addresses = previous.address.zip(self.address);
        replacements.extend(addresses.map(|(old, new)| (old.to_string(), new.to_string())));
        let nameservers = previous.nameservers.iter().zip(&self.nameservers);
        replacements.extend(nameservers.map(|(old, new)| (old.to_string(), new.to_string())));
        let mut updated = String::with_capacity(text.len());
        for piece in text.split_inclusive(char::is_whitespace) {
            let (word, space) = piece.split_at(piece.trim_end().len());
            let replacement = replacements.iter().find(|(old, _)| old.as_str() == word);
            updated.push_str(replacement.map_or(word, |(_, new)| new.as_str()));
            updated.push_str(space);
        }
        updated
    }
}

/// Writes the files into a sandbox's `etc` directory.
pub(crate) fn write(dir: &Path, identity: &NetworkIdentity, mode: StartMode) -> io::Result<()> {
    let previous: Option<NetworkIdentity> = match mode {
        StartMode::Fresh => None,
        StartMode::Restore => read(dir, IDENTITY).and_then(|json| serde_json::from_str(&json).ok()),
    };
    for (name, default) in [(HOSTS, identity.hosts()), (RESOLV_CONF, identity.resolv_conf())] {
        let kept = previous.as_ref().and_then(|previous| Some(identity.update(&read(dir, name)?, previous)));
        overwrite(&dir.join(name), &kept.unwrap_or(default))?;
    }
    overwrite(&dir.join("hostname"), &format!("{}\n", identity.hostname))?;
    match overwrite(&dir.join(IDENTITY), &serde_json::to_string(identity)?) {
        // A disk from an earlier release lacks this file, and must start even if it is full.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
        written => written,
    }
}

/// Copies the files that a resume keeps, from an `etc` directory to a memory image or back.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    for name in [HOSTS, RESOLV_CONF, IDENTITY] {
        if let Some(text) = read(from, name) {
            overwrite(&to.join(name), &text)?;
        }
    }
    Ok(())
}

/// Returns `None` unless the file is a regular file within the size limit.
fn read(dir: &Path, name: &str) -> Option<String> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = File::options().read(true).custom_flags(flags).open(dir.join(name)).ok()?;
    let metadata = file.metadata().ok()?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return None;
    }
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use atoll_api::ids::RegionOrdinal;

    use super::*;

    fn identity(number: u8) -> NetworkIdentity {
        NetworkIdentity {
            hostname: SandboxId::new(RegionOrdinal::new(0).unwrap(), [number; 14]),
            address: Some(Ipv4Addr::new(10, number, 0, 2)),
            nameservers: vec![Ipv4Addr::new(10, number, 0, 1).into()],
        }
    }

    #[test]
    fn a_resume_keeps_edits_and_a_fresh_start_resets_them() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (parent, fork) = (dirs[0].path(), dirs[1].path());
        write(parent, &identity(1), StartMode::Fresh).unwrap();
        fs::write(parent.join(HOSTS), identity(1).hosts() + "10.1.0.2 alias\n10.1.0.22  db").unwrap();
        fs::write(parent.join(RESOLV_CONF), "search test\nnameserver 10.1.0.1\n").unwrap();

        copy(parent, fork).unwrap();
        write(fork, &identity(2), StartMode::Restore).unwrap();

        assert_eq!(read(fork, HOSTS).unwrap(), identity(2).hosts() + "10.2.0.2 alias\n10.1.0.22  db");
        assert_eq!(read(fork, RESOLV_CONF).unwrap(), "search test\nnameserver 10.2.0.1\n");
        write(fork, &identity(3), StartMode::Fresh).unwrap();
        assert_eq!(read(fork, HOSTS).unwrap(), identity(3).hosts());
    }

    #[test]
    fn oversized_files_and_symlinks_are_not_copied() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (parent, fork) = (dirs[0].path(), dirs[1].path());
        write(parent, &identity(1), StartMode::Fresh).unwrap();
        File::create(parent.join(HOSTS)).unwrap().set_len(FILE_BYTES_MAX + 1).unwrap();
        fs::remove_file(parent.join(RESOLV_CONF)).unwrap();
        std::os::unix::fs::symlink("hostname", parent.join(RESOLV_CONF)).unwrap();

        copy(parent, fork).unwrap();
        write(fork, &identity(2), StartMode::Restore).unwrap();

        assert_eq!(read(fork, HOSTS).unwrap(), identity(2).hosts());
        assert_eq!(read(fork, RESOLV_CONF).unwrap(), identity(2).resolv_conf());
    }
}
