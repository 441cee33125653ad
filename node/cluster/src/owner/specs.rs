//! Caches the sandbox specs sent to the runner. All specs are requested every few seconds, so each is rebuilt
//! only when its record changes.

use std::collections::HashMap;
use std::sync::Arc;

use atoll_api::egress;
use atoll_api::ids::{RegionName, SandboxId};
use atoll_api::runner::{ORGANIZATION_VARIABLE, RunnerSpec};
use atoll_api::sandbox::SandboxSpec;
use atoll_consensus::state::region::SandboxRecord;

#[derive(Default)]
pub struct SpecCache {
    round: u64,
    entries: HashMap<SandboxId, CachedSpec>,
}

struct CachedSpec {
    source: SandboxSpec,
    name: String,
    spec: Arc<RunnerSpec>,
    /// The round in which this entry was last used.
    round: u64,
}

impl SpecCache {
    pub fn get_or_build(
        &mut self,
        home: &RegionName,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> Arc<RunnerSpec> {
        let image = record.image().unwrap_or(&record.spec.image);
        if let Some(cached) = self.entries.get_mut(&sandbox_id).filter(|cached| {
            cached.source == record.spec && cached.name == record.name && cached.spec.image == *image
        }) {
            cached.round = self.round;
            return cached.spec.clone();
        }
        let spec = Arc::new(effective_spec(home, sandbox_id, record));
        self.entries.insert(
            sandbox_id,
            CachedSpec {
                source: record.spec.clone(),
                name: record.name.clone(),
                spec: spec.clone(),
                round: self.round,
            },
        );
        spec
    }

    /// Evicts the entries that have not been used since the last call.
    pub fn evict_unused(&mut self) {
        self.entries.retain(|_, cached| cached.round == self.round);
        self.round += 1;
    }
}

/// Returns the spec with the disk's current image, plus environment variables that describe the sandbox.
/// User-set variables take precedence.
fn effective_spec(home: &RegionName, sandbox_id: SandboxId, record: &SandboxRecord) -> RunnerSpec {
    let mut spec = RunnerSpec::from(record.spec.clone());
    spec.organization_id = Some(record.organization_id);
    spec.dir_redirects = true;
    if let Some(image) = record.image() {
        spec.image = image.to_owned();
    }
    for (name, value) in [
        ("DAYTONA_SANDBOX_ID", sandbox_id.to_string()),
        ("DAYTONA_SANDBOX_SNAPSHOT", spec.snapshot.clone()),
        ("DAYTONA_SANDBOX_USER", spec.user.clone()),
        (ORGANIZATION_VARIABLE, record.organization_id.to_string()),
        ("DAYTONA_REGION_ID", home.to_string()),
    ] {
        spec.env.entry(name.to_owned()).or_insert(value);
    }
    // The E2B API sets the other variables, but does not know the ID of a new sandbox or a fork.
    if spec.env.contains_key("E2B_TEMPLATE_ID") {
        spec.env.entry("E2B_SANDBOX_ID".to_owned()).or_insert_with(|| sandbox_id.to_string());
    }
    // An unnamed sandbox has its ID as its name. A warm pool sandbox keeps the identity that it started
    // with, because an old daemon discards the changes from `POST /env` if it receives another one.
    if record.name != sandbox_id.to_string() && record.origin.warm.is_none() {
        spec.env
            .entry("ATOLL_SANDBOX_NAME".to_owned())
            .or_insert_with(|| record.name.replace(char::is_control, ""));
    }
    if let Some(url) = &spec.egress.proxy {
        egress::set_proxy_env(url, &mut spec.env);
    }
    spec
}
