//! The credentials of E2B's clients: two tokens per sandbox, and file links that clients sign with one of them.
//!
//! Both tokens are [`SandboxToken`]s that are revoked with the API key that requested them. Their text depends
//! only on the sandbox and the issuer, so the edge can derive a token again to verify a link.

use std::collections::BTreeSet;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use sha2::{Digest, Sha256};

use crate::access::{Issuer, SandboxFacts};
use crate::file_link::{FileOperation, SigningSecret};
use crate::sandbox_token::{Claims, Operation, SandboxToken};
use crate::tokens::TokenHash;

/// The snapshot of the template `desktop`. Atoll's own desktop cannot start in it, so noVNC's port is the user's.
pub const DESKTOP_SNAPSHOT: &str = "atoll-e2b-desktop";
/// The Bash script that prepares the environment of build steps, start commands and commands.
pub const LOGIN_SCRIPT: &str = include_str!("e2b/login.sh");
/// The file, relative to `/etc`, with which a template lets clients act as any user.
pub const ALLOW_ROOT_FILE: &str = "atoll/e2b/allow-root";
/// The file, relative to `/etc`, with which a template says that `/` is its working directory and not a default.
pub const ROOT_WORK_DIR_FILE: &str = "atoll/e2b/root-workdir";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    /// `envdAccessToken`: commands, files and code.
    Access,
    /// `trafficAccessToken`: the sandbox's ports. Clients send no other credential to manage interpreter contexts.
    Traffic,
}

impl TokenKind {
    pub fn derive(self, secret: &SigningSecret, sandbox: &SandboxFacts, issuer: Issuer) -> SandboxToken {
        let (operation, ports) = match self {
            TokenKind::Access => (Operation::Toolbox, Some(BTreeSet::new())),
            TokenKind::Traffic => (Operation::Contexts, None),
        };
        let claims = Claims {
            sandbox_id: sandbox.sandbox_id,
            operations: [operation].into(),
            ports,
            expires_at_ms: u64::MAX,
            issuer: Some(issuer.user_id),
            issuer_key: issuer.key,
        };
        SandboxToken::sign(secret, sandbox.signing_key_version, &claims)
            .expect("claims can always be encoded")
    }
}

/// The parameters of a link from `download_url` or `upload_url`.
#[derive(Clone, PartialEq, Eq)]
pub struct SignedLink {
    pub operation: FileOperation,
    pub path: String,
    /// Empty for the sandbox's default user.
    pub user: String,
    pub expires_at_s: Option<u64>,
    pub signature: String,
}

impl SignedLink {
    /// Returns the signature that a client with this access token computes.
    pub fn signature_for(&self, token: &str) -> String {
        let operation = match self.operation {
            FileOperation::Download => "read",
            FileOperation::Upload => "write",
        };
        let expiry = self.expires_at_s.map(|seconds| format!(":{seconds}")).unwrap_or_default();
        let digest = Sha256::digest(format!("{}:{operation}:{}:{token}{expiry}", self.path, self.user));
        format!("v1_{}", STANDARD_NO_PAD.encode(digest))
    }

    /// Verifies the signature, but not the expiry.
    pub fn is_signed_with(&self, token: &SandboxToken) -> bool {
        // A colon in the user would let a signature cover another path or operation. Comparing hashes keeps the
        // timing independent of the signature.
        !self.user.contains(':')
            && TokenHash::of(&self.signature_for(token.reveal())) == TokenHash::of(&self.signature)
    }
}

impl fmt::Debug for SignedLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SignedLink({} {})", self.operation.method(), self.path)
    }
}
