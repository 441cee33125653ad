//! Converts sandboxes to the statuses and units of API v2.

use std::collections::BTreeMap;

use atoll_api::durability::{WAKE_ON_REQUEST, wakes_on_request};
use atoll_api::sandbox::Phase;
use atoll_api_rest::{SandboxState, Timestamp};
use atoll_consensus::state::region::{IdleAction, SandboxRecord};
use atoll_ops::SandboxView;
use atoll_ops::builds::is_build;
use atoll_ops::public_state::{ErrorCase, state_of};

use super::model::{LifecyclePolicy, Reference, Sandbox};
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::present as v1_view;
use crate::common::sdk_compat::SdkCompat;

pub(super) const CLASS: &str = "linux";
const MIB_PER_GIB: u64 = 1024;
const MS_PER_MINUTE: u64 = 60_000;
/// The SDK finds sandboxes by this label.
pub(super) const NAME_LABEL: &str = "name";

pub(super) fn status(view: &SandboxView) -> &'static str {
    let record = &view.record;
    match state_of(view) {
        SandboxState::Error => match ErrorCase::of(record) {
            ErrorCase::Failed => "failed",
            ErrorCase::Lost => "lost",
        },
        SandboxState::BuildFailed => "failed",
        SandboxState::Creating
        | SandboxState::Forking
        | SandboxState::PendingBuild
        | SandboxState::BuildingSnapshot => "pending",
        SandboxState::Starting | SandboxState::Restoring | SandboxState::Resuming => "booting",
        SandboxState::Started => "running",
        SandboxState::Stopping => "stopping",
        SandboxState::Stopped | SandboxState::Archiving | SandboxState::Archived => "stopped",
        SandboxState::Pausing => "pausing",
        SandboxState::Paused => "paused",
        SandboxState::Destroying => "deleting",
        SandboxState::Destroyed => "deleted",
        SandboxState::Snapshotting | SandboxState::Resizing => match record.phase {
            Phase::Running => "running",
            Phase::Paused => "paused",
            _ => "stopped",
        },
    }
}

pub(super) fn sandbox(state: &RestState, requester: &Requester, view: SandboxView) -> Sandbox {
    let (status, lifecycle_policy) = (status(&view), lifecycle(&view));
    let image_build_id = view.build.as_ref().map(|build| build.snapshot_id.to_string());
    let image = image(&view);
    let labels = labels(&view.record);
    let (ssh_gateway_host, ssh_gateway_port) = state.ssh_address_of(view.sandbox_id);
    let toolbox_proxy_url = requester.base_url.near(&view.region).toolbox_v2();
    let isolation = view.record.isolation();
    // Reuse the v1 representation, including its error reason.
    let dto = v1_view::sandbox_for(view, &requester.caller, &requester.base_url, SdkCompat::LATEST);
    let cores = f64::from(dto.cpu) / 2.0;
    let (memory_mib, disk_mib) = (u64::from(dto.memory) * MIB_PER_GIB, u64::from(dto.disk) * MIB_PER_GIB);
    Sandbox {
        id: dto.id,
        name: dto.name,
        status,
        class: CLASS,
        isolation,
        region_id: dto.target,
        cpu: cores,
        cores_max: cores,
        memory_mib,
        memory_max_mib: memory_mib,
        disk_mib,
        disk_max_mib: disk_mib,
        port_map: Vec::new(),
        labels,
        persistent: true,
        spot: false,
        kvm: false,
        user: dto.user,
        image,
        image_build_id,
        error: dto.error_reason,
        unresponsive: dto.unresponsive,
        last_termination: dto.last_termination,
        forked_from: dto.parent_id,
        lifecycle_policy,
        created_at: dto.created_at,
        updated_at: dto.updated_at,
        last_activity_at: dto.last_activity_at,
        toolbox_proxy_url,
        ssh_gateway_host,
        ssh_gateway_port,
    }
}

/// Returns the sandbox's image. A build is identified by ID because its name is internal.
pub(super) fn image(view: &SandboxView) -> Option<Reference> {
    let name = &view.record.spec.snapshot;
    match (&view.build, is_build(name)) {
        (Some(build), _) => Some(Reference { id: build.snapshot_id.to_string(), name: String::new() }),
        (None, true) => None,
        (None, false) => Some(Reference { id: name.clone(), name: name.clone() }),
    }
}

pub(super) fn lifecycle(view: &SandboxView) -> LifecyclePolicy {
    let record = &view.record;
    let last_activity_ms = view.last_activity_at_ms.max(record.created_at_ms);
    let policy = record.idle_policy();
    let action = policy.map(|policy| match policy.action {
        IdleAction::Stop => "stop",
        IdleAction::Pause => "pause",
        IdleAction::Delete => "delete",
    });
    let idle_ms = policy.map(|policy| u64::from(policy.minutes) * MS_PER_MINUTE);
    let is_counting = match record.phase {
        Phase::Running => true,
        Phase::Stopped | Phase::Archived => record.deletes_when_idle(),
        _ => false,
    };
    LifecyclePolicy {
        timeout_at: record.destroy_at_ms.map(Timestamp),
        on_timeout: record.destroy_at_ms.map(|_| "delete"),
        idle_expiry_seconds: idle_ms.map(|ms| ms / 1000),
        on_idle_timeout: action,
        idle_timeout_at: idle_ms
            .filter(|_| is_counting)
            .map(|ms| Timestamp(last_activity_ms.saturating_add(ms))),
        last_activity_at: Timestamp(last_activity_ms),
        wake_on_request: wakes_on_request(&record.labels).unwrap_or_default(),
    }
}

/// Returns the v2 labels. They always include the name, even for sandboxes created through v1, and omit
/// wake-on-request, which is part of the lifecycle policy.
pub(super) fn labels(record: &SandboxRecord) -> BTreeMap<String, String> {
    let mut labels = record.labels.clone();
    labels.remove(WAKE_ON_REQUEST);
    labels.entry(NAME_LABEL.to_owned()).or_insert_with(|| record.name.clone());
    labels
}

/// Removes the name label if it only repeats the sandbox's name.
pub(super) fn without_name(
    mut labels: BTreeMap<String, String>,
    name: Option<&str>,
) -> BTreeMap<String, String> {
    if labels.get(NAME_LABEL).map(String::as_str) == name {
        labels.remove(NAME_LABEL);
    }
    labels
}
