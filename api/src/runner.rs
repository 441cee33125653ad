//! The spec that a sandbox's owner sends to its runner: the stored [`SandboxSpec`], plus what the owner derives from
//! the rest of the cluster's state.
//!
//! The fields that both specs share have the same encoding. It must not change, because the node and the runner of
//! adjacent releases talk to each other, and the runner stores the spec.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::buckets::BucketMount;
use crate::egress::EgressPolicy;
use crate::ids::{ImageRef, OrganizationId};
use crate::isolation::Isolation;
use crate::sandbox::{Egress, Link, RecordKind, Resources, SandboxSpec, VersionMount, yes};
use crate::secrets::AttachedSecrets;
use crate::services::DeclaredServices;

/// The environment variable that tells a sandbox its organization.
pub const ORGANIZATION_VARIABLE: &str = "DAYTONA_ORGANIZATION_ID";

/// Everything that a runner needs to create a sandbox. [`SandboxSpec`] describes the fields that both types have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunnerSpec {
    pub snapshot: String,
    /// The image that the disk is created from, which may be a saved disk.
    pub image: ImageRef,
    pub user: String,
    /// Includes the variables that describe the sandbox, and the placeholders of its secrets.
    pub env: BTreeMap<String, String>,
    #[serde(default)]
    pub entrypoint: Vec<String>,
    pub resources: Resources,
    #[serde(default)]
    pub egress: RunnerEgress,
    #[serde(default = "yes")]
    pub allow_sudo: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<Link>,
    #[serde(default, rename = "volumes", skip_serializing_if = "RecordKind::is_plain_sandbox")]
    pub kind: RecordKind,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub buckets: Vec<BucketMount>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_versions: Vec<VersionMount>,
    #[serde(default, skip_serializing_if = "AttachedSecrets::is_empty")]
    pub secrets: AttachedSecrets,
    #[serde(default, skip_serializing_if = "DeclaredServices::is_unused")]
    pub services: DeclaredServices,
    #[serde(default, skip_serializing_if = "Isolation::is_default")]
    pub isolation: Isolation,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub docker: bool,
    /// Whether the sandbox's disk may use overlayfs redirects for renamed directories. Every owner sets this, but
    /// an old record keeps the value with which its disk was created.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dir_redirects: bool,
    /// Read it with [`RunnerSpec::organization`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub organization_id: Option<OrganizationId>,
}

impl RunnerSpec {
    /// Returns the organization whose share of the node the sandbox uses. An old stored spec has it only in a
    /// variable, which the sandbox's creator could override.
    pub fn organization(&self) -> Option<OrganizationId> {
        self.organization_id.or_else(|| self.env.get(ORGANIZATION_VARIABLE)?.parse().ok().map(OrganizationId))
    }
}

/// All outbound network rules of a sandbox. [`Egress`] describes the fields that both types have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunnerEgress {
    #[serde(default)]
    pub block_all: bool,
    #[serde(default)]
    pub cidrs: Vec<String>,
    #[serde(default)]
    pub domains: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cidrs_as_given: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domains_as_given: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<Box<EgressPolicy>>,
    /// Applies in addition to the sandbox's own rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub organization_policy: Option<Box<EgressPolicy>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interception: Option<Interception>,
}

/// The outbound connections that the node intercepts to inject secrets and enforce egress rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interception {
    /// The TCP ports to intercept, for destinations outside the host.
    pub ports: Vec<u16>,
    /// The certificate of the CA used to terminate TLS. Programs in the sandbox must trust it. Empty in a build step,
    /// whose image must not contain a CA.
    pub authority_pem: String,
}

impl RunnerEgress {
    pub fn policies(&self) -> impl Iterator<Item = &EgressPolicy> {
        self.organization_policy.as_deref().into_iter().chain(self.policy.as_deref())
    }

    pub fn has_policy(&self) -> bool {
        self.policies().next().is_some()
    }

    pub fn intercepted_ports(&self) -> &[u16] {
        self.interception.as_ref().map_or(&[], |interception| &interception.ports)
    }

