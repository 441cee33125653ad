//! A host user account, identified by name or UID.

use std::ffi::CString;
use std::fmt;
use std::path::Path;

use anyhow::{Context, Result, anyhow};
use nix::unistd::{User, getgrouplist};
use rustix::fs::{Access, access};
use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A user as written in the configuration. A numeric UID needs no passwd entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account(String);

/// The ids of a user on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ids {
    pub uid: u32,
    pub gid: u32,
}

impl Account {
    pub fn from_uid(uid: u32) -> Account {
        Account(uid.to_string())
    }

    /// Resolves the user's IDs. A UID without a passwd entry gets the GID with the same number.
    pub fn ids(&self) -> Result<Ids> {
        if let Ok(uid) = self.0.parse::<u32>() {
            let entry = User::from_uid(uid.into()).with_context(|| format!("look for the user {uid}"))?;
            return Ok(Ids { uid, gid: entry.map_or(uid, |user| user.gid.as_raw()) });
        }
        let entry = User::from_name(&self.0).with_context(|| format!("look for the user {self}"))?;
        let user = entry.with_context(|| {
            format!("this host has no user {self} (runtime.node_user): `useradd --system {self}`, or give a number")
        })?;
        Ok(Ids { uid: user.uid.as_raw(), gid: user.gid.as_raw() })
    }
}

impl Ids {
    /// Asks the kernel whether this user may access `path`, so that parent directories and ACLs count. The user has
    /// its supplementary groups, as under systemd. Requires root.
    pub fn check_access(self, path: &Path, mode: Access) -> Result<()> {
        let groups = match User::from_uid(self.uid.into())? {
            Some(user) => getgrouplist(&CString::new(user.name)?, user.gid)?,
            None => Vec::new(),
        };
        let groups: Vec<Gid> = groups.into_iter().map(|group| Gid::from_raw(group.as_raw())).collect();
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        // These system calls change only the calling thread, which then exits.
        let check = || -> Result<()> {
            set_thread_groups(&groups).context("set the groups")?;
            set_thread_res_gid(gid, gid, gid).context("change the group")?;
            set_thread_res_uid(uid, uid, uid).context("change the user")?;
            Ok(access(path, mode)?)
        };
        std::thread::scope(|scope| scope.spawn(check).join()).map_err(|_| anyhow!("the check panicked"))?
    }
}

impl std::str::FromStr for Account {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Account, Self::Err> {
        Ok(Account(text.to_owned()))
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Serialize for Account {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Account {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Account, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Repr {
            Number(u32),
            Name(String),
        }
        Ok(match Repr::deserialize(deserializer)? {
            Repr::Number(uid) => Account::from_uid(uid),
            Repr::Name(name) => Account(name),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_require_passwd_entry() {
        let ids = |text: &str| Account(text.to_owned()).ids();

        assert_eq!(ids("61999").unwrap(), Ids { uid: 61_999, gid: 61_999 });
        assert_eq!(ids("root").unwrap(), Ids { uid: 0, gid: 0 });
        assert!(ids("no-such-user").unwrap_err().to_string().contains("useradd"));
    }
}
