//! Tests for the cluster's default isolation level.

use atoll_api::isolation::Isolation;

use super::*;

#[test]
fn default_isolation_survives_a_backup_and_restore() {
    let mut state = ClusterState::default();
    let node = record("n1", "eu");
    for command in [
        ClusterCommand::Bootstrap { identity: identity(1) },
        ClusterCommand::AdmitNode { token_hash: None, node_id: NodeId(1), node, now_ms: NOW_MS },
        ClusterCommand::SetDefaultIsolation { isolation: Isolation::Vm, minimum: Some(Isolation::Gvisor) },
    ] {
        assert_eq!(state.apply(command), APPLIED);
    }

    let backup: ClusterState = wire::decode(&wire::encode(&state).unwrap()).unwrap();
    let restored = backup.restored_on(NodeId(2), record("n2", "eu"), NOW_MS).unwrap();

    assert_eq!(
        (restored.default_isolation, restored.lowered_isolation),
        (Isolation::Vm, Some(Isolation::Gvisor))
    );
}
