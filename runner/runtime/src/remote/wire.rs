//! Messages between node and runner. They may differ by one release during an upgrade, so changes must be
//! additive: new fields need defaults, and an older runner rejects unknown calls with an explanation.

use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::time::Duration;

use atoll_api::buckets::BucketMount;
use atoll_api::egress::{EgressEvent, EgressLog};
use atoll_api::ids::{Generation, SandboxId};
use atoll_api::isolation::Isolation;
use atoll_api::runner::{RunnerEgress, RunnerSpec};
use atoll_api::sandbox::Resources;
use serde::{Deserialize, Serialize};

use crate::capabilities::{Flush, PendingUploads, SuspendCause, UploadScope};
use crate::daemon_sample::DaemonSample;
use crate::image::{CommittedImage, Digest, Image, Layer, LayerFormat};
use crate::layer_part::{LayerEvent, LayerPart, ObjectId};
use crate::runtime::{Exit, Finding, Found, FoundState, Incarnation, RuntimeError};
use crate::sync_counter::SyncCount;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    /// The node's version, for the runner's log.
    pub(super) version: String,
    pub(super) call: Call,
}

/// One variant per method of [`crate::runtime::Runtime`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Call {
    Prepare,
    MissingBlobs {
        image: Image,
    },
    /// Sent with one open file for each blob, in this order.
    Import {
        image: Image,
        blobs: Vec<Digest>,
    },
    ImportableLayers {
        image: Image,
    },
    /// Sent with one open file.
    ImportPart {
        layer: Layer,
        part: LayerPart,
    },
    ExportPart {
        layer: Layer,
        part: LayerPart,
    },
    IncompleteImages,
    LayerEvents,
    Create {
        which: WireIncarnation,
        spec: Box<RunnerSpec>,
        image: Box<Image>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        volume_images: Vec<Image>,
        /// Relative to the node's data directory.
        mount_dir: PathBuf,
    },
    Start {
        which: WireIncarnation,
    },
    Pause {
        which: WireIncarnation,
    },
    Resume {
        which: WireIncarnation,
    },
    Commit {
        which: WireIncarnation,
    },
    Base {
        which: WireIncarnation,
    },
    CommitImage {
        which: WireIncarnation,
        name: String,
    },
    SetEgress {
        which: WireIncarnation,
        egress: RunnerEgress,
    },
    Stop {
        which: WireIncarnation,
        grace_ms: u64,
    },
    Remove {
        which: WireIncarnation,
    },
    List,
    Wait {
        which: WireIncarnation,
    },
    Dial {
        which: WireIncarnation,
        port: u16,
    },
    Check,
    Teardown,
    Resize {
        which: WireIncarnation,
        resources: Resources,
    },
    Refusal,
    HasChanged {
        which: WireIncarnation,
        since: Option<u64>,
        flush: Flush,
    },
    Changes {
        which: WireIncarnation,
        since: Option<u64>,
        format: LayerFormat,
    },
    SavedSyncs {
        which: WireIncarnation,
        mark: u64,
    },
    WriteStamps {
        disks: Vec<WireIncarnation>,
    },
    SyncDisk {
        which: WireIncarnation,
    },
    ReadAhead {
        which: WireIncarnation,
        since: Option<u64>,
        format: LayerFormat,
    },
    Lease {
        ms: Option<u64>,
        spared: Vec<WireIncarnation>,
    },
    Outgoing,
    /// Does nothing. A runner that would ignore egress policies rejects this call as unknown.
    RequireEgressPolicies,
    /// Does nothing. A runner that would ignore the mounts of volume versions rejects this call as unknown.
    RequireVolumeVersions,
    EgressLog {
        sandbox_id: SandboxId,
        after_us: u64,
    },
    RecordEgress {
        events: Vec<(SandboxId, EgressEvent)>,
    },
    OpenBuckets {
        which: WireIncarnation,
        buckets: Vec<BucketMount>,
    },
    Suspend {
        which: WireIncarnation,
        #[serde(default)]
        cause: SuspendCause,
    },
    Memory {
        which: WireIncarnation,
    },
    Recall {
        which: WireIncarnation,
        memory: Box<Image>,
    },
    CopyMemory {
        which: WireIncarnation,
    },
    FrozenForDisk {
        known: Vec<WireIncarnation>,
    },
    DiscardLayers {
        blobs: Vec<Digest>,
    },
    IndexedLayers,
    VerifyLayer {
        diff_id: Digest,
    },
    OversizedChanges {
        which: WireIncarnation,
        since: Option<u64>,
        bytes_max: u64,
    },
    SampleDaemon {
        which: WireIncarnation,
    },
    SelfTest {
        isolation: Isolation,
    },
    ReleaseStandby,
    WaitForUploads {
        scope: UploadScope,
        timeout: Duration,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    Done,
    Blobs {
        digests: Vec<Digest>,
    },
    Layers {
        layers: Vec<Layer>,
    },
    Objects {
        objects: Vec<ObjectId>,
    },
    Images {
        images: Vec<Image>,
    },
    LayerEvents {
        events: Vec<LayerEvent>,
    },
    Found {
        sandboxes: Vec<FoundSandbox>,
    },
    Exit {
        code: Option<i64>,
        out_of_memory: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        kernel_panic: bool,
    },
    Findings {
        findings: Vec<Diagnostic>,
    },
    Base {
        image: Box<Image>,
    },
    Kept {
        image: Option<CommittedImage>,
    },
    /// Sent with the connected socket.
    Connected,
    /// Sent with the read end of a pipe. [`Reply::Done`] or [`Reply::Failed`] follows after EOF.
    Layer,
    Failed(Diagnostic),
    Refusal {
        reason: Option<String>,
    },
    HasChanged {
        changed: bool,
    },
    SavedSyncs {
        count: Option<SyncCount>,
    },
    WriteStamps {
        stamps: Vec<Option<u64>>,
    },
    Leased {
        had_ended: bool,
    },
    /// Like [`Reply::Layer`].
    Changes {
        mark: u64,
        replaces: Option<u32>,
        is_repair: bool,
    },
    /// Sent with the connected socket.
    Outgoing {
        which: WireIncarnation,
        to: SocketAddrV4,
        names: Vec<String>,
    },
    EgressLog(EgressLog),
    Frozen {
        sandboxes: Vec<WireIncarnation>,
    },
    Verified {
        corrupt: u64,
    },
    Size {
        bytes: Option<u64>,
    },
    DaemonSample(DaemonSample),
    PendingUploads {
        volumes: Vec<PendingUploads>,
    },
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct WireIncarnation {
    pub(super) sandbox_id: SandboxId,
    pub(super) generation: Generation,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FoundSandbox {
    pub(super) which: WireIncarnation,
    pub(super) running: bool,
    /// Only set together with `running`.
    pub(super) paused: bool,
    pub(super) exit_code: Option<i64>,
}

/// An error or a finding. The kind is a string for forward compatibility.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Diagnostic {
    pub(super) kind: String,
    pub(super) text: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cause: Option<LimitationCause>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum LimitationCause {
    NoLazyImages,
    NoWriteTracking,
    #[serde(other)]
    Other,
}

impl From<Incarnation> for WireIncarnation {
    fn from(incarnation: Incarnation) -> WireIncarnation {
        WireIncarnation { sandbox_id: incarnation.sandbox_id, generation: incarnation.generation }
    }
}

impl From<WireIncarnation> for Incarnation {
    fn from(which: WireIncarnation) -> Incarnation {
        Incarnation { sandbox_id: which.sandbox_id, generation: which.generation }
    }
}

impl From<Found> for FoundSandbox {
    fn from(found: Found) -> FoundSandbox {
        let (running, paused, exit_code) = match found.state {
            FoundState::Running => (true, false, None),
            FoundState::Paused => (true, true, None),
            FoundState::Stopped { exit_code } => (false, false, exit_code),
        };
        FoundSandbox { which: found.incarnation.into(), running, paused, exit_code }
    }
}

impl From<FoundSandbox> for Found {
    fn from(found: FoundSandbox) -> Found {
        let state = match (found.running, found.paused) {
            (true, false) => FoundState::Running,
            (true, true) => FoundState::Paused,
            (false, _) => FoundState::Stopped { exit_code: found.exit_code },
        };
        Found { incarnation: found.which.into(), state }
    }
}

impl From<Exit> for Reply {
    fn from(exit: Exit) -> Reply {
        Reply::Exit { code: exit.code, out_of_memory: exit.out_of_memory, kernel_panic: exit.kernel_panic }
    }
}

impl From<RuntimeError> for Diagnostic {
    fn from(error: RuntimeError) -> Diagnostic {
        let (kind, text) = match error {
            RuntimeError::Refused => ("refused", String::new()),
            RuntimeError::NotFound => ("not found", String::new()),
            RuntimeError::NotRunning => ("not running", String::new()),
            RuntimeError::Spec(text) => ("spec", text),
            RuntimeError::Host(text) => ("host", text),
            RuntimeError::DiskFull(text) => ("disk full", text),
            RuntimeError::Exhausted(text) => ("exhausted", text),
            RuntimeError::TimedOut(text) => ("timed out", text),
            RuntimeError::MemoryLost(text) => ("memory lost", text),
            RuntimeError::MemoryKept(text) => ("memory kept", text),
            RuntimeError::NoSlot(text) => ("no slot", text),
            RuntimeError::Unleased => ("unleased", error.to_string()),
            RuntimeError::Overloaded => ("overloaded", String::new()),
        };
        Diagnostic { kind: kind.to_owned(), text, cause: None }
    }
}

/// An unknown kind becomes [`RuntimeError::Host`], for the operator.
pub(super) fn runtime_error(diagnostic: Diagnostic) -> RuntimeError {
    match diagnostic.kind.as_str() {
        "refused" => RuntimeError::Refused,
        "not found" => RuntimeError::NotFound,
        "not running" => RuntimeError::NotRunning,
        "spec" => RuntimeError::Spec(diagnostic.text),
        "disk full" => RuntimeError::DiskFull(diagnostic.text),
        "exhausted" => RuntimeError::Exhausted(diagnostic.text),
        "timed out" => RuntimeError::TimedOut(diagnostic.text),
        "memory lost" => RuntimeError::MemoryLost(diagnostic.text),
        "memory kept" => RuntimeError::MemoryKept(diagnostic.text),
        "no slot" => RuntimeError::NoSlot(diagnostic.text),
        "unleased" => RuntimeError::Unleased,
        "overloaded" => RuntimeError::Overloaded,
        "host" => RuntimeError::Host(diagnostic.text),
        kind => RuntimeError::Host(format!("{kind}: {}", diagnostic.text)),
    }
}

impl From<Finding> for Diagnostic {
    fn from(finding: Finding) -> Diagnostic {
        let (kind, cause, text) = match finding {
            Finding::Fault(text) => ("fault", None, text),
            Finding::Limitation(text) => ("limitation", Some(LimitationCause::Other), text),
            Finding::NoLazyImages(text) => ("limitation", Some(LimitationCause::NoLazyImages), text),
            Finding::NoWriteTracking(text) => ("limitation", Some(LimitationCause::NoWriteTracking), text),
        };
        Diagnostic { kind: kind.to_owned(), text, cause }
    }
}

impl From<Diagnostic> for Finding {
    fn from(diagnostic: Diagnostic) -> Finding {
        let Diagnostic { kind, text, cause } = diagnostic;
        match (kind.as_str(), cause) {
            ("limitation", Some(LimitationCause::NoLazyImages)) => Finding::NoLazyImages(text),
            ("limitation", Some(LimitationCause::NoWriteTracking)) => Finding::NoWriteTracking(text),
            ("limitation", _) => Finding::Limitation(text),
            _ => Finding::Fault(text),
        }
    }
}

impl Call {
    /// Returns the call's name for logs.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Call::Prepare => "prepare",
            Call::MissingBlobs { .. } => "missing_blobs",
            Call::Import { .. } => "import",
            Call::ImportableLayers { .. } => "importable_layers",
            Call::ImportPart { .. } => "import_part",
            Call::ExportPart { .. } => "export_part",
            Call::IncompleteImages => "incomplete_images",
            Call::LayerEvents => "layer_events",
            Call::Create { .. } => "create",
            Call::Start { .. } => "start",
            Call::Pause { .. } => "pause",
            Call::Resume { .. } => "resume",
            Call::Commit { .. } => "commit",
            Call::Base { .. } => "base",
            Call::CommitImage { .. } => "commit_image",
            Call::SetEgress { .. } => "set_egress",
            Call::Stop { .. } => "stop",
            Call::Remove { .. } => "remove",
            Call::List => "list",
            Call::Wait { .. } => "wait",
            Call::Dial { .. } => "dial",
            Call::Check => "check",
            Call::SelfTest { .. } => "self_test",
            Call::Teardown => "teardown",
            Call::Resize { .. } => "resize",
            Call::Refusal => "refusal",
            Call::ReleaseStandby => "release_standby",
            Call::HasChanged { .. } => "has_changed",
            Call::SavedSyncs { .. } => "saved_syncs",
            Call::WriteStamps { .. } => "write_stamps",
            Call::SyncDisk { .. } => "sync_disk",
            Call::Changes { .. } => "changes",
            Call::ReadAhead { .. } => "read_ahead",
            Call::Lease { .. } => "lease",
            Call::Outgoing => "outgoing",
            Call::RequireEgressPolicies => "require_egress_policies",
            Call::RequireVolumeVersions => "require_volume_versions",
            Call::EgressLog { .. } => "egress_log",
            Call::RecordEgress { .. } => "record_egress",
            Call::OpenBuckets { .. } => "open_buckets",
            Call::WaitForUploads { .. } => "wait_for_uploads",
            Call::Suspend { .. } => "suspend",
            Call::Memory { .. } => "memory",
            Call::Recall { .. } => "recall",
            Call::CopyMemory { .. } => "copy_memory",
            Call::DiscardLayers { .. } => "discard_layers",
            Call::IndexedLayers => "indexed_layers",
            Call::VerifyLayer { .. } => "verify_layer",
            Call::FrozenForDisk { .. } => "frozen_for_disk",
            Call::OversizedChanges { .. } => "oversized_changes",
            Call::SampleDaemon { .. } => "sample_daemon",
        }
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::wire::{decode, encode};

    use super::*;

    #[test]
    fn findings_round_trip() {
        for finding in [
            Finding::NoLazyImages("no FUSE".into()),
            Finding::NoWriteTracking("no tracefs".into()),
            Finding::Limitation("no AppArmor".into()),
            Finding::Fault("no overlayfs".into()),
        ] {
            let sent = encode(&Diagnostic::from(finding.clone())).unwrap();
            assert_eq!(Finding::from(decode::<Diagnostic>(&sent).unwrap()), finding);
        }
    }

    #[test]
    fn errors_round_trip() {
        let errors = [
            RuntimeError::Refused,
            RuntimeError::NotFound,
            RuntimeError::NotRunning,
            RuntimeError::Spec("a".into()),
            RuntimeError::Host("b".into()),
            RuntimeError::TimedOut("c".into()),
            RuntimeError::MemoryLost("d".into()),
            RuntimeError::MemoryKept("e".into()),
            RuntimeError::NoSlot("g".into()),
            RuntimeError::DiskFull("f".into()),
            RuntimeError::Exhausted("h".into()),
            RuntimeError::Unleased,
            RuntimeError::Overloaded,
        ];
        for error in errors {
            assert_eq!(runtime_error(error.clone().into()), error);
        }
    }

    #[test]
    fn messages_from_newer_versions_degrade_gracefully() {
        #[derive(Serialize)]
        struct Newer {
            version: &'static str,
            call: NewerCall,
            more: u8,
        }
        #[derive(Serialize)]
        enum NewerCall {
            Prepare,
            Checkpoint,
        }

        let known = encode(&Newer { version: "9", call: NewerCall::Prepare, more: 1 }).unwrap();
        let unknown = encode(&Newer { version: "9", call: NewerCall::Checkpoint, more: 1 }).unwrap();

        assert!(matches!(decode::<Request>(&known).unwrap().call, Call::Prepare));
        assert!(decode::<Request>(&unknown).unwrap_err().to_string().contains("Checkpoint"));
        let diagnostic = Diagnostic { kind: "on fire".into(), text: "the rack".into(), cause: None };
        assert_eq!(runtime_error(diagnostic), RuntimeError::Host("on fire: the rack".into()));
    }
}
