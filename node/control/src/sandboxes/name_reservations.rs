//! Claims sandbox names with one round trip to the other regions.
//!
//! A request commits a reservation in the new sandbox's region, and then reads the names and reservations of the others.
//! At least one of two concurrent requests therefore sees the other. As in Dekker's algorithm, one of them withdraws
//! its reservation while it waits: the one whose region sorts last.

use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, RequestId};
use atoll_api::sandbox::Desired;
use atoll_common::clock::now_ms;
use atoll_consensus::state::region::{RegionCommand, ReservedNames};
use atoll_ops::{OP_TIMEOUT_MS, OpError, SandboxView, TypedOp, regional as ops};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};
use uuid::Uuid;

use crate::plane::ControlPlane;
use crate::records::Records;

/// Allows several intercontinental round trips.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a request that has just finished to release its reservation.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// One request's claim to names in a region.
pub(super) struct NameClaim<'a> {
    pub(super) plane: &'a ControlPlane,
    pub(super) caller: &'a Caller,
    pub(super) request_id: &'a RequestId,
    pub(super) region: &'a RegionName,
    pub(super) id: Uuid,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Create,
    Reserve,
    Withdraw,
    Wait,
}

/// `rival` is the first of the other regions that have reserved one of the names.
fn next_step(own: &RegionName, is_reserved: bool, rival: Option<&RegionName>) -> Step {
    match (rival, is_reserved) {
        (None, true) => Step::Create,
        (None, false) => Step::Reserve,
        (Some(rival), true) if rival < own => Step::Withdraw,
        (Some(_), _) => Step::Wait,
    }
}

impl NameClaim<'_> {
    /// Reserves the names, or returns a sandbox of the `others` that has one. Call [`NameClaim::release`] in any case.
    pub(super) async fn acquire(
        &self,
        names: &[String],
        others: &[RegionName],
    ) -> Result<Option<SandboxView>, OpError> {
        self.set(names).await?;
        let (mut is_reserved, mut contended_at) = (true, None);
        loop {
            let responses = join_all(others.iter().map(|region| self.find(region, names))).await;
            let mut rivals = Vec::new();
            for (region, response) in others.iter().zip(responses) {
                match response {
                    Ok(None) => {}
                    Ok(holder) => return Ok(holder),
                    Err(OpError::Conflict(_)) => rivals.push(region),
                    Err(error) => warn!(%region, %error, "cannot check a region for a duplicate name"),
                }
            }
            let rival = rivals.into_iter().min();
            if let Some(rival) = rival
                && contended_at.get_or_insert_with(Instant::now).elapsed() > RELEASE_TIMEOUT
            {
                let message = format!("region {rival} is creating a sandbox with this name; try again");
                return Err(OpError::unavailable(message, 1));
            }
            match next_step(self.region, is_reserved, rival) {
                Step::Create => return Ok(None),
                Step::Reserve => {
                    self.set(names).await?;
                    is_reserved = true;
                }
                Step::Withdraw => {
                    self.set(&[]).await?;
                    is_reserved = false;
                }
                Step::Wait => sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn set(&self, names: &[String]) -> Result<(), OpError> {
        let op = ops::ReserveNames { id: self.id, names: names.to_vec() }.into();
        Box::pin(self.plane.perform_in(self.region, self.caller, self.request_id, op)).await.map(drop)
    }

    async fn find(&self, region: &RegionName, names: &[String]) -> Result<Option<SandboxView>, OpError> {
        let op = ops::FindNames { names: names.to_vec() }.into();
        let request = Box::pin(self.plane.perform_in(region, self.caller, self.request_id, op));
        let response = timeout(REQUEST_TIMEOUT, request).await;
        let response = response.map_err(|elapsed| OpError::TimedOut(elapsed.to_string()))?;
        Ok(ops::FindNames::read(response?)?.pop())
    }

    /// Releases the reservation in the background, so that the client does not wait for it.
    pub(super) fn release(&self) {
        let (records, forwarder) = (self.plane.records.clone(), self.plane.forwarder.clone());
        let (region, caller, request_id) =
            (self.region.clone(), self.caller.clone(), self.request_id.clone());
        let op = ops::ReserveNames { id: self.id, names: Vec::new() };
        self.plane.tasks.spawn(async move {
            let releasing = async {
                match region == records.region {
                    true => records.reserve_names(&caller, op).await,
                    false => forwarder.forward(&region, &caller, &request_id, op.into()).await.map(drop),
                }
            };
            if let Some(Err(error)) = records.draining.run_until_cancelled(releasing).await {
                debug!(%error, "cannot release a name reservation; it will expire");
            }
        });
    }
}

impl Records {
    pub(crate) async fn reserve_names(&self, caller: &Caller, op: ops::ReserveNames) -> Result<(), OpError> {
        let (organization_id, now_ms) = (caller.organization_id, now_ms());
        let reserved = ReservedNames { organization_id, names: op.names, until_ms: now_ms + OP_TIMEOUT_MS };
        self.propose(RegionCommand::SetReservedNames { id: op.id, reserved, now_ms }).await
    }

    pub(crate) async fn find_names(
        &self,
        caller: &Caller,
        names: &[String],
    ) -> Result<Vec<SandboxView>, OpError> {
        self.linearize().await?;
        // Both checks need the same state, because a reservation ends once its sandbox exists.
        self.group.read(|state| {
            let mut holders = names.iter().filter_map(|name| state.by_name(caller.organization_id, name));
            if let Some((sandbox_id, record)) = holders.find(|(_, record)| record.desired != Desired::Deleted)
            {
                return Ok(vec![self.view(state, sandbox_id, record)]);
            }
            match names.iter().find(|name| state.is_name_reserved(caller.organization_id, name, now_ms())) {
                Some(name) => Err(OpError::Conflict(format!("the name {name} is reserved"))),
                None => Ok(Vec::new()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_of_two_rivals_withdraws_and_reserves_again_before_it_creates() {
        let [eu, us] = ["eu", "us"].map(|name| name.parse::<RegionName>().unwrap());

        assert_eq!(next_step(&eu, true, Some(&us)), Step::Wait);
        assert_eq!(next_step(&us, true, Some(&eu)), Step::Withdraw);
        assert_eq!(next_step(&us, false, Some(&eu)), Step::Wait);
        assert_eq!(next_step(&eu, true, None), Step::Create);
        assert_eq!(next_step(&us, false, None), Step::Reserve);
    }
}
