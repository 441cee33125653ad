//! Precondition checks shared by several operations.

use atoll_api::access::Caller;
use atoll_api::ids::RegionName;
use atoll_common::clock::now_ms;
use atoll_consensus::group::ClusterGroup;
use atoll_ops::{Op, OpError, suspension};

/// Runs a check against the local replica, and repeats a failed check after catching up. A stale replica then
/// causes no rejection, and an accepted request costs no round trip.
pub(crate) async fn confirm_rejection<T>(
    cluster: &ClusterGroup,
    check: impl Fn() -> Result<T, OpError>,
) -> Result<T, OpError> {
    if let Ok(value) = check() {
        return Ok(value);
    }
    cluster.catch_up().await;
    check()
}

/// Fails if the caller's organization is suspended and may not perform the operation.
pub(crate) fn check_suspension(cluster: &ClusterGroup, caller: &Caller, op: &Op) -> Result<(), OpError> {
    let denial =
        cluster.read(|state| suspension::denial(state.organizations.get(&caller.organization_id)?, now_ms()));
    match denial {
        Some(message) if !suspension::is_allowed(op) => Err(OpError::Forbidden(message)),
        _ => Ok(()),
    }
}

pub(crate) fn require_region(cluster: &ClusterGroup, region: &RegionName) -> Result<(), OpError> {
    cluster.read(|state| {
        if state.regions.contains_key(region) {
            return Ok(());
        }
        let known: Vec<&str> = state.regions.keys().map(RegionName::as_str).collect();
        let known = known.join(", ");
        Err(OpError::BadRequest(format!("there is no region {region}; regions are: {known}")))
    })
}
