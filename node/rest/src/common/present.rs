//! Converts operation responses to the types of the public API.

use atoll_api::access::Caller;
use atoll_api::daemon::Unresponsive;
use atoll_api::ids::RegionName;
use atoll_api::permissions::Permission;
use atoll_api::sandbox::{Desired, Phase, SandboxSpec, VolumeMount};
use atoll_api_rest::{
    BucketOfVolume, BuildInfo, Sandbox, SandboxState, SandboxVolume, SnapshotDto, SnapshotState, Timestamp,
    VolumeDto, VolumeState, WarmPool,
};
use atoll_consensus::state::cluster::{SnapshotRecord, SnapshotSource, SnapshotState as State};
use atoll_consensus::state::region::{RestorePointState, SandboxRecord, SavedDisk};
use atoll_ops::builds::is_build;
use atoll_ops::public_state::{
    error_cause, failure_message, is_recoverable, public_failover, state_of, volume_state,
};
use atoll_ops::volume_names::volume_name;
use atoll_ops::{AnyVolume, BucketView, BuildView, SandboxView, VolumeView, WarmPoolView};
use axum::response::Response;
use http::HeaderValue;

use super::auth::Requester;
use super::base_url::BaseUrl;
use super::sdk_compat::SdkCompat;

/// Lists the regions whose sandboxes are missing from a response.
pub(crate) const UNREACHABLE_REGIONS_HEADER: &str = "x-atoll-unreachable-regions";
/// The response headers exposed through CORS.
pub(crate) const EXPOSED_HEADERS: &str = "X-Request-Id, X-Atoll-Unreachable-Regions, Retry-After, Warning, \
    X-RateLimit-Limit-authenticated, X-RateLimit-Remaining-authenticated, X-RateLimit-Reset-authenticated";

fn build_info(build: BuildView) -> BuildInfo {
    BuildInfo {
        dockerfile_content: build.dockerfile,
        context_hashes: build.context_hashes,
        created_at: Timestamp(build.created_at_ms),
        updated_at: Timestamp(build.updated_at_ms),
        snapshot_ref: build.image.to_string(),
    }
}

/// Returns the public backup state, and the sandbox's archive or last restore point.
fn backup(record: &SandboxRecord) -> (&'static str, Option<&SavedDisk>) {
    let state = match record.restore_point_state() {
        RestorePointState::None => "None",
        RestorePointState::InProgress => "InProgress",
        RestorePointState::Completed => "Completed",
        RestorePointState::Error(_) => "Error",
    };
    let last = match record.desired {
        Desired::Archived => record.restore_point().filter(|_| !record.is_archive_awaited()),
        _ => record.storage.last_restore_point.as_ref(),
    };
    (state, last)
}

const FROZEN_FOR_DISK: &str = "the sandbox is frozen, because its node is almost out of disk space; it resumes when \
                               the node has 1 GiB free, so delete sandboxes or snapshots, or enlarge the node's disk";
const AHEAD: &str = "the sandbox's node was lost with changes that have no replica; the sandbox resumes when the node \
                     returns. To restart it from its restore point and lose those changes, run \
                     `atoll api -X POST 'sandbox/SANDBOX/recover?force=true'`";
const VOLUME_AHEAD: &str = "its node was lost with changes that have no replica. To lose those changes instead of waiting, \
                            run `atoll api -X POST 'sandbox/SANDBOX/recover?force=true'` for a sandbox that mounts it";
const FAILING_OVER: &str = "the sandbox's node was lost; the sandbox restarts from its restore point as soon as another node has capacity";

/// Removes the values of variables and the proxy's credentials, unless the caller could read them inside the sandbox.
pub(crate) fn redact(spec: &mut SandboxSpec, caller: &Caller) {
    if caller.has_permission(Permission::WriteSandboxes) {
        return;
    }
    spec.env.values_mut().for_each(String::clear);
    if let Some(url) = &mut spec.egress.proxy
        && let Some((scheme_end, at)) = url.find("://").zip(url.rfind('@'))
    {
        url.replace_range(scheme_end + "://".len()..=at, "");
    }
}

