//! Operations on a sandbox's lifecycle and resources.

use crate::{CreateSandbox, Metrics as MetricsReport, SandboxReference, SandboxView};

regional_operations! {
    SandboxOp in Sandbox {
        /// Returns when the sandbox runs or has failed, or after 30 s; at once if its image is still to be built.
        Create(CreateSandbox) -> SandboxView,
        Get { sandbox: SandboxReference } -> SandboxView,
        Start { sandbox: SandboxReference } -> SandboxView,
        Stop { sandbox: SandboxReference, force: bool } -> SandboxView,
        Delete { sandbox: SandboxReference } -> SandboxView,
        /// The sandbox must be running. `Start` resumes it.
        Pause { sandbox: SandboxReference } -> SandboxView,
        /// `None`: unchanged.
        Resize {
            sandbox: SandboxReference,
            cpu: Option<u32>,
            memory_gib: Option<u32>,
            disk_gib: Option<u32>,
        } -> SandboxView,
        /// Starts a failed sandbox again with its own disk. With `skip_start` it is left stopped.
        Recover { sandbox: SandboxReference, skip_start: bool } -> SandboxView,
        /// Records that the sandbox is in use.
        Touch { sandbox: SandboxReference } -> (),
        /// The sandbox's resource usage, now and lately.
        Metrics { sandbox: SandboxReference } -> MetricsReport,
        /// What the image's own program has printed; `None`: the sandbox does not run.
        EntrypointLogs { sandbox: SandboxReference } -> MetricsReport,
    }
}
