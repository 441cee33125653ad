//! Publishes DNS-01 challenges through the cluster's own name servers.

use std::time::Duration;

use anyhow::{Result, bail};
use atoll_api::cluster_domain::DnsChallenge;
use atoll_api::ids::NodeId;
use atoll_consensus::ClusterGroup;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterDomainCommand, ClusterState};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::commit;
use crate::domain::{Prober, Reports};

/// How long to wait for every name server.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub struct OwnDns<'a> {
    pub cluster: &'a ClusterGroup,
    pub prober: &'a Prober,
}

impl OwnDns<'_> {
    /// Returns whether the record is in the cluster's domain.
    pub fn is_authoritative(self, challenge: &DnsChallenge) -> bool {
        let is_own = |state: &ClusterState| {
            Some(state.cluster_domain.as_ref()?.settings.name.contains(&challenge.name))
        };
        self.cluster.read(is_own) == Some(true)
    }

    /// Returns once every name server serves the challenges, because the CA may ask any of them. A name server that
    /// stays unreachable does not block the order: it is down, or it has no quorum and therefore responds with SERVFAIL.
    pub async fn publish(self, challenges: &[DnsChallenge]) -> Result<()> {
        self.put(challenges.to_vec()).await?;
        let deadline = Instant::now() + PUBLISH_TIMEOUT;
        loop {
            let servers: Vec<NodeId> = self
                .cluster
                .read(ClusterState::name_servers)
                .into_iter()
                .map(|(_, node_id)| node_id)
                .collect();
            let reports = self.prober.probe(servers.clone()).await;
            let Progress { serving, lagging } = progress(&reports, challenges);
            let is_late = Instant::now() >= deadline;
            match lagging {
                None if serving > 0 && (serving == servers.len() || is_late) => return Ok(()),
                None if is_late => bail!("no name server is answering queries"),
                Some(node_id) if is_late => {
                    let name = self.cluster.read(|state| state.node_name(node_id));
                    bail!("the name server {name} does not serve the challenge yet")
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    pub async fn clear(self) {
        if let Err(error) = self.put(Vec::new()).await {
            warn!(
                error = format!("{error:#}"),
                "cannot remove the ACME challenges from the cluster's domain"
            );
        }
    }

    async fn put(self, challenges: Vec<DnsChallenge>) -> Result<()> {
        let command = ClusterDomainCommand::PutChallenges(challenges);
        commit(self.cluster, ClusterCommand::ClusterDomain(Box::new(command))).await
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Progress {
    /// How many name servers answer with all challenges.
    serving: usize,
    /// A name server that may answer without them.
    lagging: Option<NodeId>,
}

fn progress(reports: &Reports, challenges: &[DnsChallenge]) -> Progress {
    Progress {
        serving: reports.values().filter(|it| it.dns_fault.is_none() && it.challenges == challenges).count(),
        lagging: reports
            .iter()
            .find(|(_, report)| report.challenges != challenges)
            .map(|(node_id, _)| *node_id),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::NodeReport;

    #[test]
    fn a_server_with_old_challenges_is_lagging_and_one_without_a_socket_is_not_serving() {
        let [old, new] = ["old", "new"].map(|value| vec![DnsChallenge::new("box.example", value.to_owned())]);
        let current = NodeReport { challenges: new.clone(), ..NodeReport::default() };
        let reports = Reports::from([
            (NodeId(1), current.clone()),
            (NodeId(2), NodeReport { challenges: old, ..current.clone() }),
            (NodeId(3), NodeReport { dns_fault: Some("port 53 is in use".into()), ..current }),
        ]);

        assert_eq!(progress(&reports, &new), Progress { serving: 1, lagging: Some(NodeId(2)) });
    }
}
