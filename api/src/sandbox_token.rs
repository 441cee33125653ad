//! Tokens scoped to one sandbox. A token grants access to parts of the toolbox, to ports and to
//! lifecycle operations. The API issues tokens to callers who may use the sandbox.
//!
//! The format is `sbx_{claims}.{signature}`: the MessagePack claims and their HMAC-SHA-256, both in unpadded
//! base64url. As for file links, the key is derived from the cluster secret and the key version in the
//! sandbox record. Tokens are therefore stateless, any node can verify them, and rotating the sandbox's
//! signing key revokes them all.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::Mac;
use serde::{Deserialize, Serialize};

use crate::access::{Issuer, Target, is_reserved_port};
use crate::file_link::SigningSecret;
use crate::ids::{OrganizationId, ParseIdError, SandboxId, UserId};
use crate::tokens::TokenHash;
use crate::wire;

const PREFIX: &str = "sbx_";
const MAC_BYTES: usize = 32;
/// Large enough for a token with all operations and 128 ports.
const TEXT_BYTES_MAX: usize = 2048;

/// An operation that a token can grant. Serialized with the names that clients use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Operation {
    /// The whole toolbox.
    #[serde(rename = "toolbox")]
    Toolbox,
    #[serde(rename = "toolbox:exec")]
    Exec,
    #[serde(rename = "toolbox:fs")]
    Files,
    #[serde(rename = "toolbox:git")]
    Git,
    #[serde(rename = "desktop")]
    Desktop,
    /// `Stop`, `Pause` and `Delete` authorize API calls, not connections to the sandbox.
    #[serde(rename = "sandbox:stop")]
    Stop,
    #[serde(rename = "sandbox:pause")]
    Pause,
    #[serde(rename = "sandbox:delete")]
    Delete,
    /// Managing the contexts of E2B's code interpreter, without running code. Only [`crate::e2b`] grants it.
    #[serde(rename = "e2b:contexts")]
    Contexts,
    /// Makes "all ports" include the reserved ones. Only [`SandboxToken::for_previews`] grants it.
    #[serde(rename = "preview")]
    Preview,
}

impl Operation {
    /// The operations that clients can request.
    pub const ALL: [Operation; 8] = [
        Operation::Toolbox,
        Operation::Exec,
        Operation::Files,
        Operation::Git,
        Operation::Desktop,
        Operation::Stop,
        Operation::Pause,
        Operation::Delete,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Operation::Toolbox => "toolbox",
            Operation::Exec => "toolbox:exec",
            Operation::Files => "toolbox:fs",
            Operation::Git => "toolbox:git",
            Operation::Desktop => "desktop",
            Operation::Stop => "sandbox:stop",
            Operation::Pause => "sandbox:pause",
            Operation::Delete => "sandbox:delete",
            Operation::Contexts => "e2b:contexts",
            Operation::Preview => "preview",
        }
    }

    fn is_toolbox(self) -> bool {
        !self.is_lifecycle() && !matches!(self, Operation::Contexts | Operation::Preview)
    }

    fn is_lifecycle(self) -> bool {
        matches!(self, Operation::Stop | Operation::Pause | Operation::Delete)
    }

    pub fn parse(name: &str) -> Option<Operation> {
        Operation::ALL.into_iter().find(|operation| operation.name() == name)
    }
}

/// The scope that a toolbox request requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ToolboxScope {
    Operation(Operation),
    /// Information about the sandbox, which any toolbox operation grants.
    Info,
}

impl ToolboxScope {
    /// Returns the scope for a toolbox path. Unknown paths require [`Operation::Exec`].
    pub fn for_path(path: &str) -> ToolboxScope {
        let path = path.strip_prefix("/v2/").or_else(|| path.strip_prefix('/')).unwrap_or(path);
        match path.split('/').next().unwrap_or_default() {
            // Git configuration can run arbitrary commands.
            "git" if path.starts_with("git/config") && path != "git/config/user" => {
                ToolboxScope::Operation(Operation::Exec)
            }
            "e2b" if path.starts_with("e2b/interpreter/contexts") => {
                ToolboxScope::Operation(Operation::Contexts)
            }
            "files" => ToolboxScope::Operation(Operation::Files),
            "git" => ToolboxScope::Operation(Operation::Git),
            "computeruse" => ToolboxScope::Operation(Operation::Desktop),
            "system" | "port" | "version" | "work-dir" | "user-home-dir" | "docker" | "volumes" => {
                ToolboxScope::Info
            }
            _ => ToolboxScope::Operation(Operation::Exec),
        }
    }
}

