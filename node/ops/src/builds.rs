//! Names and progress of the snapshots that are built from Dockerfiles.

use atoll_api_rest::BuildProgress;
use atoll_consensus::state::cluster::{ClusterState, SnapshotRecord, SnapshotSource, SnapshotState};
use atoll_consensus::state::region::SandboxRecord;

use crate::{BuildSpec, BuildView};

/// Reserved prefix that user-supplied names cannot have.
const NAME_PREFIX: &str = "@build/";

/// Whether this is the generated name of a build.
pub fn is_build(snapshot: &str) -> bool {
    snapshot.starts_with(NAME_PREFIX)
}

/// Returns a build's name. It depends only on the content, so it is the same in every region.
pub fn build_name(params: &BuildSpec) -> String {
    let mut sha256 = ring::digest::Context::new(&ring::digest::SHA256);
    for part in std::iter::once(&params.dockerfile).chain(&params.context_hashes) {
        sha256.update(&(part.len() as u64).to_be_bytes());
        sha256.update(part.as_bytes());
    }
    format!("{NAME_PREFIX}{}", hex::encode(sha256.finish()))
}

/// The catalogue's record of the build that a sandbox was created from; `None` if there was none or it was removed.
pub fn build_of(state: &ClusterState, record: &SandboxRecord) -> Option<BuildView> {
    if !is_build(&record.spec.snapshot) {
        return None;
    }
    let snapshot = state.snapshot_named(record.organization_id, &record.spec.snapshot)?;
    let SnapshotSource::Build { dockerfile, context_hashes } = &snapshot.source else { return None };
    Some(BuildView {
        snapshot_id: snapshot.id,
        dockerfile: dockerfile.clone(),
        context_hashes: context_hashes.clone(),
        created_at_ms: snapshot.created_at_ms,
        updated_at_ms: snapshot.updated_at_ms,
        image: snapshot.image.clone(),
        progress: progress_of(snapshot),
    })
}

/// The progress of a sandbox's build, for its public state. `Waiting` if the sandbox does not wait for a build.
pub fn progress(state: &ClusterState, record: &SandboxRecord) -> BuildProgress {
    let waiting = record.origin.build.filter(|_| record.is_disk_awaited());
    let snapshot =
        waiting.and_then(|snapshot_id| state.snapshot(record.organization_id, &snapshot_id.to_string()));
    snapshot.map_or(BuildProgress::Waiting, |(_, snapshot)| progress_of(snapshot))
}

fn progress_of(snapshot: &SnapshotRecord) -> BuildProgress {
    match snapshot.state {
        SnapshotState::Pending => BuildProgress::Waiting,
        _ => BuildProgress::Building,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_name_depends_on_all_inputs() {
        let params = |dockerfile: &str, hashes: &[&str]| BuildSpec {
            dockerfile: dockerfile.into(),
            context_hashes: hashes.iter().map(|hash| (*hash).into()).collect(),
        };
        let name = build_name(&params("FROM a", &["b", "c"]));

        assert_eq!(name, build_name(&params("FROM a", &["b", "c"])));
        for other in [params("FROM a", &["c", "b"]), params("FROM a", &["bc"]), params("FROM ab", &["c"])] {
            assert_ne!(name, build_name(&other));
        }
    }
}
