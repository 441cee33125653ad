//! Caches the sandbox specs sent to the runner. All specs are requested every few seconds, so each is rebuilt
//! only when its record changes.

use std::collections::HashMap;
use std::sync::Arc;

use atoll_api::egress;
use atoll_api::ids::{RegionName, SandboxId};
use atoll_api::sandbox::SandboxSpec;
use atoll_consensus::state::region::SandboxRecord;

#[derive(Default)]
pub struct Specs {
    round: u64,
    made: HashMap<SandboxId, Made>,
}

struct Made {
    of: SandboxSpec,
    spec: Arc<SandboxSpec>,
    /// The round in which this entry was last used.
    round: u64,
}

impl Specs {
    pub fn of(
        &mut self,
        home: &RegionName,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> Arc<SandboxSpec> {
        let image = record.image().unwrap_or(&record.spec.image);
        if let Some(made) =
            self.made.get_mut(&sandbox_id).filter(|made| made.of == record.spec && made.spec.image == image)
        {
            made.round = self.round;
            return made.spec.clone();
        }
        let spec = Arc::new(told_who_it_is(home, sandbox_id, record));
        self.made.insert(sandbox_id, Made { of: record.spec.clone(), spec: spec.clone(), round: self.round });
        spec
    }

    /// Evicts the entries that have not been used since the last call.
    pub fn forget_others(&mut self) {
        self.made.retain(|_, made| made.round == self.round);
        self.round += 1;
    }
}

/// Returns the spec with the disk's current image, plus environment variables that describe the sandbox.
/// User-set variables take precedence.
fn told_who_it_is(home: &RegionName, sandbox_id: SandboxId, record: &SandboxRecord) -> SandboxSpec {
    let mut spec = record.spec.clone();
    if let Some(image) = record.image() {
        spec.image = image.to_owned();
    }
    for (name, value) in [
        ("DAYTONA_SANDBOX_ID", sandbox_id.to_string()),
        ("DAYTONA_SANDBOX_SNAPSHOT", spec.snapshot.clone()),
        ("DAYTONA_SANDBOX_USER", spec.user.clone()),
        ("DAYTONA_ORGANIZATION_ID", record.organization_id.to_string()),
        ("DAYTONA_REGION_ID", home.to_string()),
    ] {
        spec.env.entry(name.to_owned()).or_insert(value);
    }
    if let Some(url) = &spec.egress.proxy {
        egress::tell_proxy(url, &mut spec.env);
    }
    spec
}
