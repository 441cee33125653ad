//! The names of sandboxes that this region is about to create. Only other regions respect these reservations, because
//! the log resolves conflicts within a region.

use atoll_api::ids::OrganizationId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::state::region::RegionState;
use crate::state::region::apply::ApplyResult;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservedNames {
    pub organization_id: OrganizationId,
    pub names: Vec<String>,
    /// Expiry time, in case the reservation is never released.
    pub until_ms: u64,
}

impl RegionState {
    pub fn is_name_reserved(&self, organization_id: OrganizationId, name: &str, now_ms: u64) -> bool {
        self.reserved_names.values().any(|reserved| {
            reserved.organization_id == organization_id
                && now_ms < reserved.until_ms
                && reserved.names.iter().any(|other| other == name)
        })
    }

    pub(crate) fn set_reserved_names(
        &mut self,
        id: Uuid,
        reserved: ReservedNames,
        now_ms: u64,
    ) -> ApplyResult {
        self.reserved_names.insert(id, reserved);
        self.reserved_names.retain(|_, other| now_ms < other.until_ms && !other.names.is_empty());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_reserved_until_every_reservation_is_released_or_expired() {
        let [own, other] = [1, 2].map(|id| OrganizationId(Uuid::from_u128(id)));
        let set = |state: &mut RegionState, id, names: Vec<String>, now_ms: u64| {
            let reserved = ReservedNames { organization_id: own, names, until_ms: now_ms + 100 };
            state.set_reserved_names(Uuid::from_u128(id), reserved, now_ms).unwrap();
        };
        let mut state = RegionState::default();
        set(&mut state, 1, vec!["web".into()], 0);
        set(&mut state, 2, vec!["web".into()], 50);
        set(&mut state, 2, Vec::new(), 60);

        assert!(state.is_name_reserved(own, "web", 99));
        assert!(!state.is_name_reserved(own, "web", 100));
        assert!(!state.is_name_reserved(other, "web", 99));
        set(&mut state, 3, Vec::new(), 100);
        assert!(state.reserved_names.is_empty());
    }
}