/// The signed payload of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    pub sandbox_id: SandboxId,
    pub operations: BTreeSet<Operation>,
    /// `None` allows all ports except the reserved ones.
    pub ports: Option<BTreeSet<u16>>,
    pub expires_at_ms: u64,
    /// The issuing user, if known. The token becomes invalid when that user leaves the organization.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<UserId>,
    /// See [`Issuer::key`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_key: Option<TokenHash>,
}

/// Claims with a verified signature. Only [`SandboxToken::verify`] constructs this type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenGrant {
    claims: Claims,
    key_version: u32,
}

impl TokenGrant {
    pub fn sandbox_id(&self) -> SandboxId {
        self.claims.sandbox_id
    }

    pub fn expires_at_ms(&self) -> u64 {
        self.claims.expires_at_ms
    }

    pub fn issuer(&self, organization_id: OrganizationId) -> Option<Issuer> {
        Some(Issuer { organization_id, user_id: self.claims.issuer?, key: self.claims.issuer_key })
    }

    pub fn has(&self, operation: Operation) -> bool {
        self.claims.operations.contains(&operation)
    }

    /// Returns whether the token grants access to `target`. `scope` applies only to the daemon.
    pub fn allows(&self, target: Target, scope: ToolboxScope) -> bool {
        let Claims { operations, ports, .. } = &self.claims;
        match (target, scope) {
            (Target::Port(port), _) => match ports {
                Some(ports) => ports.contains(&port),
                None => !is_reserved_port(port) || operations.contains(&Operation::Preview),
            },
            (Target::Daemon, ToolboxScope::Info) => operations.iter().any(|operation| operation.is_toolbox()),
            (Target::Daemon, ToolboxScope::Operation(operation)) => {
                operations.contains(&Operation::Toolbox) || operations.contains(&operation)
            }
        }
    }

    /// Returns a token with the same issuer and expiry that grants only `target`, which this grant must allow.
    pub fn narrow(&self, secret: &SigningSecret, target: Target) -> SandboxToken {
        let mut claims = self.claims.clone();
        claims.operations.retain(|operation| target == Target::Daemon && !operation.is_lifecycle());
        claims.ports = Some(match target {
            Target::Daemon => BTreeSet::new(),
            Target::Port(port) => [port].into(),
        });
        SandboxToken::sign(secret, self.key_version, &claims).expect("claims can always be encoded")
    }
}

/// An encoded token, as a client presents it. Never log it.
#[derive(Clone, PartialEq, Eq)]
pub struct SandboxToken(String);

impl SandboxToken {
    /// Signs the claims. `version` is the sandbox's signing key version.
    pub fn sign(
        secret: &SigningSecret,
        version: u32,
        claims: &Claims,
    ) -> Result<SandboxToken, wire::WireError> {
        let claims_text = URL_SAFE_NO_PAD.encode(wire::encode(claims)?);
        let mut mac = secret.token_mac(claims.sandbox_id, version);
        mac.update(claims_text.as_bytes());
        let signature = URL_SAFE_NO_PAD.encode(mac.finalize().into_bytes());
        Ok(SandboxToken(format!("{PREFIX}{claims_text}.{signature}")))
    }

    /// Returns the issuer's preview token. It grants every port, and the toolbox, because Daytona's SDK opens its
    /// WebSockets with this token in a browser.
    pub fn for_previews(
        secret: &SigningSecret,
        version: u32,
        sandbox_id: SandboxId,
        issuer: Issuer,
    ) -> SandboxToken {
        let claims = Claims {
            sandbox_id,
            operations: [Operation::Toolbox, Operation::Preview].into(),
            ports: None,
            expires_at_ms: u64::MAX,
            issuer: Some(issuer.user_id),
            issuer_key: issuer.key,
        };
        SandboxToken::sign(secret, version, &claims).expect("claims can always be encoded")
    }

