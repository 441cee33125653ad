//! How people come to a cluster: by a provider of logins, and by invitations.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// An OpenID Connect provider that people log in by. Without this table they use API keys only. The same on every node: see [People](OPERATING.md#people).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LoginConfig {
    /// The provider's address, exactly as it names itself, such as `https://login.example.org/realms/team`.
    pub issuer: String,
    /// What the provider calls the dashboard: a public client that may return to `https://NODE/dashboard/`.
    pub client_id: String,
    /// What the dashboard asks for. The ID token must have the address for `domains` and for invitations. With `offline_access`, where the provider knows it, the dashboard
    /// need not be loaded anew when a login is renewed.
    #[serde(default = "default_scope")]
    pub scope: String,
    /// Whom else tokens may be made out to, such as the name of an API.
    #[serde(default)]
    pub audiences: Vec<String>,
    /// Domains of the e-mail addresses of those who may log in. Default: everybody whom the provider lets in.
    #[serde(default)]
    pub domains: Vec<String>,
}

fn default_scope() -> String {
    "openid profile email".into()
}

/// The mail server that sends invitations. Without this table their links are only shown to whoever invites.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MailConfig {
    /// `smtps://HOST` with TLS from the beginning, or `smtp://HOST?tls=required`; both take a port. `smtp://HOST` is for servers on this machine.
    pub server: String,
    /// The sender, such as `Atoll <atoll@example.org>`.
    pub from: String,
    /// Where the links in mails lead, such as `https://atoll.example.org`. Default: to this node's own address.
    #[serde(default)]
    pub link_base: Option<String>,
    /// User name for the server, if it wants one.
    #[serde(default)]
    pub username: Option<String>,
    /// File with the password of that user. The node's user must be able to read it; nobody else should.
    #[serde(default)]
    pub password_file: Option<PathBuf>,
}
