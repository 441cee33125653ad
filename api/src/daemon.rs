//! The handshake between a node and a sandbox's daemon, which precedes HTTP. It has no notion of clusters.
//!
//! The runner mounts a read-only directory at [`MOUNT_DIR`] with the daemon's binary, its [`DaemonConfig`]
//! and a Unix socket. Once the daemon is listening, it writes [`Hello`] to that socket as one line of JSON,
//! so the node does not have to poll. The node then dials [`crate::access::DAEMON_PORT`] on the sandbox's
//! loopback interface and starts every connection with [`preamble`]. The daemon closes connections without a
//! valid preamble, so only its own node can use the port.
//!
//! A connection that starts with [`owner_preamble`] carries only the node's own requests, never proxied ones:
//! a `POST` of [`Identity`] to [`IDENTITY_PATH`] or of [`NewSecret`] to [`SECRET_PATH`], and a `GET` of
//! [`crate::incidents::INCIDENTS_PATH`].

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::services::DeclaredServices;

pub const MOUNT_DIR: &str = "/.atoll";
pub const BINARY_PATH: &str = "/.atoll/atoll-daemon";
pub const CONFIG_PATH: &str = "/.atoll/run/config.json";
pub const HELLO_SOCKET_PATH: &str = "/.atoll/run/hello.sock";
/// A second mount of gVisor's procfs, in which the runtime does not override `meminfo`.
pub const GVISOR_PROC_DIR: &str = "/proc/.gvisor";

/// Written by the runner (mode 0600, owner root) before the sandbox starts.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DaemonConfig {
    pub sandbox_id: String,
    /// 64 hex digits, regenerated on every start.
    pub secret: String,
    /// The account that user commands and file operations run as.
    pub user: String,
    /// Environment variables for all user processes, in addition to the image's.
    pub env: BTreeMap<String, String>,
    /// The image's command, run as the session `entrypoint`; empty means none.
    #[serde(default)]
    pub entrypoint: Vec<String>,
    /// The services to run in addition to those in the image. `None` disables both, as in a build step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services: Option<DeclaredServices>,
    /// Working directory; absent means the user's home.
    #[serde(default)]
    pub work_dir: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust: Option<Trust>,
    /// Whether the daemon starts the image's Docker engine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub docker: bool,
    /// Whether the sandbox's snapshot allows its user to become root, whether or not the image has `sudo`.
    #[serde(default)]
    pub allow_sudo: bool,
}

/// Access to the loopback interface of a sandbox that does not use the host's network stack. The runner
/// connects to the daemon's port at [`relay::SANDBOX`] and sends the target port as two big-endian bytes. The
/// daemon connects to that port, replies with [`relay::CONNECTED`] and copies data in both directions. On
/// failure it closes the connection.
pub mod relay {
    use super::Ipv4Addr;

    /// The runner's end of an isolated veth pair. [`SANDBOX`] is the other end.
    pub const RUNNER: Ipv4Addr = Ipv4Addr::new(169, 254, 7, 1);
    pub const SANDBOX: Ipv4Addr = Ipv4Addr::new(169, 254, 7, 2);
    pub const CONNECTED: u8 = b'+';
    /// Sent instead of a port before memory is saved. The daemon replies with [`NESTED_LISTENERS`] if a program
    /// listens in a network namespace of its own, and then closes the connection.
    pub const QUERY: u16 = 0;
    pub const NESTED_LISTENERS: u8 = b'!';
}

/// The handshake of a daemon that starts before its sandbox is known. Its configuration is [`standby::CONFIG`], and
/// its hello socket leads to the runner. The daemon sends [`standby::READY`] there, and then waits for one byte with
/// two descriptors attached: the sandbox's configuration and its hello socket.
pub mod standby {
    pub const CONFIG: &[u8] = b"standby";
    pub const READY: u8 = b'+';
}

/// The CA certificates that the sandbox must trust so that its node can inject secrets into outbound
/// requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Trust {
    pub authority_pem: String,
    /// The node's root certificates, for images without a CA bundle.
    pub roots_pem: String,
}

/// The daemon's readiness notification, sent as one line of JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hello {
    pub sandbox_id: String,
    pub secret: String,
    pub version: String,
}

/// Returns the first line of every connection from the node. It is exactly [`PREAMBLE_BYTES`] long.
pub fn preamble(secret: &str) -> String {
    format!("ATOLL/1 {secret}\n")
}

/// The user, environment and services assigned to a sandbox that is already running. Processes other than
/// services are not affected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Identity {
    /// The fields have the same meaning as in [`DaemonConfig`].
    pub user: String,
    pub env: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust: Option<Trust>,
    #[serde(default, skip_serializing_if = "DeclaredServices::is_unused")]
    pub services: DeclaredServices,
}

/// Idempotent. Returns 200 once the identity is applied, or 422 with a plain-text reason if the image has no
/// such user.
pub const IDENTITY_PATH: &str = "/identity";

/// Replaces the secret of a daemon that resumes in a different sandbox from the one it started in. Later
/// connections must use the new secret in their preamble.
#[derive(Clone, Serialize, Deserialize)]
pub struct NewSecret {
    /// See [`DaemonConfig::secret`].
    pub secret: String,
}

/// Returns 200 once the secret is applied. Daemons from earlier releases return 404.
pub const SECRET_PATH: &str = "/secret";

/// Returns the preamble for the node's own requests. It has the same length as [`preamble`].
pub fn owner_preamble(secret: &str) -> String {
    format!("OWNER/1 {secret}\n")
}

/// `ATOLL/1 `, 64 hex digits, newline.
pub const PREAMBLE_BYTES: usize = 8 + 64 + 1;

/// The error for a daemon that its node has found to be hung. Open connections fail with it as the payload of an I/O
/// error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the sandbox's daemon is not responding; restart the sandbox (stop it, then start it), which keeps its files"
)]
pub struct Unresponsive;

impl Unresponsive {
    pub fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Unresponsive>())
    }
}

impl From<Unresponsive> for io::Error {
    fn from(cause: Unresponsive) -> io::Error {
        io::Error::other(cause)
    }
}
