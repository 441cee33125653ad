//! Looks up users and groups. Parses `/etc/passwd` and `/etc/group` directly, because a statically linked
//! glibc has no NSS.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Maximum number of bytes read from an account file.
const ACCOUNT_FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    /// The supplementary groups, including the primary group.
    pub groups: Vec<u32>,
    pub home: PathBuf,
    /// The shell in the passwd entry, or `None` if it is missing or empty.
    pub shell: Option<PathBuf>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccountError {
    /// The image or the sandbox spec names a user that does not exist.
    #[error("the image has no user {0:?}")]
    UnknownUser(String),
    #[error("the image has no group {0:?}")]
    UnknownGroup(String),
}

/// A snapshot of `passwd` and `group`. The files are small, so they are reread for each request.
#[derive(Debug, Clone, Default)]
pub struct Accounts {
    passwd: String,
    group: String,
}

impl Accounts {
    /// Reads both files. A missing or unreadable file counts as empty, so numeric IDs still work in `FROM
    /// scratch` images.
    pub fn read(etc: &Path) -> Accounts {
        Accounts { passwd: read_limited(&etc.join("passwd")), group: read_limited(&etc.join("group")) }
    }

    /// Resolves a Dockerfile `USER` value: a name, an ID, `name:group` or `uid:gid`. An empty string means
    /// root.
    pub fn resolve(&self, user: &str) -> Result<Account, AccountError> {
        let (user, group) = match user.split_once(':') {
            Some((user, group)) => (user, Some(group)),
            None => (user, None),
        };
        let user = if user.is_empty() { "0" } else { user };
        let mut account = match self.users().find(|entry| entry.name == user) {
            Some(entry) => entry.account(),
            None => {
                // Nodes pass "root" for an image without a `USER`, which may have no account files at all.
                let id = if user == "root" { "0" } else { user };
                let uid: u32 = id.parse().map_err(|_| AccountError::UnknownUser(user.to_owned()))?;
                self.users().find(|entry| entry.uid == uid).map(|entry| entry.account()).unwrap_or_else(
                    || Account {
                        name: uid.to_string(),
                        uid,
                        gid: if uid == 0 { 0 } else { uid },
                        groups: Vec::new(),
                        home: PathBuf::from("/"),
                        shell: None,
                    },
                )
            }
        };
        if let Some(group) = group.filter(|group| !group.is_empty()) {
            account.gid = self.gid_of(group).ok_or_else(|| AccountError::UnknownGroup(group.to_owned()))?;
        }
        account.groups = vec![account.gid];
        for (gid, members) in self.groups().map(|(_, gid, members)| (gid, members)) {
            if members.split(',').any(|member| member == account.name) && !account.groups.contains(&gid) {
                account.groups.push(gid);
            }
        }
        Ok(account)
    }

    /// Like [`Accounts::resolve`], but a UID without an entry gets the group root, as in BuildKit.
    pub fn resolve_for_build(&self, user: &str) -> Result<Account, AccountError> {
        match user.parse::<u32>() {
            Ok(uid) if self.users().all(|entry| entry.uid != uid) => self.resolve(&format!("{user}:0")),
            _ => self.resolve(user),
        }
    }

    /// Returns the user's name, or the numeric ID if it has no entry.
    pub fn user_name(&self, uid: u32) -> String {
        self.users()
            .find(|entry| entry.uid == uid)
            .map_or_else(|| uid.to_string(), |entry| entry.name.to_owned())
    }

    pub fn group_name(&self, gid: u32) -> String {
        self.groups()
            .find(|(_, id, _)| *id == gid)
            .map_or_else(|| gid.to_string(), |(name, _, _)| name.to_owned())
    }

    pub fn uid_of(&self, name_or_id: &str) -> Option<u32> {
        self.users()
            .find(|entry| entry.name == name_or_id)
            .map(|entry| entry.uid)
            .or_else(|| name_or_id.parse().ok())
    }

    pub fn gid_of(&self, name_or_id: &str) -> Option<u32> {
        self.groups()
            .find(|(name, _, _)| *name == name_or_id)
            .map(|(_, gid, _)| gid)
            .or_else(|| name_or_id.parse().ok())
    }

