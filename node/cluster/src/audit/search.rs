//! Searches the audit log, newest entry first.

use atoll_ops::audit::{AuditEntry, AuditPage, AuditQuery};

use super::file::LogFiles;

impl LogFiles {
    pub(super) fn search(&self, query: &AuditQuery) -> AuditPage {
        // A substring match skips nearly all lines of other organizations, and is much faster than parsing
        // them.
        let organization = query.organization_id.to_string();
        let mut page = AuditPage::default();
        for text in self.contents() {
            let lines = text.lines().rev().filter(|line| line.contains(&organization));
            let entries = lines.filter_map(|line| serde_json::from_str::<AuditEntry>(line).ok());
            for entry in entries.filter(|entry| query.matches(entry)) {
                page.total += 1;
                if query.before.is_none_or(|before| (entry.at_ms, entry.id) < before) {
                    page.entries.push(entry);
                }
            }
            // Concurrent writers can leave entries slightly out of order.
            if page.entries.len() > query.limit.saturating_mul(2) {
                page = AuditPage::merged([page], query.limit);
            }
        }
        AuditPage::merged([page], query.limit)
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::OrganizationId;
    use tokio_util::sync::CancellationToken;
    use uuid::Uuid;

    use super::super::AuditLog;
    use super::*;

    const ORGANIZATION: OrganizationId = OrganizationId(Uuid::from_u128(1));

    fn entry(at_ms: u64, organization_id: OrganizationId, action: &str) -> AuditEntry {
        AuditEntry {
            id: Uuid::from_u128(at_ms.into()),
            at_ms,
            organization_id,
            actor_id: Uuid::from_u128(5),
            actor: "ada".into(),
            key: None,
            action: action.into(),
            target_type: "sandbox".into(),
            target_id: None,
            status: Some(200),
            address: None,
            user_agent: None,
            source: None,
        }
    }

    fn query(limit: usize) -> AuditQuery {
        AuditQuery {
            organization_id: ORGANIZATION,
            from_ms: None,
            to_ms: None,
            before: None,
            actor_id: None,
            action: None,
            target_type: None,
            target_id: None,
            status: None,
            limit,
        }
    }

    #[tokio::test]
    async fn search_returns_own_organization_entries_newest_first() {
        let dir = tempfile::tempdir().unwrap();
        let cancel = CancellationToken::new();
        let (log, writer) = AuditLog::open(dir.path(), cancel.clone()).unwrap();
        for n in 1..=5 {
            log.record(entry(n, ORGANIZATION, if n == 3 { "start" } else { "create" }));
            log.record(entry(n, OrganizationId(Uuid::from_u128(2)), "create"));
        }
        cancel.cancel();
        writer.await;

        // A truncated line must not corrupt other entries.
        let path = dir.path().join("api/00000001.jsonl");
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("{text}{{\"id\":\"cut")).unwrap();
        let (log, writer) = AuditLog::open(dir.path(), CancellationToken::new()).unwrap();
        log.record(entry(6, ORGANIZATION, "create"));
        drop(tokio::spawn(writer));
        let first = loop {
            let page = log.search(query(2)).await;
            if page.total == 6 {
                break page;
            }
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        };
        let times = |page: &AuditPage| page.entries.iter().map(|entry| entry.at_ms).collect::<Vec<_>>();
        assert_eq!(times(&first), [6, 5]);
        let before = first.entries.last().map(|entry| (entry.at_ms, entry.id));
        let second = log.search(AuditQuery { before, ..query(2) }).await;
        assert_eq!((times(&second), second.total), (vec![4, 3], 6));
        let started = log.search(AuditQuery { action: Some("start".into()), ..query(9) }).await;
        assert_eq!((times(&started), started.total), (vec![3], 1));
        let between = log.search(AuditQuery { from_ms: Some(2), to_ms: Some(4), ..query(9) }).await;
        assert_eq!(times(&between), [4, 3, 2]);
    }

    #[test]
    fn a_full_log_drops_the_oldest_entries_of_its_largest_organization() {
        let dir = tempfile::tempdir().unwrap();
        let files = LogFiles::open(dir.path()).unwrap();
        let long = AuditEntry { user_agent: Some("x".repeat(3 << 20)), ..entry(1, ORGANIZATION, "create") };
        let quiet = OrganizationId(Uuid::from_u128(2));
        files.append(&[entry(0, quiet, "delete")]).unwrap();
        for n in 0..60 {
            files.append(&[AuditEntry { at_ms: n, ..long.clone() }]).unwrap();
        }

        let sizes =
            std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().metadata().unwrap().len());
        let (count, bytes) = sizes.fold((0, 0), |(count, bytes), len| (count + 1, bytes + len));
        assert!(((48 << 20)..(66 << 20)).contains(&bytes), "{count} files of {bytes} bytes");
        assert_eq!(files.search(&query(1)).entries[0].at_ms, 59);
        assert_eq!(files.search(&AuditQuery { organization_id: quiet, ..query(1) }).total, 1);
    }

    #[test]
    fn a_long_toolbox_path_is_truncated() {
        let long = entry(1, OrganizationId(Uuid::nil()), &format!("toolbox_{}", "é".repeat(8000)));

        assert_eq!(long.truncated().action.chars().count(), 256);
    }
}
