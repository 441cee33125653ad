//! Settings for single sign-on and invitation email.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// An optional OpenID Connect provider for [SSO](../operate/users.md). It must match on all nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LoginConfig {
    /// The provider's exact issuer URL, such as `https://login.example.org/realms/team`.
    pub issuer: String,
    /// The ID of a client with the redirect URI `https://NODE:9101/dashboard/`.
    pub client_id: String,
    /// A file with the client secret, readable only by the node's user. Default: a public client without a secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret_file: Option<PathBuf>,
    /// The scopes to request. `domains` and invitations need `email`. With `offline_access`, the dashboard renews a
    /// login without reloading.
    #[serde(default = "default_scope")]
    pub scope: String,
    /// Additional token audiences to accept.
    #[serde(default)]
    pub audiences: Vec<String>,
    /// The email domains whose users may log in and get an organization, or `*` for all users of the provider.
    /// Default: only invited and existing users.
    #[serde(default)]
    pub domains: Vec<String>,
    /// Treat an email address as verified if the token has no `email_verified` claim. Enable this only if users cannot
    /// choose their own address at the provider.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_email: bool,
}

fn default_scope() -> String {
    "openid profile email".into()
}

/// An optional mail server for invitations. Without it, the inviter receives the link to pass on.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MailConfig {
    /// `smtps://HOST[:PORT]` for implicit TLS, `smtp://HOST[:PORT]?tls=required` for STARTTLS, or `smtp://HOST` for a
    /// local server.
    pub server: String,
    /// The sender, such as `Atoll <atoll@example.org>`.
    pub from: String,
    /// The base URL of links in emails. Default: this node's address.
    #[serde(default)]
    pub link_base: Option<String>,
    /// The SMTP user name.
    #[serde(default)]
    pub username: Option<String>,
    /// A file with the SMTP password, readable only by the node's user.
    #[serde(default)]
    pub password_file: Option<PathBuf>,
}
