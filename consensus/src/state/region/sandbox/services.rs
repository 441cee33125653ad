//! Changes to a sandbox's declared services.

use atoll_api::ids::SandboxId;
use atoll_api::services::{SERVICES_MAX, ServiceSpec};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{RegionRejection, RegionState};

impl RegionState {
    pub(crate) fn set_service(
        &mut self,
        sandbox_id: SandboxId,
        name: String,
        spec: Option<ServiceSpec>,
        now_ms: u64,
    ) -> ApplyResult {
        let specs = &self.live_record(sandbox_id)?.spec.services.specs;
        if specs.get(&name) == spec.as_ref() {
            return Ok(());
        }
        if !specs.contains_key(&name) && specs.len() >= SERVICES_MAX {
            return Err(RegionRejection::TooManyServices(SERVICES_MAX));
        }
        self.set_setting(sandbox_id, now_ms, |record| {
            let services = &mut record.spec.services;
            services.revision += 1;
            match spec {
                Some(spec) => services.specs.insert(name, spec),
                None => services.specs.remove(&name),
            };
        })
    }
}
