//! Operations on a sandbox's services.

use atoll_api::services::{Service, ServiceLogs, ServiceSpec};

use crate::SandboxReference;

regional_operations! {
    ServiceOp in Service {
        ListServices { sandbox: SandboxReference } -> Vec<Service>,
        /// Waits up to `wait_s` seconds for the service to become ready, exit or fail.
        GetService { sandbox: SandboxReference, name: String, wait_s: u32 } -> Service,
        /// Declares or replaces a service. Repeating a declaration does not restart the service.
        SetService { sandbox: SandboxReference, name: String, spec: ServiceSpec } -> Service,
        DeleteService { sandbox: SandboxReference, name: String } -> (),
        RestartService { sandbox: SandboxReference, name: String } -> Service,
        GetServiceLogs {
            sandbox: SandboxReference,
            name: String,
            offset: u64,
            #[serde(default)]
            timestamps: bool,
        } -> ServiceLogs,
    }
}

impl ServiceOp {
    /// The sandbox that the operation applies to, and the name of the service if it applies to only one.
    pub fn target(&self) -> (&SandboxReference, Option<&str>) {
        match self {
            ServiceOp::ListServices(ListServices { sandbox }) => (sandbox, None),
            ServiceOp::GetService(GetService { sandbox, name, .. })
            | ServiceOp::SetService(SetService { sandbox, name, .. })
            | ServiceOp::DeleteService(DeleteService { sandbox, name })
            | ServiceOp::RestartService(RestartService { sandbox, name })
            | ServiceOp::GetServiceLogs(GetServiceLogs { sandbox, name, .. }) => (sandbox, Some(name)),
        }
    }
}
