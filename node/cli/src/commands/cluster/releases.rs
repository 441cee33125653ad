//! The release that each node runs, for `atoll cluster upgrade-status`.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_api_rest::{ClusterDiagnostics, ClusterNode};
use reqwest::Method;

use crate::client::{Client, parse};

/// The version of 0.5.0, which is the earliest release that this CLI supports.
pub const MIN_VERSION: u32 = 22;
/// Diagnostics wait for nodes that are down, which is common during an upgrade.
const TIMEOUT: Duration = Duration::from_secs(8);

/// The releases that nodes have reported.
pub struct Releases(BTreeMap<NodeId, String>);

impl Releases {
    /// Only administrators can read the reports. A node that waits for an upgrade of the other nodes has none.
    pub async fn fetch(client: &Client) -> Releases {
        let request = async {
            parse::<ClusterDiagnostics>(client.send(Method::GET, "/cluster/diagnostics", None).await?)
        };
        let nodes = match tokio::time::timeout(TIMEOUT, request).await {
            Ok(Ok(diagnostics)) => diagnostics.nodes,
            Ok(Err(_)) | Err(_) => Vec::new(),
        };
        Releases(nodes.into_iter().filter_map(|node| Some((node.id, node.release?))).collect())
    }

    /// Returns the node's release, or its release series if the node has not reported.
    pub fn of(&self, node: &ClusterNode) -> &str {
        self.0.get(&node.id).map_or(series(node.version), String::as_str)
    }

    /// Returns whether another node runs a later release. Patch releases share a feature version.
    pub fn is_behind(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|own| self.0.values().any(|other| numbers(other) > numbers(own)))
    }
}

fn numbers(release: &str) -> Vec<u32> {
    release.split(['.', '-']).map_while(|part| part.parse().ok()).collect()
}

fn series(feature_version: u32) -> &'static str {
    match feature_version {
        ..MIN_VERSION => "before 0.5.0",
        22 => "0.5.x",
        23 => "0.6.x",
        _ => "after 0.6",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "node")]
    #[test]
    fn this_release_has_a_series() {
        let expected = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"), ".x");

        assert_eq!(series(atoll_consensus::version::COMMAND_VERSION), expected);
    }

    /// The client-only build lacks the crate with the nodes' constant.
    #[cfg(feature = "node")]
    #[test]
    fn the_cli_and_the_nodes_have_the_same_minimum_version() {
        assert_eq!(MIN_VERSION, atoll_consensus::version::MIN_COMMAND_VERSION);
    }

    #[test]
    fn an_earlier_patch_release_is_behind() {
        let releases = Releases([(NodeId(1), "0.5.9".to_owned()), (NodeId(2), "0.5.10".to_owned())].into());

        assert_eq!([1, 2, 3].map(|id| releases.is_behind(NodeId(id))), [true, false, false]);
    }
}
