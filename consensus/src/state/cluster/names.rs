//! Replays the name reservations in old logs. New ones are in the regions' logs.

use atoll_api::ids::{OrganizationId, RegionName};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{ApplyResult, ClusterRejection, ClusterState};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameReservation {
    pub organization_id: OrganizationId,
    pub name: String,
    /// The reserving region. Its own log resolves conflicts within the region.
    pub region: RegionName,
    /// Expiry time, in case the reservation is never released.
    pub until_ms: u64,
}

impl ClusterState {
    pub(super) fn reserve_name(&mut self, id: Uuid, new: NameReservation, now_ms: u64) -> ApplyResult {
        let conflicts = |other: &&NameReservation| {
            (other.organization_id, &other.name) == (new.organization_id, &new.name)
                && other.region != new.region
                && now_ms < other.until_ms
        };
        if let Some(conflict) = self.reserved_names.values().find(conflicts) {
            return Err(ClusterRejection::NameReserved(conflict.region.clone()));
        }
        self.reserved_names.retain(|_, other| now_ms < other.until_ms);
        self.reserved_names.insert(id, new);
        Ok(())
    }

    pub(super) fn release_name(&mut self, id: Uuid) -> ApplyResult {
        self.reserved_names.remove(&id);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_blocks_other_regions_until_released_or_expired() {
        let mut state = ClusterState::default();
        let reserve = |state: &mut ClusterState, id, organization, region: &str, now_ms| {
            let reservation = NameReservation {
                organization_id: OrganizationId(Uuid::from_u128(organization)),
                name: "web".into(),
                region: region.parse().unwrap(),
                until_ms: now_ms + 100,
            };
            state.reserve_name(Uuid::from_u128(id), reservation, now_ms).is_ok()
        };

        assert!(reserve(&mut state, 1, 1, "eu", 0) && reserve(&mut state, 2, 1, "eu", 0));
        assert!(reserve(&mut state, 3, 2, "us", 0), "names are scoped to an organization");
        state.release_name(Uuid::from_u128(1)).unwrap();
        assert!(!reserve(&mut state, 4, 1, "us", 99));
        assert!(reserve(&mut state, 4, 1, "us", 100));
        assert_eq!(state.reserved_names.len(), 1);
    }
}
