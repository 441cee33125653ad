//! Operations on a sandbox's credentials: preview tokens, signing keys and SSH tokens.

use atoll_api::sandbox_token::Operation;
use atoll_api_rest::SshTokenInfo;
use uuid::Uuid;

use crate::{Password, PreviewAccess, SandboxReference, SandboxView, SignedPreview, SshAccess, SshValidity};

regional_operations! {
    AccessOp in Access {
        PreviewToken { sandbox: SandboxReference, port: u16 } -> PreviewAccess,
        SignPreview { sandbox: SandboxReference, port: u16, expires_in_s: u64 } -> SignedPreview,
        ExpirePreview { sandbox: SandboxReference, port: u16, token: String } -> (),
        /// Revokes all of the sandbox's signed preview URLs.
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
        /// Issues an SSH token. Unless it is concurrent, it replaces the previous token that was not concurrent.
        IssueSsh { sandbox: SandboxReference, expires_in_minutes: u64, concurrent: Option<bool> } -> SshAccess,
        /// Lists the valid SSH tokens, newest first.
        ListSshTokens { sandbox: SandboxReference } -> Vec<SshTokenInfo>,
        RevokeSshById { sandbox: SandboxReference, token_id: Uuid } -> (),
        /// Revokes one SSH token, or all of them if `token` is `None`.
        RevokeSsh { sandbox: SandboxReference, token: Option<String> } -> SandboxView,
        ValidateSsh { token: String } -> SshValidity,
    }
}