    pub fn authority_pem(&self) -> Option<&str> {
        Some(self.interception.as_ref()?.authority_pem.as_str()).filter(|pem| !pem.is_empty())
    }
}

// The conversions name every field, so a new field of the stored types does not compile until it is handled here.
impl From<SandboxSpec> for RunnerSpec {
    fn from(spec: SandboxSpec) -> RunnerSpec {
        let SandboxSpec {
            snapshot,
            image,
            user,
            env,
            entrypoint,
            resources,
            egress,
            allow_sudo,
            link,
            kind,
            buckets,
            volume_versions,
            secrets,
            services,
            isolation,
            docker,
            architecture: _,
        } = spec;
        RunnerSpec {
            snapshot,
            image,
            user,
            env,
            entrypoint,
            resources,
            egress: egress.into(),
            allow_sudo,
            link,
            kind,
            buckets,
            volume_versions,
            secrets,
            services,
            isolation,
            docker,
            dir_redirects: false,
            organization_id: None,
        }
    }
}

impl From<Egress> for RunnerEgress {
    fn from(egress: Egress) -> RunnerEgress {
        let Egress { block_all, cidrs, domains, cidrs_as_given, domains_as_given, proxy, policy } = egress;
        RunnerEgress {
            block_all,
            cidrs,
            domains,
            cidrs_as_given,
            domains_as_given,
            proxy,
            policy,
            organization_policy: None,
            interception: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json, to_value};

    use uuid::Uuid;

    use super::*;
    use crate::wire;

    fn minimal() -> Value {
        let resources = json!({ "cpu": 1, "memory_gib": 2, "disk_gib": 3 });
        json!({ "snapshot": "s", "image": "i", "user": "u", "env": {}, "resources": resources })
    }

    fn complete() -> Value {
        let id = crate::ids::SandboxId::new(crate::ids::RegionOrdinal::new(0).unwrap(), [1; 14]);
        let mount = json!({ "volume": id, "name": "v", "path": "/v", "sub_path": "", "read_only": true });
        let mut spec = minimal();
        let fields = json!({
            "entrypoint": ["sh"], "allow_sudo": false, "isolation": "gvisor", "docker": true,
            "link": { "to": id, "to_name": "a", "name": "b" }, "volumes": { "Mounted": [mount] },
            "buckets": [{ "mount": mount }], "secrets": { "TOKEN": Uuid::nil() },
            "volume_versions": [{ "mount": mount, "image": "v" }],
            "egress": {
                "block_all": true, "cidrs": ["10.0.0.0/8"], "domains": ["a.org"], "cidrs_as_given": "10.0.0.1/8",
                "domains_as_given": "A.org", "proxy": "http://p", "policy": EgressPolicy::default(),
            },
        });
        spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        spec
    }

    #[test]
    fn the_shared_fields_are_encoded_as_in_the_stored_spec() {
        for json in [minimal(), complete()] {
            let stored: SandboxSpec = from_value(json.clone()).unwrap();
            let converted = RunnerSpec::from(stored.clone());

            assert_eq!(wire::encode(&converted).unwrap(), wire::encode(&stored).unwrap());
            assert_eq!(from_value::<RunnerSpec>(json).unwrap(), converted);
        }
    }

    #[test]
    fn the_organization_variable_counts_only_in_specs_of_earlier_releases() {
        let [claimed, actual] = [1, 2].map(|number| OrganizationId(Uuid::from_u128(number)));
        let mut spec: RunnerSpec = from_value(minimal()).unwrap();
        spec.env.insert(ORGANIZATION_VARIABLE.into(), claimed.to_string());
        assert_eq!(spec.organization(), Some(claimed));

        spec.organization_id = Some(actual);
        assert_eq!(spec.organization(), Some(actual));
    }

    #[test]
    fn the_owners_fields_keep_their_released_names_and_places() {
        let mut json = complete();
        json["dir_redirects"] = true.into();
        json["egress"]["organization_policy"] = json["egress"]["policy"].clone();
        json["egress"]["interception"] = json!({ "ports": [443], "authority_pem": "pem" });

        assert_eq!(to_value(from_value::<RunnerSpec>(json.clone()).unwrap()).unwrap(), json);
    }
}