pub(crate) fn sandbox(view: SandboxView, requester: &Requester) -> Sandbox {
    sandbox_for(view, &requester.caller, &requester.base_url, requester.compat)
}

pub(crate) fn sandbox_for(
    mut view: SandboxView,
    caller: &Caller,
    base_url: &BaseUrl,
    compat: SdkCompat,
) -> Sandbox {
    redact(&mut view.record.spec, caller);
    let (state, desired_state) = compat.sandbox(state_of(&view), view.record.desired.into());
    let SandboxView {
        sandbox_id,
        region,
        record,
        last_activity_at_ms,
        awake_reason,
        build,
        is_failing_over,
        ..
    } = view;
    let (backup_state, last_backup) = backup(&record);
    let backup_created_at = last_backup.map(|last| Timestamp(last.taken_at_ms));
    let backup_copies = last_backup.map(|last| u32::try_from(last.holders.len()).unwrap_or(u32::MAX));
    let backup_bytes = last_backup.map(|last| last.bytes);
    let is_unresponsive = record.is_unresponsive();
    let volumes = record.spec.all_mounts().map(volume_mount).collect();
    let isolation = record.isolation();
    let error_cause = error_cause(&record).filter(|_| state == SandboxState::Error);
    let (error_reason, recoverable) = match &record.phase {
        Phase::Running if record.is_frozen_for_disk() => (Some(FROZEN_FOR_DISK.to_owned()), None),
        Phase::Running if is_unresponsive => (Some(Unresponsive.to_string()), None),
        Phase::Stopped | Phase::Running | Phase::Paused => (record.stop_reason.clone(), None),
        _ if is_failing_over => (Some(FAILING_OVER.to_owned()), None),
        _ if !matches!(state, SandboxState::Error | SandboxState::BuildFailed) => (None, None),
        Phase::Lost if record.withholds_failover() => (Some(AHEAD.to_owned()), Some(true)),
        Phase::Lost => (
            Some(
                "the sandbox's node was lost and cannot be reached; the sandbox resumes when the node returns, or \
                 restarts elsewhere if it and its volumes have current restore points"
                    .to_owned(),
            ),
            Some(true),
        ),
        Phase::Failed { reason } => (Some(failure_message(&record, reason)), Some(is_recoverable(&record))),
        _ => (None, None),
    };
    Sandbox {
        id: sandbox_id,
        organization_id: record.organization_id,
        name: record.name,
        snapshot: Some(record.spec.snapshot).filter(|name| !is_build(name)),
        user: record.spec.user,
        env: record.spec.env,
        labels: record.labels,
        public: record.access.public,
        network_block_all: record.spec.egress.block_all,
        network_allow_list: record.spec.egress.cidrs_as_given.or(join_list(&record.spec.egress.cidrs)),
        domain_allow_list: record.spec.egress.domains_as_given.or(join_list(&record.spec.egress.domains)),
        outbound_proxy_url: record.spec.egress.proxy,
        kvm: false,
        target: region.as_str().to_owned(),
        cpu: record.spec.resources.cpu,
        gpu: 0,
        memory: record.spec.resources.memory_gib,
        disk: record.spec.resources.disk_gib,
        state,
        desired_state,
        error_reason,
        error_cause,
        unresponsive: is_unresponsive.then_some(true),
        recoverable,
        warm_pool_id: record.origin.warm.map(|warm| warm.pool_id.0),
        backup_state: backup_state.to_owned(),
        backup_created_at,
        backup_copies,
        backup_bytes,
        backup_error_reason: record.storage.restore_point_failure.map(|failure| failure.reason),
        last_termination: record.termination.map(Into::into),
        last_failover: record.storage.failover.as_ref().map(public_failover),
        parent_id: record.origin.parent,
        linked_sandbox_id: record.spec.link.map(|link| link.to),
        volumes,
        build_info: build.map(build_info),
        auto_stop_interval: record.intervals.auto_stop_minutes,
        auto_pause_interval: record.intervals.auto_pause_minutes,
        auto_archive_interval: record.intervals.auto_archive_minutes,
        auto_delete_interval: record.intervals.auto_delete_minutes,
        auto_destroy_at: record.destroy_at_ms.map(Timestamp),
        created_at: Timestamp(record.created_at_ms),
        updated_at: Timestamp(record.updated_at_ms),
        last_activity_at: Timestamp(last_activity_at_ms.max(record.created_at_ms)),
        awake_reason,
        sandbox_class: record.spec.isolation.class().to_owned(),
        isolation,
        runner_id: record.waiting.is_none().then(|| record.placement.node_id.to_string()),
        queue_timeout: record.waiting.map(|waiting| waiting.minutes),
        queue_timed_out_at: record.waiting.and_then(|waiting| waiting.timed_out_at_ms).map(Timestamp),
        toolbox_proxy_url: base_url.near(&region).toolbox(),
    }
}

