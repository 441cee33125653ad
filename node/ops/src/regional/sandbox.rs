//! Operations on a sandbox's lifecycle and resources.

use atoll_api::termination::Termination;
use atoll_api_rest::TimelineEvent;

use crate::{CreateSandbox, Metrics as MetricsReport, SandboxReference, SandboxView};

regional_operations! {
    SandboxOp in Sandbox {
        /// Creates a sandbox. Returns when it is running or has failed, or after 30 s. Returns immediately if
        /// its image must be built first.
        Create(CreateSandbox) -> SandboxView,
        Get { sandbox: SandboxReference } -> SandboxView,
        /// Returns why the sandbox last terminated. Finds a recently deleted sandbox by its ID.
        GetTermination { sandbox: SandboxReference } -> Termination,
        /// Returns the sandbox's events, oldest first. Finds a recently deleted sandbox by its ID.
        GetTimeline { sandbox: SandboxReference } -> Vec<TimelineEvent>,
        Start { sandbox: SandboxReference } -> SandboxView,
        Stop { sandbox: SandboxReference, force: bool } -> SandboxView,
        Delete { sandbox: SandboxReference } -> SandboxView,
        /// The sandbox must be running. `Start` resumes it.
        Pause { sandbox: SandboxReference } -> SandboxView,
        /// Changes a sandbox's resources. Fields set to `None` are unchanged.
        Resize {
            sandbox: SandboxReference,
            cpu: Option<u32>,
            memory_gib: Option<u32>,
            disk_gib: Option<u32>,
        } -> SandboxView,
        /// Starts a failed sandbox again with its own disk. With `skip_start` it is left stopped. With `force`, a
        /// sandbox that waits for its lost node restarts without its latest changes, and so do its volumes.
        Recover {
            sandbox: SandboxReference,
            skip_start: bool,
            #[serde(default)]
            force: bool,
        } -> SandboxView,
        /// Records that the sandbox is in use.
        Touch { sandbox: SandboxReference } -> (),
        /// Returns the sandbox's current and recent resource usage.
        Metrics { sandbox: SandboxReference } -> MetricsReport,
        /// Returns the entrypoint's output, or `None` if the sandbox is not running.
        EntrypointLogs { sandbox: SandboxReference } -> MetricsReport,
    }
}
