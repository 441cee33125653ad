//! Authorization of connections to sandboxes. Only this module can construct an [`AuthorizedSandbox`], which
//! is required to dial a [`Target`].

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, OrganizationId, SandboxId, UserId};
use crate::permissions::{Permission, Permissions, allow};
use crate::sandbox::{Phase, Placement};
use crate::sandbox_token::{TokenGrant, ToolboxScope};
use crate::tokens::TokenHash;

/// Atoll reserves this port and the following ones. They are never public, even in a public sandbox.
pub const DAEMON_PORT: u16 = 2280;
pub const WEB_TERMINAL_PORT: u16 = 22222;
pub const RECORDING_PORT: u16 = 33333;
/// The VNC ports give full control of the desktop and have no authentication of their own.
pub const VNC_PORT: u16 = 5901;
pub const NOVNC_PORT: u16 = 6080;

/// The destination of a connection inside a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Target {
    /// The toolbox daemon (HTTP/1.1, and [`crate::channel`] by upgrade).
    Daemon,
    /// A TCP port that a user's program listens on.
    Port(u16),
}

impl Target {
    /// Returns the target for `port`. The daemon's port maps to [`Target::Daemon`], whose connections
    /// authenticate the node.
    pub fn port(port: u16) -> Target {
        if port == DAEMON_PORT { Target::Daemon } else { Target::Port(port) }
    }
}

/// An authenticated API caller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    pub organization_id: OrganizationId,
    pub user_id: UserId,
    pub key_name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permissions: Permissions,
}

impl Caller {
    /// Returns an unauthenticated caller with no permissions.
    pub fn anonymous() -> Caller {
        let (organization_id, user_id) = (OrganizationId(uuid::Uuid::nil()), UserId(uuid::Uuid::nil()));
        Caller { organization_id, user_id, key_name: "nobody".to_owned(), permissions: Some(BTreeSet::new()) }
    }

    pub fn issuer(&self, key: Option<TokenHash>) -> Issuer {
        Issuer { organization_id: self.organization_id, user_id: self.user_id, key }
    }

    pub fn is_anonymous(&self) -> bool {
        *self == Caller::anonymous()
    }

    pub fn has_permission(&self, permission: Permission) -> bool {
        allow(&self.permissions, permission)
    }
}

/// The user and API key that a token or a connection derives its access from. The access ends when either of them
/// loses the required permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Issuer {
    pub organization_id: OrganizationId,
    pub user_id: UserId,
    /// `None` for a login, and in tokens that earlier releases have issued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<TokenHash>,
}

/// The sandbox attributes needed for authorization and routing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxFacts {
    pub sandbox_id: SandboxId,
    pub organization_id: OrganizationId,
    pub public: bool,
    pub preview_token_hash: TokenHash,
    pub phase: Phase,
    pub placement: Placement,
    /// The version of the keys that sign file links and sandbox tokens.
    #[serde(default)]
    pub signing_key_version: u32,
    /// Ports that need no credential, even if `public` is false.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub public_ports: BTreeSet<u16>,
    /// Preview cookies that name no source are invalid if they were issued before this time.
    #[serde(default)]
    pub previews_revoked_at_ms: u64,
    /// See [`crate::durability::wakes_on_request`].
    #[serde(default)]
    pub wakes: bool,
    /// The pattern for the `Host` header of previews. See [`crate::labels::request_host`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_host: Option<String>,
    /// See [`crate::labels::https_ports`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub https_ports: BTreeSet<u16>,
    /// Whether the sandbox was created through E2B's API.
    #[serde(default)]
    pub is_e2b: bool,
}

impl SandboxFacts {
    /// Returns whether `target` is accessible without a credential.
    pub fn is_public(&self, target: Target) -> bool {
        match target {
            Target::Daemon => false,
            // The facts list this port only for [`crate::e2b::DESKTOP_SNAPSHOT`].
            Target::Port(NOVNC_PORT) => self.is_e2b && self.public && self.public_ports.contains(&NOVNC_PORT),
            Target::Port(port) => {
                !is_reserved_port(port) && (self.public || self.public_ports.contains(&port))
            }
        }
    }

    fn accepts_legacy_token(&self, target: Target) -> bool {
        self.signing_key_version == 0 && matches!(target, Target::Port(port) if !is_reserved_port(port))
    }
}

/// A signed preview token that was found in the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewGrant {
    pub sandbox_id: SandboxId,
    pub port: u16,
    pub expires_at_ms: u64,
}

/// An SSH token that was found in the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SshGrant {
    pub sandbox_id: SandboxId,
    pub expires_at_ms: u64,
    pub token_hash: TokenHash,
}

/// A file link with a verified signature. Only [`crate::file_link::SigningKey::verify`] constructs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileGrant {
    sandbox_id: SandboxId,
    expires_at_ms: u64,
}

impl FileGrant {
    pub(crate) fn verified(sandbox_id: SandboxId, expires_at_ms: u64) -> FileGrant {
        FileGrant { sandbox_id, expires_at_ms }
    }
}