    /// Returns `None` if the token is for another sandbox or was not signed with this key version. Expiry is
    /// checked by [`crate::access::authorize`].
    pub fn verify(&self, secret: &SigningSecret, version: u32, sandbox_id: SandboxId) -> Option<TokenGrant> {
        let (claims_text, signature) = self.0.strip_prefix(PREFIX)?.split_once('.')?;
        let mut mac = secret.token_mac(sandbox_id, version);
        mac.update(claims_text.as_bytes());
        mac.verify_slice(&URL_SAFE_NO_PAD.decode(signature).ok()?).ok()?;
        let claims: Claims = wire::decode(&URL_SAFE_NO_PAD.decode(claims_text).ok()?).ok()?;
        (claims.sandbox_id == sandbox_id).then_some(TokenGrant { claims, key_version: version })
    }

    /// Returns whether the unverified claims name this sandbox and have not expired. Use
    /// [`SandboxToken::verify`] to check the signature.
    pub fn unverified_claims_match(&self, sandbox_id: SandboxId, now_ms: u64) -> bool {
        self.claims().is_some_and(|claims| claims.sandbox_id == sandbox_id && now_ms < claims.expires_at_ms)
    }

    /// Returns whether `text` starts with a well-formed token for any sandbox.
    pub fn is_at_start_of(text: &str) -> bool {
        let token = text.find('.').and_then(|dot| text.get(..=dot + (MAC_BYTES * 4).div_ceil(3)));
        token.and_then(|token| token.parse::<SandboxToken>().ok()?.claims()).is_some()
    }

