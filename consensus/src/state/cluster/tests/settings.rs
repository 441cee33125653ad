//! Tests for the cluster-wide settings.

use super::*;

fn put(revision: u64, secret: u8, secret_rotations: usize) -> ClusterCommand {
    let settings = SettingsRecord { revision, sealed_secrets: Some(vec![secret]), ..Default::default() };
    ClusterCommand::PutSettings { settings, secret_rotations }
}

#[test]
fn a_change_is_rejected_after_a_concurrent_change_or_secret_rotation() {
    let mut state = ClusterState::default();
    assert_eq!(state.apply(put(1, 1, 0)), APPLIED);
    assert_eq!(state.apply(put(1, 1, 0)), APPLIED);
    assert_eq!(state.apply(put(1, 2, 0)), ClusterOutcome::Rejected(StaleSetting));

    let resealed = vec![Resealed { id: Sealed::Settings, before: vec![1], after: vec![9] }];
    assert_eq!(state.apply(ClusterCommand::ReplaceSecret { secret: vec![0], resealed }), APPLIED);

    assert_eq!(state.settings.sealed_secrets, Some(vec![9]));
    assert_eq!(state.apply(put(2, 2, 0)), ClusterOutcome::Rejected(StaleSetting));
    assert_eq!(state.apply(put(2, 2, 1)), APPLIED);
}
