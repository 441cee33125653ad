//! Rotates legacy preview tokens. Each sandbox's token is derived from the cluster secret, and the region stores
//! its hash. After the secret is rotated, the region leader replaces the hashes, which invalidates the old
//! tokens.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_api::tokens::{PreviewToken, TokenHash};
use atoll_certs::seal::ClusterSecret;
use atoll_common::secrets::Secrets;
use atoll_consensus::state::region::{RegionCommand, RegionState};
use atoll_consensus::{ClusterGroup, RegionGroup};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use crate::context::NodeContext;

const MAX_BATCH_SIZE: usize = 500;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A create request that started before the rotation may finish after the first pass, so a second pass
/// follows.
const RECHECK_DELAY: Duration = Duration::from_secs(60);

pub struct PreviewTokenRotator {
    cluster: ClusterGroup,
    region: RegionGroup,
    secrets: Arc<Secrets>,
}

impl PreviewTokenRotator {
    pub fn new(node: &NodeContext) -> PreviewTokenRotator {
        PreviewTokenRotator {
            cluster: node.cluster.clone(),
            region: node.region.clone(),
            secrets: node.secrets.clone(),
        }
    }

    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut changes = self.cluster.changes();
            // The number of secret rotations for which both passes have completed.
            let mut completed_rotations = 0;
            loop {
                changes.borrow_and_update();
                let rotations = self.cluster.read(|state| state.new_secrets.len());
                let is_due = rotations != completed_rotations && self.region.leader_since().is_some();
                let delay = match is_due {
                    true => match self.replace_all().await {
                        Ok(()) => {
                            tokio::select! {
                                _ = cancel.cancelled() => return,
                                _ = tokio::time::sleep(RECHECK_DELAY) => {}
                            }
                            if self.replace_all().await.is_ok() {
                                completed_rotations = rotations;
                            }
                            continue;
                        }
                        Err(error) => {
                            debug!(error, "preview tokens not replaced yet");
                            RETRY_DELAY
                        }
                    },
                    // This node may become the leader.
                    false => RECHECK_DELAY,
                };
                tokio::select! {
                    _ = cancel.cancelled() => return,
                    _ = tokio::time::sleep(delay) => {}
                    changed = changes.changed() => if changed.is_err() { return },
                }
            }
        })
    }

    async fn replace_all(&self) -> Result<(), String> {
        let mut replaced = 0;
        loop {
            let secret = self.secrets.current();
            let tokens = self.region.read(|state| stale_tokens(state, &secret));
            if tokens.is_empty() {
                if replaced > 0 {
                    info!(replaced, "sandboxes have new preview tokens");
                }
                return Ok(());
            }
            replaced += tokens.len();
            let command = RegionCommand::ReplacePreviewTokens { tokens };
            self.region.propose(command).await.map_err(|error| error.to_string())?;
        }
    }
}

fn stale_tokens(state: &RegionState, secret: &ClusterSecret) -> BTreeMap<SandboxId, TokenHash> {
    let all = state.sandboxes.iter().filter_map(|(sandbox_id, record)| {
        let expected = PreviewToken::derive(secret.reveal(), *sandbox_id).hash();
        (record.access.preview_token_hash != expected).then_some((*sandbox_id, expected))
    });
    all.take(MAX_BATCH_SIZE).collect()
}