fn volume_mount(mount: &VolumeMount) -> SandboxVolume {
    SandboxVolume {
        volume_id: mount.volume.to_string(),
        mount_path: mount.path.clone(),
        subpath: Some(mount.sub_path.clone()).filter(|path| !path.is_empty()),
        read_only: mount.read_only.then_some(true),
    }
}

pub(crate) fn any_volume(view: AnyVolume) -> VolumeDto {
    match view {
        AnyVolume::Disk(view) => volume(view),
        AnyVolume::Bucket(view) => bucket(view),
    }
}

fn bucket(BucketView { bucket_id, record }: BucketView) -> VolumeDto {
    let created_at = Timestamp(record.created_at_ms);
    VolumeDto {
        id: bucket_id,
        name: record.name,
        organization_id: record.organization_id,
        state: VolumeState::Ready,
        created_at,
        updated_at: created_at,
        last_used_at: None,
        error_reason: None,
        size: 0,
        used_bytes: None,
        target: String::new(),
        runner_id: String::new(),
        backup_created_at: None,
        last_failover: None,
        bucket: Some(BucketOfVolume {
            endpoint: record.endpoint.to_string(),
            region: record.region,
            bucket: record.bucket,
            prefix: record.prefix,
            read_only: record.read_only,
        }),
    }
}

pub(crate) fn volume(VolumeView { disk, used_bytes }: VolumeView) -> VolumeDto {
    let SandboxView { sandbox_id, region, record, is_failing_over, .. } = disk;
    let state = volume_state(record.desired, if is_failing_over { &Phase::Starting } else { &record.phase });
    let error_reason = match &record.phase {
        _ if state != VolumeState::Error => {
            let failure = record.storage.restore_point_failure.as_ref();
            failure.map(|failure| format!("the disk cannot be saved: {}", failure.reason))
        }
        Phase::Failed { reason } => Some(failure_message(&record, reason)),
        Phase::Lost if record.withholds_failover() => Some(VOLUME_AHEAD.to_owned()),
        _ => Some("its node cannot be reached, and no other node has its files".to_owned()),
    };
    VolumeDto {
        id: sandbox_id,
        name: volume_name(&record).to_owned(),
        organization_id: record.organization_id,
        state,
        created_at: Timestamp(record.created_at_ms),
        updated_at: Timestamp(record.updated_at_ms),
        last_used_at: None,
        error_reason,
        size: record.spec.resources.disk_gib,
        used_bytes,
        target: region.to_string(),
        runner_id: record.placement.node_id.to_string(),
        backup_created_at: record
            .storage
            .last_restore_point
            .as_ref()
            .map(|saved| Timestamp(saved.taken_at_ms)),
        last_failover: record.storage.failover.as_ref().map(public_failover),
        bucket: None,
    }
}

fn join_list(entries: &[String]) -> Option<String> {
    (!entries.is_empty()).then(|| entries.join(","))
}

