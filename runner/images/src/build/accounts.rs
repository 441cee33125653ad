//! Resolves the names in `--chown` and USER with the image's own `/etc/passwd` and `/etc/group`.

use super::tree::Tree;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

/// A name that the image does not have, or has a broken entry for.
#[derive(Debug, PartialEq, Eq)]
pub struct UnknownName {
    pub reason: String,
    /// The owner that BuildKit uses instead: root for a user, and the user's group for a group.
    pub fallback: Owner,
}

/// Resolves `user[:group]`. The group defaults to the primary group of a named user. For a numeric user it
/// defaults to the UID, regardless of `/etc/passwd`.
pub fn resolve_owner(text: &str, image: &Tree) -> Result<Owner, UnknownName> {
    parse_owner(text, image.cached_file("etc/passwd"), image.cached_file("etc/group"))
}

fn parse_owner(text: &str, passwd: &[u8], groups: &[u8]) -> Result<Owner, UnknownName> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let by_name = || Some(Owner { uid: id(passwd, user, 2)?, gid: id(passwd, user, 3)? });
    let found = user.parse().map(|uid| Owner { uid, gid: uid }).ok().or_else(by_name);
    let gid = group.parse().ok().or_else(|| id(groups, group, 2));
    let mut owner = found.unwrap_or_default();
    owner.gid = gid.unwrap_or(owner.gid);
    let reason = match (found, gid) {
        (None, _) => format!("the image has no user {user}"),
        (_, None) if !group.is_empty() => format!("the image has no group {group}"),
        _ => return Ok(owner),
    };
    Err(UnknownName { reason, fallback: owner })
}

/// Returns a numeric field of the line whose first field is `name`.
fn id(file: &[u8], name: &str, field: usize) -> Option<u32> {
    let text = String::from_utf8_lossy(file);
    let line = text.lines().find(|line| line.split(':').next() == Some(name))?;
    line.split(':').nth(field)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_resolves_by_name_or_id() {
        let passwd = b"root:x:0:0::/root:/bin/sh\napp:x:1000:2000::/:/bin/sh\nbad:x\n";
        let group = b"root:x:0:\nstaff:x:50:app\n";
        let owner = |text| {
            parse_owner(text, passwd, group)
                .map(|owner| (owner.uid, owner.gid))
                .map_err(|unknown| unknown.reason)
        };

        assert_eq!(owner("app"), Ok((1000, 2000)));
        assert_eq!(owner("app:staff"), Ok((1000, 50)));
        assert_eq!(owner("7"), Ok((7, 7)));
        assert_eq!(owner("7:root"), Ok((7, 0)));
        assert_eq!(owner("app:9"), Ok((1000, 9)));
        assert_eq!(owner("who"), Err("the image has no user who".into()));
        assert_eq!(owner("app:who"), Err("the image has no group who".into()));
        assert_eq!(owner("bad"), Err("the image has no user bad".into()));
    }
}
