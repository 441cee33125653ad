//! Operations on a sandbox's credentials: preview tokens, signing keys and SSH tokens.

use atoll_api::sandbox_token::Operation;

use crate::{Password, PreviewAccess, SandboxReference, SandboxView, SignedPreview, SshAccess, SshValidity};

regional_operations! {
    AccessOp in Access {
        PreviewToken { sandbox: SandboxReference, port: u16 } -> PreviewAccess,
        SignPreview { sandbox: SandboxReference, port: u16, expires_in_s: u64 } -> SignedPreview,
        ExpirePreview { sandbox: SandboxReference, port: u16, token: String } -> (),
        /// Ends all signed previews of the sandbox.
        ExpirePreviews { sandbox: SandboxReference } -> (),
        SigningKey { sandbox: SandboxReference } -> Password,
        /// Returns the new key.
        RotateSigningKey { sandbox: SandboxReference } -> Password,
        /// Returns a token for this sandbox: see [`atoll_api::sandbox_token`].
        GrantAccess {
            sandbox: SandboxReference,
            operations: Vec<Operation>,
            ports: Option<Vec<u16>>,
            expires_at_ms: u64,
        } -> Password,
        /// Revokes earlier tokens.
        IssueSsh { sandbox: SandboxReference, expires_in_minutes: u64 } -> SshAccess,
        /// `None`: all tokens.
        RevokeSsh { sandbox: SandboxReference, token: Option<String> } -> SandboxView,
        ValidateSsh { token: String } -> SshValidity,
    }
}