pub fn snapshot_state(state: &State) -> SnapshotState {
    match state {
        State::Pending => SnapshotState::Pending,
        State::Pulling => SnapshotState::Pulling,
        State::Building => SnapshotState::Building,
        State::Snapshotting => SnapshotState::Snapshotting,
        State::Active => SnapshotState::Active,
        State::Inactive => SnapshotState::Inactive,
        State::Error { .. } => SnapshotState::Error,
        State::BuildFailed { .. } => SnapshotState::BuildFailed,
    }
}

pub(crate) fn snapshot(name: String, record: SnapshotRecord, compat: SdkCompat) -> SnapshotDto {
    let created_at = Timestamp(record.created_at_ms);
    let updated_at = Timestamp(record.updated_at_ms.max(record.created_at_ms));
    let reference = Some(record.image.to_string()).filter(|image| !image.is_empty());
    let (image_name, build_info, source_sandbox_id) = match record.source {
        SnapshotSource::Given => (reference.clone(), None, None),
        SnapshotSource::Image { name } => (Some(name), None, None),
        SnapshotSource::Build { dockerfile, context_hashes } => {
            let build_info = BuildInfo {
                dockerfile_content: dockerfile,
                context_hashes,
                created_at,
                updated_at,
                snapshot_ref: reference.clone().unwrap_or_default(),
            };
            (None, Some(build_info), None)
        }
        SnapshotSource::Sandbox { sandbox_id } => (None, None, Some(sandbox_id.to_string())),
    };
    SnapshotDto {
        id: record.id.0,
        organization_id: record.organization_id,
        general: record.organization_id.is_none(),
        name,
        image_name,
        state: compat.snapshot(snapshot_state(&record.state)),
        size: record.size_bytes.map(gib),
        entrypoint: Some(record.entrypoint).filter(|argv| !argv.is_empty()),
        cpu: record.default_resources.cpu,
        gpu: 0,
        mem: record.default_resources.memory_gib,
        disk: record.default_resources.disk_gib,
        error_reason: record.state.reason().map(str::to_owned),
        created_at,
        updated_at,
        last_used_at: record.last_used_at_ms.map(Timestamp),
        build_info,
        region_ids: Some(record.regions)
            .filter(|regions| !regions.is_empty())
            .map(|regions| regions.iter().map(RegionName::to_string).collect()),
        stored_in: None,
        initial_runner_id: record.worker.map(|node_id| node_id.to_string()),
        reference,
        source_sandbox_id,
        sandbox_class: record.isolation.class().to_owned(),
    }
}

pub(crate) fn warm_pool(view: WarmPoolView) -> WarmPool {
    let WarmPoolView { pool_id, record, resources, user, current_size } = view;
    WarmPool {
        id: pool_id.0,
        organization_id: record.organization_id,
        snapshot: record.snapshot,
        target: record.region.to_string(),
        pool: record.size,
        current_size,
        cpu: resources.cpu,
        mem: resources.memory_gib,
        disk: resources.disk_gib,
        os_user: user,
        // The environment is set per claim.
        env: Default::default(),
        error_reason: record.error_reason,
        created_at: Timestamp(record.created_at_ms),
        updated_at: Timestamp(record.updated_at_ms),
    }
}

/// Rounds up to a millionth of a GiB, about one KiB.
fn gib(bytes: u64) -> f64 {
    (bytes as f64 / f64::from(1u32 << 30) * 1e6).ceil() / 1e6
}

pub(crate) fn with_unreachable_regions(mut response: Response, regions: &[RegionName]) -> Response {
    if let Some(regions) = unreachable_regions(regions) {
        response.headers_mut().insert(UNREACHABLE_REGIONS_HEADER, regions);
    }
    response
}

/// Returns the header value, or `None` if all regions responded.
pub(crate) fn unreachable_regions(regions: &[RegionName]) -> Option<HeaderValue> {
    let names: Vec<&str> = regions.iter().map(RegionName::as_str).collect();
    (!names.is_empty()).then(|| {
        HeaderValue::from_str(&names.join(",")).expect("a region's name is letters, digits and hyphens")
    })
}
