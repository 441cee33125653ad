//! The file names of scheduled backups, which decide what retention deletes and what a restore reads.

use std::fmt;

use uuid::Uuid;

const TIME_PATTERN: &str = "00000000T000000Z";

/// A name such as `atoll-20270131T120000Z-CLUSTER.backup`. Names are ordered by time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    time: String,
    pub cluster_id: Uuid,
    pub is_complete: bool,
}

impl BackupName {
    /// `time` is a UTC timestamp in the format of RFC 3339.
    pub fn new(time: &str, cluster_id: Uuid) -> BackupName {
        let compact = time.chars().filter(char::is_ascii_alphanumeric).take(TIME_PATTERN.len() - 1);
        BackupName { time: compact.chain(['Z']).collect(), cluster_id, is_complete: true }
    }

    pub fn parse(text: &str) -> Option<BackupName> {
        let (time, rest) = text.strip_prefix("atoll-")?.split_once('-')?;
        let (cluster_id, extension) = rest.split_once('.')?;
        let name = BackupName {
            time: time.to_owned(),
            cluster_id: cluster_id.parse().ok()?,
            is_complete: extension == "backup",
        };
        let canonical = name.to_string();
        (time.replace(|c: char| c.is_ascii_digit(), "0") == TIME_PATTERN && canonical == text).then_some(name)
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extension = if self.is_complete { "backup" } else { "incomplete" };
        write!(f, "atoll-{}-{}.{extension}", self.time, self.cluster_id)
    }
}

/// Returns the backups to delete after `written` is stored. The newest `keep` backups stay, and so do the newest `keep`
/// complete ones, those of other clusters, and those with a later time.
pub fn expired(mut stored: Vec<BackupName>, written: &BackupName, keep: usize) -> Vec<BackupName> {
    stored.retain(|name| name.cluster_id == written.cluster_id && name < written);
    stored.sort();
    let (mut newer, mut newer_complete) = (1, usize::from(written.is_complete));
    let mut expired = Vec::new();
    while let Some(name) = stored.pop() {
        let replacements = if name.is_complete { newer_complete } else { newer };
        newer += 1;
        newer_complete += usize::from(name.is_complete);
        if replacements >= keep {
            expired.push(name);
        }
    }
    expired
}

/// Returns the backup to restore, or why the operator must choose one.
pub fn newest(stored: &[BackupName]) -> Result<&BackupName, String> {
    let newest =
        stored.iter().max().ok_or("it has no scheduled backups; check the location, or name a file")?;
    if let Some(other) = stored.iter().filter(|name| name.cluster_id != newest.cluster_id).max() {
        return Err(format!(
            "it has backups of several clusters; append a name, such as {newest} or {other}"
        ));
    }
    match stored.iter().filter(|name| name.is_complete).max() {
        Some(complete) if complete != newest => {
            Err(format!("its newest backup omits some data; append either {newest} or {complete}"))
        }
        _ => Ok(newest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complete(day: u32) -> BackupName {
        BackupName::new(&format!("2027-01-{day:02}T12:00:00.000Z"), Uuid::nil())
    }

    fn incomplete(day: u32) -> BackupName {
        BackupName { is_complete: false, ..complete(day) }
    }

    fn foreign(day: u32) -> BackupName {
        BackupName { cluster_id: Uuid::from_u128(1), ..complete(day) }
    }

    #[test]
    fn only_exact_names_are_backups() {
        assert!(complete(31).to_string().starts_with("atoll-20270131T120000Z-0000"));
        for name in [complete(1), incomplete(1)] {
            assert_eq!(BackupName::parse(&format!("{name}.partial")), None);
            assert_eq!(BackupName::parse(&name.to_string().replace("2027", "keep")), None);
            assert_eq!(BackupName::parse(&name.to_string()), Some(name));
        }
    }

    #[test]
    fn retention_deletes_only_older_backups_of_this_cluster() {
        let stored = vec![complete(9), complete(1), foreign(1), complete(3), incomplete(2), complete(4)];

        assert_eq!(expired(stored, &complete(4), 2), [incomplete(2), complete(1)]);
    }

    #[test]
    fn incomplete_backups_never_replace_complete_ones() {
        let stored = vec![complete(1), complete(2), incomplete(3), incomplete(4), incomplete(5)];

        assert_eq!(expired(stored, &incomplete(5), 2), [incomplete(3)]);
    }

    #[test]
    fn a_restore_takes_the_newest_backup_unless_the_choice_is_ambiguous() {
        assert_eq!(newest(&[complete(3), incomplete(2), complete(1)]), Ok(&complete(3)));
        assert_eq!(newest(&[incomplete(1), incomplete(2)]), Ok(&incomplete(2)));
        for stored in [vec![], vec![complete(1), incomplete(2)], vec![foreign(1), complete(2)]] {
            assert!(newest(&stored).is_err(), "{stored:?}");
        }
    }
}
