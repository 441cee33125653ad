//! Finds the name of a sandbox's node.

use atoll_api_rest::SandboxState;
use serde::Deserialize;

use crate::client::Client;
use crate::client::responses::Sandbox;

#[derive(Default, Deserialize)]
pub(super) struct NodeNames {
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    id: String,
    name: String,
}

impl NodeNames {
    /// A failure is not an error, because the nodes' IDs can be shown instead.
    pub(super) async fn fetch(client: &Client) -> NodeNames {
        client.get("/cluster").await.unwrap_or_default()
    }

    /// Returns `None` for a queued or archived sandbox, which has no node.
    pub(super) fn of(&self, sandbox: &Sandbox) -> Option<String> {
        let id = sandbox.runner_id.as_ref().filter(|_| !sandbox.state.is(SandboxState::Archived))?;
        Some(self.nodes.iter().find(|node| node.id == *id).map_or(id, |node| &node.name).clone())
    }
}
