//! Operations that change a sandbox's settings.

use std::collections::BTreeMap;

use atoll_api::egress::PolicyUpdate;
use atoll_api::labels::LabelUpdate;
use atoll_api::sandbox::Egress;
use atoll_api::secrets::{AttachedSecrets, HeaderRule};
use atoll_consensus::state::region::TimeoutChange;

use crate::{IntervalChange, SandboxReference, SandboxView};

regional_operations! {
    SettingsOp in Settings {
        /// Changes the egress policy. Fields set to `None` are unchanged. See [`atoll_api::egress::EgressUpdate`].
        /// Fails with a conflict if the current rules differ from `expected`.
        SetEgress {
            sandbox: SandboxReference,
            block_all: Option<bool>,
            networks: Option<String>,
            domains: Option<String>,
            proxy: Option<String>,
            expected: Option<Box<Egress>>,
        } -> SandboxView,
        /// Changes parts of the egress policy atomically.
        UpdateEgressPolicy { sandbox: SandboxReference, update: PolicyUpdate } -> SandboxView,
        /// Replaces the sandbox's secrets.
        /// Fails with a conflict if the current secrets differ from `expected`.
        SetSecrets {
            sandbox: SandboxReference,
            secrets: AttachedSecrets<String>,
            /// The receiving node encrypts these rules into `secrets`.
            #[serde(skip)]
            header_rules: Vec<HeaderRule>,
            expected: Option<AttachedSecrets>,
        } -> SandboxView,
        SetLabels { sandbox: SandboxReference, labels: BTreeMap<String, String> } -> SandboxView,
        /// Sets and removes individual labels atomically.
        UpdateLabels { sandbox: SandboxReference, update: LabelUpdate } -> SandboxView,
        SetPublic { sandbox: SandboxReference, public: bool } -> SandboxView,
        SetPublicPort { sandbox: SandboxReference, port: u16, public: bool } -> SandboxView,
        SetIntervals { sandbox: SandboxReference, change: IntervalChange } -> SandboxView,
        SetTimeout { sandbox: SandboxReference, change: TimeoutChange } -> SandboxView,
        /// Schedules deletion `minutes` from now. 0 disables the TTL.
        SetTtl { sandbox: SandboxReference, minutes: u32 } -> SandboxView,
    }
}

impl SettingsOp {
    /// The sandbox that the operation applies to.
    pub fn sandbox(&self) -> &SandboxReference {
        match self {
            SettingsOp::SetEgress(SetEgress { sandbox, .. })
            | SettingsOp::UpdateEgressPolicy(UpdateEgressPolicy { sandbox, .. })
            | SettingsOp::SetSecrets(SetSecrets { sandbox, .. })
            | SettingsOp::SetLabels(SetLabels { sandbox, .. })
            | SettingsOp::UpdateLabels(UpdateLabels { sandbox, .. })
            | SettingsOp::SetPublic(SetPublic { sandbox, .. })
            | SettingsOp::SetPublicPort(SetPublicPort { sandbox, .. })
            | SettingsOp::SetIntervals(SetIntervals { sandbox, .. })
            | SettingsOp::SetTimeout(SetTimeout { sandbox, .. })
            | SettingsOp::SetTtl(SetTtl { sandbox, .. }) => sandbox,
        }
    }
}
