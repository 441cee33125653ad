//! The cluster's own domain, an Atoll extension.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ClusterDomainSettings {
    /// The name that is delegated to the nodes, such as `sandboxes.example.org`.
    pub name: String,
    /// The names of the nodes behind `ns1`, `ns2` and so on. If empty, the current name servers stay, and nodes are
    /// added until there are three.
    #[serde(default)]
    pub name_servers: Vec<String>,
    /// Public IP addresses by node name. Other nodes use the host of the URL that they advertise.
    #[serde(default)]
    pub addresses: BTreeMap<String, Vec<String>>,
    /// The port in SSH commands. Default: the port that most nodes advertise.
    pub ssh_port: Option<u16>,
    /// The CA that issues the domain's certificate. Without it, nodes serve the certificates that they already have.
    pub acme: Option<ClusterDomainAcme>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ClusterDomainAcme {
    /// The ACME directory URL. Setting it accepts the CA's terms of service.
    pub directory: String,
    /// The contact address of a new ACME account.
    pub email: Option<String>,
    /// The CA certificate of a private ACME server, in PEM format.
    pub ca_pem: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_account: Option<AcmeExternalAccount>,
}

/// Credentials for external account binding (EAB). The request creates an ACME account with them, and does not store them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AcmeExternalAccount {
    pub key_id: String,
    /// The HMAC key, in base64url.
    pub key: String,
}

impl fmt::Debug for AcmeExternalAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AcmeExternalAccount").field("key_id", &self.key_id).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterDomain {
    pub settings: ClusterDomainSettings,
    /// Whether preview URLs and SSH commands use the domain. With ACME, they do once the certificate is issued.
    pub active: bool,
    /// Whether the resolver of the responding node gets its answers from the cluster.
    pub delegated: bool,
    /// Whether the ACME CA has issued a certificate that has not expired.
    pub certified: bool,
    /// The records that the parent zone needs.
    pub records: Vec<DelegationRecord>,
    pub nodes: Vec<ClusterDomainNode>,
    /// Problems with the delegation, the name servers and the certificate.
    pub problems: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DelegationRecord {
    pub name: String,
    /// `NS`, `A` or `AAAA`.
    #[serde(rename = "type")]
    pub kind: String,
    pub value: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterDomainNode {
    pub name: String,
    pub region: String,
    pub addresses: Vec<String>,
    /// The node's host name as a name server, if it is one.
    pub name_server: Option<String>,
    /// Why the node does not fully serve the domain.
    pub fault: Option<String>,
}
