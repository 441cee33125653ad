//! Custom domains, each of which routes an organization's host name to a sandbox port.

use atoll_api::ids::{OrganizationId, SandboxId};
use serde::{Deserialize, Serialize};

use super::{ApplyResult, ClusterRejection, ClusterState, OrganizationRecord, PublicCertificateRecord};

const DOMAINS_PER_ORGANIZATION_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainRecord {
    pub organization_id: OrganizationId,
    pub sandbox_id: SandboxId,
    pub port: u16,
    /// Its key is not resealed when the cluster secret is rotated. The leader obtains a new certificate
    /// instead.
    pub certificate: Option<PublicCertificateRecord>,
    /// Why the last certificate request failed.
    pub failure: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DomainCommand {
    /// Creates or retargets a domain. An existing domain keeps its certificate.
    Point {
        name: String,
        organization_id: OrganizationId,
        sandbox_id: SandboxId,
        port: u16,
    },
    Delete {
        name: String,
        organization_id: OrganizationId,
    },
    Certify {
        name: String,
        outcome: Result<PublicCertificateRecord, String>,
    },
}

/// Returns whether `name` is `domain` or one of its subdomains.
pub fn is_within(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

fn is_granted(organization: Option<&OrganizationRecord>, name: &str) -> bool {
    organization.is_some_and(|it| it.settings.domains.iter().any(|domain| is_within(name, domain)))
}

impl ClusterState {
    pub(super) fn apply_to_domains(&mut self, command: DomainCommand) -> ApplyResult {
        match command {
            DomainCommand::Point { name, organization_id, sandbox_id, port } => {
                self.check_domain(&name, organization_id)?;
                let certificate = self.domains.remove(&name).and_then(|before| before.certificate);
                self.domains.insert(
                    name,
                    DomainRecord { organization_id, sandbox_id, port, certificate, failure: None },
                );
            }
            DomainCommand::Delete { name, organization_id } => {
                let own = self.domains.get(&name).filter(|domain| domain.organization_id == organization_id);
                own.ok_or(ClusterRejection::NotFound)?;
                self.domains.remove(&name);
            }
            DomainCommand::Certify { name, outcome } => {
                let domain = self.domains.get_mut(&name).ok_or(ClusterRejection::NotFound)?;
                match outcome {
                    Ok(certificate) => (domain.certificate, domain.failure) = (Some(certificate), None),
                    Err(failure) => domain.failure = Some(failure),
                }
            }
        }
        Ok(())
    }

    fn check_domain(&self, name: &str, organization_id: OrganizationId) -> ApplyResult {
        if !is_granted(self.organizations.get(&organization_id), name) {
            return Err(ClusterRejection::DomainNotGiven(name.to_owned()));
        }
        let is_own = |domain: &&DomainRecord| domain.organization_id == organization_id;
        match self.domains.get(name) {
            Some(existing) if !is_own(&existing) => Err(ClusterRejection::DomainTaken(name.to_owned())),
            None if self.domains.values().filter(is_own).count() >= DOMAINS_PER_ORGANIZATION_MAX => {
                Err(ClusterRejection::TooManyDomains(DOMAINS_PER_ORGANIZATION_MAX as u64))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Removes the domains that their organization is no longer allowed to use.
    pub(super) fn remove_ungranted_domains(&mut self) {
        self.domains.retain(|name, domain| is_granted(self.organizations.get(&domain.organization_id), name));
    }
}
