//! Checks that a replica accepts Raft messages only in their sender's own name.

use serde::de::DeserializeOwned;

use super::*;
use crate::Consensus;
use crate::simulation::Simulation;

const SENDER: NodeId = NodeId(2);
const OTHER: NodeId = NodeId(3);
const TERM: u64 = 99;

/// Delivers one message from `peer`. Returns `None` if the node closes the stream without a response.
async fn deliver<A: DeserializeOwned>(
    node: &Consensus,
    peer: NodeId,
    header: StreamHeader,
    message: &impl Serialize,
) -> Option<A> {
    let (mut client, server) = tokio::io::duplex(4096);
    write_message(&mut client, message).await.unwrap();
    client.shutdown().await.unwrap();
    node.serve(peer, header, Box::new(server)).await;
    read_message(&mut client, MESSAGE_BYTES_MAX).await.ok()
}

#[tokio::test(start_paused = true)]
async fn message_that_names_another_sender_is_rejected() {
    let simulation = Simulation::cluster(1, 3).await;
    let node = simulation.node(NodeId(1));
    let vote = Vote::new_committed(TERM, SENDER.0);
    let append = || AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: None,
        leader_commit: None,
        entries: Vec::new(),
    };
    let rpcs = || StreamHeader::Raft { group: GroupName::Cluster };

    for request in [
        RaftRequest::Append(append()),
        RaftRequest::IdleAppend { rpc: append(), heartbeat_delay_ms: 1 },
        RaftRequest::Vote(VoteRequest::new(Vote::new(TERM, SENDER.0), None)),
        RaftRequest::PreVote { candidate: SENDER.0 },
        RaftRequest::Keepalive(vote.leader_id),
    ] {
        let response = deliver::<RaftResponse>(&node, OTHER, rpcs(), &request).await;
        assert!(matches!(response, Some(RaftResponse::Stopped(_))));
    }
    let snapshot = SnapshotHeader { vote, meta: SnapshotMeta::default(), bytes_total: 0 };
    let header = StreamHeader::RaftSnapshot { group: GroupName::Cluster };
    assert!(deliver::<InstallResult>(&node, OTHER, header, &snapshot).await.is_none());
    assert!(node.cluster().status().term < TERM);

    let response = deliver::<RaftResponse>(&node, SENDER, rpcs(), &RaftRequest::Append(append())).await;
    assert!(matches!(response, Some(RaftResponse::Append(_))));
}
