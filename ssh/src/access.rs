//! A login's access to one sandbox. It is authorized again for every channel, so a move, stop or expiry takes
//! effect immediately.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::access::{Credential, SshGrant, Target, authorize};
use atoll_api::ids::{OrganizationId, RequestId, SandboxId};
use atoll_api::tokens::SshToken;
use atoll_mesh::dial::{ByteStream, Dial, Directory, DirectoryError, IdleTimer};
use russh::keys::Certificate;
use tokio::time::{sleep, timeout};

use crate::certificate;
use crate::dial_queue::DialQueue;
use crate::refusal::Refusal;

/// The cluster services that the gateway depends on.
#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) directory: Arc<dyn Directory>,
    pub(crate) dial: Arc<dyn Dial>,
}

const CA_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const DIRECTORY_DEADLINE_MS: u64 = 10_000;

/// Proof that a token or certificate was valid when the client logged in.
pub(crate) struct Access {
    services: Services,
    grant: Grant,
    daemon_dials: DialQueue,
    /// Separate, so that a program that accepts no connections does not delay terminals.
    port_dials: DialQueue,
}

enum Grant {
    Token(SshGrant),
    /// As in OpenSSH, a session outlives its certificate, which is often short-lived. The session ends when
    /// the CA is no longer trusted.
    Certificate {
        sandbox_id: SandboxId,
        organization_id: OrganizationId,
        authority: String,
    },
}

impl Access {
    fn new(services: Services, grant: Grant) -> Access {
        Access { services, grant, daemon_dials: DialQueue::new(), port_dials: DialQueue::new() }
    }

    /// Authenticates a user name of the form `TOKEN` or `SANDBOX_ID#TOKEN`. Malformed and unknown tokens get
    /// the same error.
    pub(crate) async fn from_token(services: Services, user: &str) -> Result<Access, Refusal> {
        let (sandbox_id, token) = match user.split_once('#') {
            Some((id, token)) => (Some(id.parse::<SandboxId>().map_err(|_| Refusal::WrongToken)?), token),
            None => (None, user),
        };
        let token: SshToken = token.parse().map_err(|_| Refusal::WrongToken)?;
        let grant = with_directory_timeout(services.directory.ssh_token(&token)).await?;
        if sandbox_id.is_some_and(|id| id != grant.sandbox_id) {
            return Err(Refusal::WrongToken);
        }
        let access = Access::new(services, Grant::Token(grant));
        access.authorize(Target::Daemon).await?;
        Ok(access)
    }

    pub(crate) async fn from_certificate(
        services: Services,
        sandbox_id: SandboxId,
        presented: &Certificate,
    ) -> Result<Access, Refusal> {
        let sandbox = match with_directory_timeout(services.directory.sandbox(sandbox_id)).await {
            Err(Refusal::WrongToken) => return Err(Refusal::WrongCertificate),
            other => other?,
        };
        let organization_id = sandbox.organization_id;
        let is_trusted = |key: &str| services.directory.is_ssh_authority(organization_id, key);
        let authority = certificate::validate(presented, &sandbox, is_trusted, now_ms() / 1_000)?;
        Ok(Access::new(services, Grant::Certificate { sandbox_id, organization_id, authority }))
    }

    pub(crate) fn sandbox_id(&self) -> SandboxId {
        let (Grant::Token(SshGrant { sandbox_id, .. }) | Grant::Certificate { sandbox_id, .. }) = &self.grant;
        *sandbox_id
    }

    /// Resolves when the access is revoked or expires.
    pub(crate) async fn revoked(&self) {
        match &self.grant {
            Grant::Token(grant) => self.services.directory.ssh_token_ended(grant).await,
            Grant::Certificate { organization_id, authority, .. } => {
                while self.services.directory.is_ssh_authority(*organization_id, authority) {
                    sleep(CA_CHECK_INTERVAL).await;
                }
            }
        }
    }

    pub(crate) async fn dial(&self, target: Target, request_id: &RequestId) -> Result<ByteStream, Refusal> {
        let authorized = self.authorize(target).await?;
        let queue = match target {
            Target::Daemon => &self.daemon_dials,
            Target::Port(_) => &self.port_dials,
        };
        Ok(queue.run(self.services.dial.dial(&authorized, request_id, IdleTimer::Reset)).await?)
    }

    async fn authorize(&self, target: Target) -> Result<atoll_api::access::AuthorizedSandbox, Refusal> {
        let sandbox = match with_directory_timeout(self.services.directory.sandbox(self.sandbox_id())).await {
            Err(Refusal::WrongToken) => return Err(Refusal::SandboxGone),
            other => other?,
        };
        let credential = match &self.grant {
            Grant::Token(grant) => Credential::Ssh(grant.clone()),
            Grant::Certificate { sandbox_id, .. } => Credential::SshCertificate(*sandbox_id),
        };
        Ok(authorize(&credential, &sandbox, target, now_ms())?)
    }
}

async fn with_directory_timeout<T>(
    response: impl Future<Output = Result<T, DirectoryError>>,
) -> Result<T, Refusal> {
    match timeout(Duration::from_millis(DIRECTORY_DEADLINE_MS), response).await {
        Ok(response) => Ok(response?),
        Err(_) => Err(Refusal::DirectoryUnreachable("timed out".into())),
    }
}

fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn new_request_id() -> RequestId {
    RequestId::from_random(rand::random())
}