/// The credential that a client presents.
#[derive(Debug, Clone)]
pub enum Credential {
    /// `Authorization: Bearer`, already resolved.
    Caller(Caller),
    /// The hash of a [`crate::tokens::PreviewToken`]. Former members may have one, so an upgraded cluster accepts it
    /// only for the user's own ports, until the sandbox's signing key is rotated.
    LegacyPreviewToken {
        hash: TokenHash,
        is_upgraded: bool,
    },
    SignedPreview(PreviewGrant),
    /// Grants access to the daemon. The edge restricts the request to the signed file.
    FileLink(FileGrant),
    /// A sandbox token, and the toolbox scope that the request needs.
    Token(TokenGrant, ToolboxScope),
    Ssh(SshGrant),
    /// A certificate for this sandbox, signed by one of its organization's SSH CAs.
    SshCertificate(SandboxId),
    Anonymous,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The credential is missing or is not valid for this target.
    #[error("a valid credential is required")]
    Unauthorized,
    /// The credential belongs to another organization, so the sandbox's existence is not revealed.
    #[error("sandbox not found")]
    NotFound,
    #[error("the link or token has expired")]
    Expired,
    /// The caller lacks write permission, which is required because any connection can modify the sandbox.
    #[error("the API key needs the permission write:sandboxes")]
    Forbidden,
    #[error("the token does not grant this operation or port")]
    OutOfScope,
}

/// Proof that access to a sandbox was granted. Only [`authorize`] constructs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthorizedSandbox {
    sandbox_id: SandboxId,
    generation: Generation,
    target: Target,
}

impl AuthorizedSandbox {
    pub fn sandbox_id(&self) -> SandboxId {
        self.sandbox_id
    }

    /// Returns the generation at the time of authorization. The dialer may find a newer one.
    pub fn generation(&self) -> Generation {
        self.generation
    }

    pub fn target(&self) -> Target {
        self.target
    }
}

pub fn authorize(
    credential: &Credential,
    sandbox: &SandboxFacts,
    target: Target,
    now_ms: u64,
) -> Result<AuthorizedSandbox, Denied> {
    match credential {
        Credential::Caller(caller) if caller.organization_id != sandbox.organization_id => {
            return Err(Denied::NotFound);
        }
        Credential::Caller(caller) if !caller.has_permission(Permission::WriteSandboxes) => {
            return Err(Denied::Forbidden);
        }
        Credential::Caller(_) => {}
        Credential::LegacyPreviewToken { hash, is_upgraded }
            if *hash == sandbox.preview_token_hash
                && (!is_upgraded || sandbox.accepts_legacy_token(target)) => {}
        Credential::SignedPreview(grant)
            if grant.sandbox_id == sandbox.sandbox_id && Target::port(grant.port) == target =>
        {
            check_expiry(grant.expires_at_ms, now_ms)?;
        }
        Credential::FileLink(grant) if grant.sandbox_id == sandbox.sandbox_id && target == Target::Daemon => {
            check_expiry(grant.expires_at_ms, now_ms)?;
        }
        Credential::Token(grant, scope) if grant.sandbox_id() == sandbox.sandbox_id => {
            check_expiry(grant.expires_at_ms(), now_ms)?;
            if !grant.allows(target, *scope) {
                return Err(Denied::OutOfScope);
            }
        }
        Credential::Ssh(grant) if grant.sandbox_id == sandbox.sandbox_id => {
            check_expiry(grant.expires_at_ms, now_ms)?;
        }
        Credential::SshCertificate(sandbox_id) if *sandbox_id == sandbox.sandbox_id => {}
        Credential::Anonymous if sandbox.is_public(target) => {}
        // A public port needs no credential, so an invalid token is ignored there.
        Credential::LegacyPreviewToken { .. } | Credential::SignedPreview(_) if sandbox.is_public(target) => {
        }
        Credential::LegacyPreviewToken { .. }
        | Credential::SignedPreview(_)
        | Credential::FileLink(_)
        | Credential::Token(..)
        | Credential::Ssh(_)
        | Credential::SshCertificate(_)
        | Credential::Anonymous => return Err(Denied::Unauthorized),
    }
    Ok(AuthorizedSandbox { sandbox_id: sandbox.sandbox_id, generation: sandbox.placement.generation, target })
}

fn check_expiry(expires_at_ms: u64, now_ms: u64) -> Result<(), Denied> {
    if now_ms < expires_at_ms { Ok(()) } else { Err(Denied::Expired) }
}

