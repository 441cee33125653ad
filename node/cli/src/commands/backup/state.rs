//! Reads the cluster's state for a backup, and waits for the end of short outages.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use atoll_api::ids::RegionName;
use atoll_api::wire;
use atoll_ops::Backup;
use bytes::Bytes;

use super::{MAX_POLL_INTERVAL, error_message};
use crate::client::Client;

pub(super) const STATE_PATH: &str = "/cluster/backup?partial=true";
/// How long a read waits for unreachable nodes, so that a reboot or a short outage leaves the backup complete.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(120);

/// The cluster's state, with the bytes that the node sent. They may have fields that this release does not know.
pub(super) struct State {
    pub encoded: Bytes,
    pub backup: Backup,
}

pub(super) struct StateReader<'a> {
    client: &'a Client,
    /// The regions that have stayed unreachable for [`OUTAGE_TIMEOUT`]. They are not awaited again.
    abandoned: BTreeSet<RegionName>,
    /// An error before the first response is final, because its usual cause is a wrong URL or key.
    has_response: bool,
}

impl StateReader<'_> {
    pub(super) fn new(client: &Client) -> StateReader<'_> {
        StateReader { client, abandoned: BTreeSet::new(), has_response: false }
    }

    /// Returns a state that lacks only the regions that stay unreachable.
    pub(super) async fn read(&mut self, path: &str) -> Result<State> {
        let abandoned = self.abandoned.clone();
        let is_whole = |backup: &Backup| backup.missing_regions().all(|region| abandoned.contains(region));
        self.read_until(path, is_whole).await
    }

    /// Returns a newer state that [`covers`] `older`, or `None` if some of its nodes stay unreachable.
    pub(super) async fn read_covering(&mut self, older: &Backup) -> Result<Option<State>> {
        let newer = self.read_until(STATE_PATH, |newer| covers(newer, older)).await?;
        Ok(covers(&newer.backup, older).then_some(newer))
    }

    /// Returns the first state that `is_enough` accepts, or the last result after [`OUTAGE_TIMEOUT`].
    async fn read_until(&mut self, path: &str, is_enough: impl Fn(&Backup) -> bool) -> Result<State> {
        let deadline = Instant::now() + OUTAGE_TIMEOUT;
        let ends_wait = |result: &Result<State>| {
            result.as_ref().is_ok_and(|state| is_enough(&state.backup)) || Instant::now() >= deadline
        };
        loop {
            let result = read_state(self.client, path).await;
            self.has_response |= result.is_ok();
            if ends_wait(&result) || !self.has_response {
                let state = result?;
                self.abandoned.extend(state.backup.missing_regions().cloned());
                return Ok(state);
            }
            eprintln!("Waiting up to {} s for unreachable nodes", (deadline - Instant::now()).as_secs());
            // `path` may request restore points, which the reachable regions must not take over and over.
            loop {
                tokio::time::sleep(MAX_POLL_INTERVAL).await;
                if ends_wait(&read_state(self.client, STATE_PATH).await) {
                    break;
                }
            }
        }
    }
}

pub(super) async fn read_state(client: &Client, path: &str) -> Result<State> {
    let response = client.get_raw(path).await?;
    ensure!(response.status().is_success(), "{}", error_message(response).await);
    let encoded = response.bytes().await.context("read the cluster's state")?;
    let backup = wire::decode(&encoded)
        .context("invalid backup response; check that the node is at least as new as this CLI")?;
    Ok(State { encoded, backup })
}

/// Returns whether every region and node that contributed to `older` has also contributed to `newer`. Only then is
/// an object that `newer` lacks known to be deleted.
pub(super) fn covers(newer: &Backup, older: &Backup) -> bool {
    let has_tags = match (&newer.tags, &older.tags) {
        (Some(newer), Some(older)) => newer.unreachable.is_subset(&older.unreachable),
        (_, older) => older.is_none(),
    };
    has_tags && older.regions.keys().all(|region| newer.regions.contains_key(region))
}