    fn users(&self) -> impl Iterator<Item = PasswdEntry<'_>> {
        self.passwd.lines().filter_map(|line| {
            let mut fields = line.split(':');
            let name = fields.next().filter(|name| !name.is_empty())?;
            let uid = fields.nth(1)?.parse().ok()?;
            let gid = fields.next()?.parse().ok()?;
            let home = fields.nth(1)?;
            Some(PasswdEntry { name, uid, gid, home, shell: fields.next().unwrap_or_default() })
        })
    }

    fn groups(&self) -> impl Iterator<Item = (&str, u32, &str)> {
        self.group.lines().filter_map(|line| {
            let mut fields = line.split(':');
            let name = fields.next().filter(|name| !name.is_empty())?;
            let gid = fields.nth(1)?.parse().ok()?;
            Some((name, gid, fields.next().unwrap_or_default()))
        })
    }
}

/// The inode, size and change time of `passwd` and `group`, which reveal a change without reading the files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AccountsVersion([Option<(u64, u64, i64, i64)>; 2]);

impl AccountsVersion {
    pub fn read(etc: &Path) -> AccountsVersion {
        AccountsVersion(["passwd", "group"].map(|name| {
            let file = std::fs::metadata(etc.join(name)).ok()?;
            Some((file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
        }))
    }
}

/// Returns whether `etc`, `passwd` and `group` are owned by root and writable by nobody else. The group bits
/// also cover ACL entries. Symlinks fail the check, because their mode is 0777.
pub fn only_root_can_modify(etc: &Path) -> bool {
    [etc.to_owned(), etc.join("passwd"), etc.join("group")].iter().all(|path| is_root_only(path))
}

/// Returns whether `path` itself is owned by root and writable by nobody else.
pub fn is_root_only(path: &Path) -> bool {
    std::fs::symlink_metadata(path).is_ok_and(|file| file.uid() == 0 && file.mode() & 0o022 == 0)
}

struct PasswdEntry<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
    shell: &'a str,
}

impl PasswdEntry<'_> {
    fn account(&self) -> Account {
        Account {
            name: self.name.to_owned(),
            uid: self.uid,
            gid: self.gid,
            groups: Vec::new(),
            home: PathBuf::from(if self.home.is_empty() { "/" } else { self.home }),
            shell: (!self.shell.is_empty()).then(|| PathBuf::from(self.shell)),
        }
    }
}

fn read_limited(path: &Path) -> String {
    use std::io::Read;
    let mut bytes = Vec::new();
    if let Ok(file) = std::fs::File::open(path) {
        // On error, use the bytes read so far.
        let _ = file.take(ACCOUNT_FILE_BYTES_MAX).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accounts() -> Accounts {
        Accounts {
            passwd: "root:x:0:0:root:/root:/bin/bash\n# comment\nbroken:x\ndaytona:x:1000:1000:,,,:/home/daytona:/bin/zsh\nbare:x:7:7:::\n"
                .into(),
            group: "root:x:0:\nsudo:x:27:other,daytona\ndaytona:x:1000:\nvideo:x:44:daytona2\n".into(),
        }
    }

    #[test]
    fn name_resolves_to_ids_home_shell_and_groups() {
        let account = accounts().resolve("daytona").unwrap();

        assert_eq!((account.uid, account.gid), (1000, 1000));
        assert_eq!(account.groups, [1000, 27]);
        assert_eq!(account.home, Path::new("/home/daytona"));
        assert_eq!(account.shell.as_deref(), Some(Path::new("/bin/zsh")));
    }

    #[test]
    fn unknown_uid_gets_a_default_account() {
        let account = accounts().resolve("4242").unwrap();

        assert_eq!((account.uid, account.gid, account.name.as_str()), (4242, 4242, "4242"));
        assert_eq!(account.home, Path::new("/"));
    }

    #[test]
    fn root_resolves_without_account_files() {
        let account = Accounts { passwd: String::new(), group: String::new() }.resolve("root").unwrap();

        assert_eq!((account.uid, account.gid), (0, 0));
    }

    #[test]
    fn explicit_group_overrides_the_primary_group() {
        assert_eq!(accounts().resolve("daytona:sudo").unwrap().gid, 27);
        assert_eq!(accounts().resolve("1000:5").unwrap().groups, [5, 27]);
        assert_eq!(accounts().resolve("").unwrap().name, "root");
    }

    #[test]
    fn unknown_names_are_rejected() {
        assert_eq!(accounts().resolve("ghost"), Err(AccountError::UnknownUser("ghost".into())));
        assert_eq!(accounts().resolve("root:ghosts"), Err(AccountError::UnknownGroup("ghosts".into())));
    }

    #[test]
    fn empty_fields_use_defaults() {
        let account = accounts().resolve("bare").unwrap();

        assert_eq!(account.home, Path::new("/"));
        assert_eq!(account.shell, None);
    }
}