/// Returns whether the port is reserved for one of Atoll's services.
pub fn is_reserved_port(port: u16) -> bool {
    matches!(port, DAEMON_PORT | WEB_TERMINAL_PORT | RECORDING_PORT | VNC_PORT | NOVNC_PORT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{NodeId, RegionOrdinal};

    const NOW_MS: u64 = 1_000;

    fn sandbox(public: bool) -> SandboxFacts {
        SandboxFacts {
            sandbox_id: SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]),
            organization_id: OrganizationId(uuid::Uuid::from_u128(1)),
            public,
            preview_token_hash: TokenHash::of("right"),
            phase: Phase::Running,
            placement: Placement { node_id: NodeId(1), generation: Generation(7) },
            signing_key_version: 0,
            public_ports: BTreeSet::new(),
            previews_revoked_at_ms: 0,
            wakes: false,
            request_host: None,
            https_ports: Default::default(),
            is_e2b: false,
        }
    }

    fn caller(organization: u128) -> Credential {
        Credential::Caller(Caller {
            organization_id: OrganizationId(uuid::Uuid::from_u128(organization)),
            user_id: UserId(uuid::Uuid::nil()),
            key_name: "k".into(),
            permissions: None,
        })
    }

    fn signed(port: u16, expires_at_ms: u64) -> Credential {
        Credential::SignedPreview(PreviewGrant { sandbox_id: sandbox(false).sandbox_id, port, expires_at_ms })
    }

    fn check(credential: Credential, public: bool, target: Target, expected: Result<(), Denied>) {
        let got = authorize(&credential, &sandbox(public), target, NOW_MS);
        assert_eq!(got.map(|_| ()), expected, "{credential:?} public={public} {target:?}");
    }

    #[test]
    fn access_depends_on_credential() {
        use Denied::*;
        let web = Target::port(3000);
        check(caller(1), false, Target::Daemon, Ok(()));
        check(caller(2), true, web, Err(NotFound));
        check(signed(3000, NOW_MS + 1), false, web, Ok(()));
        check(signed(3000, NOW_MS), false, web, Err(Expired));
        check(signed(3001, NOW_MS + 1), false, web, Err(Unauthorized));
        check(Credential::Anonymous, false, web, Err(Unauthorized));
        check(Credential::Anonymous, true, web, Ok(()));
    }

    #[test]
    fn legacy_preview_token_opens_only_user_ports_until_a_rotation() {
        let token =
            |text, is_upgraded| Credential::LegacyPreviewToken { hash: TokenHash::of(text), is_upgraded };
        let web = Target::port(3000);
        check(token("right", true), false, web, Ok(()));
        check(token("wrong", true), false, web, Err(Denied::Unauthorized));
        for port in [DAEMON_PORT, WEB_TERMINAL_PORT, RECORDING_PORT, VNC_PORT, NOVNC_PORT] {
            check(token("right", true), false, Target::port(port), Err(Denied::Unauthorized));
            check(token("right", false), false, Target::port(port), Ok(()));
        }
        let rotated = SandboxFacts { signing_key_version: 1, ..sandbox(false) };
        assert_eq!(authorize(&token("right", true), &rotated, web, NOW_MS), Err(Denied::Unauthorized));
    }

    #[test]
    fn connecting_requires_write_permission() {
        let Credential::Caller(caller) = caller(1) else { unreachable!() };
        let with = |permissions: &[Permission]| {
            let permissions = Some(permissions.iter().copied().collect());
            Credential::Caller(Caller { permissions, ..caller.clone() })
        };
        check(with(&[Permission::WriteSandboxes]), false, Target::Daemon, Ok(()));
        check(with(&[Permission::DeleteSandboxes]), false, Target::Daemon, Err(Denied::Forbidden));
        check(with(&[]), true, Target::port(3000), Err(Denied::Forbidden));
    }

    #[test]
    fn file_link_grants_daemon_access_until_expiry() {
        let link = |n, expires_at_ms| {
            let sandbox_id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [n; 14]);
            Credential::FileLink(FileGrant::verified(sandbox_id, expires_at_ms))
        };
        check(link(1, NOW_MS + 1), false, Target::Daemon, Ok(()));
        check(link(1, NOW_MS), false, Target::Daemon, Err(Denied::Expired));
        check(link(2, NOW_MS + 1), false, Target::Daemon, Err(Denied::Unauthorized));
        check(link(1, NOW_MS + 1), true, Target::Port(3000), Err(Denied::Unauthorized));
    }

    #[test]
    fn single_port_can_be_public() {
        let sandbox = SandboxFacts { public_ports: [3000, WEB_TERMINAL_PORT].into(), ..sandbox(false) };
        let is_allowed =
            |port| authorize(&Credential::Anonymous, &sandbox, Target::port(port), NOW_MS).is_ok();

        assert!(is_allowed(3000) && !is_allowed(3001) && !is_allowed(WEB_TERMINAL_PORT));
    }

    #[test]
    fn reserved_ports_are_never_public() {
        for port in [DAEMON_PORT, WEB_TERMINAL_PORT, RECORDING_PORT, VNC_PORT, NOVNC_PORT] {
            check(Credential::Anonymous, true, Target::port(port), Err(Denied::Unauthorized));
        }
    }

    #[test]
    fn authorization_carries_id_generation_and_target() {
        let proof = authorize(&caller(1), &sandbox(false), Target::port(2280), NOW_MS).unwrap();

        assert_eq!(proof.sandbox_id(), sandbox(false).sandbox_id);
        assert_eq!(proof.generation(), Generation(7));
        assert_eq!(proof.target(), Target::Daemon);
    }
}