    fn claims(&self) -> Option<Claims> {
        let (claims, signature) = self.0.strip_prefix(PREFIX)?.split_once('.')?;
        URL_SAFE_NO_PAD.decode(signature).ok().filter(|signature| signature.len() == MAC_BYTES)?;
        wire::decode(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
    }

    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl FromStr for SandboxToken {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let is_token = text.len() <= TEXT_BYTES_MAX
            && text.strip_prefix(PREFIX).and_then(|rest| rest.split_once('.')).is_some_and(
                |(claims, signature)| {
                    let is_part = |part: &str| {
                        !part.is_empty()
                            && part.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
                    };
                    is_part(claims) && is_part(signature)
                },
            );
        let expected = "sbx_ and two parts of base64url";
        is_token
            .then(|| SandboxToken(text.to_owned()))
            .ok_or(ParseIdError { what: "sandbox token", expected })
    }
}

impl fmt::Debug for SandboxToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SandboxToken(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::{DAEMON_PORT, WEB_TERMINAL_PORT};
    use crate::ids::RegionOrdinal;

    const SECRET: [u8; 32] = [7; 32];

    fn id(n: u8) -> SandboxId {
        SandboxId::new(RegionOrdinal::new(1).unwrap(), [n; 14])
    }

    fn claims(operations: &[Operation], ports: Option<&[u16]>) -> Claims {
        Claims {
            sandbox_id: id(1),
            operations: operations.iter().copied().collect(),
            ports: ports.map(|ports| ports.iter().copied().collect()),
            expires_at_ms: 5,
            issuer: None,
            issuer_key: None,
        }
    }

    fn signed(claims: &Claims) -> SandboxToken {
        SandboxToken::sign(&SigningSecret::new(SECRET), 3, claims).unwrap()
    }

    #[test]
    fn narrowed_preview_token_keeps_its_issuer_and_grants_one_target() {
        let secret = SigningSecret::new(SECRET);
        let issuer = crate::access::Caller::anonymous().issuer(Some(TokenHash::of("key")));
        let grant = SandboxToken::for_previews(&secret, 3, id(1), issuer).verify(&secret, 3, id(1)).unwrap();
        let targets = [Target::Daemon, Target::Port(3000), Target::Port(WEB_TERMINAL_PORT)];
        let scope = ToolboxScope::Operation(Operation::Exec);

        for target in targets {
            let narrowed = grant.narrow(&secret, target).verify(&secret, 3, id(1)).unwrap();

            assert!(grant.allows(target, scope));
            assert_eq!(
                targets.map(|other| narrowed.allows(other, scope)),
                targets.map(|other| other == target)
            );
            assert_eq!(narrowed.issuer(issuer.organization_id), Some(issuer));
        }
    }

    #[test]
    fn token_is_bound_to_sandbox_and_key() {
        let claims = claims(&Operation::ALL, Some(&[80, 443]));
        let token: SandboxToken = signed(&claims).reveal().parse().unwrap();
        let secret = SigningSecret::new(SECRET);

        assert_eq!(token.verify(&secret, 3, id(1)), Some(TokenGrant { claims, key_version: 3 }));
        assert_eq!(token.verify(&secret, 4, id(1)), None);
        assert_eq!(token.verify(&secret, 3, id(2)), None);
        assert_eq!(token.verify(&SigningSecret::new([8; 32]), 3, id(1)), None);
        assert!(
            token.unverified_claims_match(id(1), 4)
                && !token.unverified_claims_match(id(1), 5)
                && !token.unverified_claims_match(id(2), 4)
        );
        let text = token.reveal();
        let (head, signature) = text.split_once('.').unwrap();
        for tampered in [
            format!("{head}A.{signature}"),
            format!("{head}.{}", &signature[1..]),
            format!("sbx_x.{signature}"),
        ] {
            assert_eq!(
                tampered.parse::<SandboxToken>().unwrap().verify(&secret, 3, id(1)),
                None,
                "{tampered}"
            );
        }
    }

    #[test]
    fn paths_require_their_operation_and_default_to_exec() {
        let allows = |operations: &[Operation], path| {
            let grant = TokenGrant { claims: claims(operations, None), key_version: 0 };
            grant.allows(Target::Daemon, ToolboxScope::for_path(path))
        };
        for (path, operation) in [
            ("/v2/files/upload", Operation::Files),
            ("/files", Operation::Files),
            ("/v2/git/clone", Operation::Git),
            ("/v2/git/config", Operation::Exec),
            ("/git/config/user", Operation::Git),
            ("/v2/computeruse/start", Operation::Desktop),
            ("/v2/processes", Operation::Exec),
            ("/process/execute", Operation::Exec),
            ("/proxy/3000", Operation::Exec),
            ("/%66iles", Operation::Exec),
            ("//files", Operation::Exec),
            ("/", Operation::Exec),
        ] {
            for granted in Operation::ALL {
                let expected = granted == operation || granted == Operation::Toolbox;
                assert_eq!(allows(&[granted], path), expected, "{path} with {granted:?}");
            }
        }
        assert!(allows(&[Operation::Files], "/v2/system/metrics"));
        assert!(!allows(&[], "/v2/system/metrics") && !allows(&[Operation::Stop], "/v2/system/metrics"));
    }

    #[test]
    fn default_ports_exclude_reserved_ports() {
        let allows = |ports, port| {
            TokenGrant { claims: claims(&[], ports), key_version: 0 }
                .allows(Target::port(port), ToolboxScope::Info)
        };

        assert!(allows(None, 3000) && allows(Some(&[3000]), 3000) && !allows(Some(&[3000]), 3001));
        assert!(!allows(None, WEB_TERMINAL_PORT) && allows(Some(&[WEB_TERMINAL_PORT]), WEB_TERMINAL_PORT));
        assert!(!allows(Some(&[DAEMON_PORT]), DAEMON_PORT));
    }

    #[test]
    fn token_is_redacted_and_parsed_strictly() {
        let token = signed(&claims(&[], None));
        assert_eq!(format!("{token:?}"), "SandboxToken(…)");
        for other in ["", "sbx_", "sbx_a", "sbx_a.", "sbx_.a", "sbx_a.b c", "dtn_a.b", "sbx_a.b.c"] {
            assert!(other.parse::<SandboxToken>().is_err(), "{other}");
        }
        assert!(format!("sbx_a.{}", "b".repeat(3000)).parse::<SandboxToken>().is_err());
    }
}
