//! What a node and the daemon in its sandbox say to each other before HTTP begins. No cluster word appears here.
//!
//! The runner mounts a folder read-only at [`MOUNT_DIR`]: the daemon's binary, its [`DaemonConfig`], and a Unix
//! socket on which the daemon says [`Hello`] (one JSON line) once its port answers. After that the node dials
//! [`crate::access::DAEMON_PORT`] on the sandbox's loopback and opens every connection with [`preamble`]; the daemon
//! closes any connection that begins otherwise. So the port answers its own node only, and nobody polls.
//!
//! A connection that begins with [`owner_preamble`] carries what the node itself asks for, and no request of anybody else:
//! [`Identity`] by `POST` to [`IDENTITY_PATH`], and [`NewSecret`] to [`SECRET_PATH`].

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

pub const MOUNT_DIR: &str = "/.atoll";
pub const BINARY_PATH: &str = "/.atoll/atoll-daemon";
pub const CONFIG_PATH: &str = "/.atoll/run/config.json";
pub const HELLO_SOCKET_PATH: &str = "/.atoll/run/hello.sock";

/// Written by the runner (mode 0600, owner root) before the sandbox starts.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DaemonConfig {
    pub sandbox_id: String,
    /// 64 hex digits, new for every start.
    pub secret: String,
    /// The account that user commands and file operations run as.
    pub user: String,
    /// Environment of every user process, beside the image's own.
    pub env: BTreeMap<String, String>,
    /// The image's command, run as the session `entrypoint`; empty means none.
    #[serde(default)]
    pub entrypoint: Vec<String>,
    /// Working directory; absent means the user's home.
    #[serde(default)]
    pub work_dir: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust: Option<Trust>,
    /// The daemon starts the image's Docker. The sandbox has a network stack of its own then: see [`relay`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub docker: bool,
}

/// The way to the loopback of a sandbox whose network stack is not the host's. The runner connects to the daemon's port at [`relay::SANDBOX`] and
/// names a port in two bytes, big endian. The daemon connects to that, answers [`relay::CONNECTED`] and copies both ways, or closes.
pub mod relay {
    use super::Ipv4Addr;

    /// The ends of a cable that leads nowhere else.
    pub const RUNNER: Ipv4Addr = Ipv4Addr::new(169, 254, 7, 1);
    pub const SANDBOX: Ipv4Addr = Ipv4Addr::new(169, 254, 7, 2);
    pub const CONNECTED: u8 = b'+';
}

/// Whom the sandbox's programs have to trust, so that its node can put secrets into what they send.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Trust {
    pub authority_pem: String,
    /// All that the node itself trusts, for an image that has no list of its own.
    pub roots_pem: String,
}

/// The daemon serves. One line of JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hello {
    pub sandbox_id: String,
    pub secret: String,
    pub version: String,
}

/// The first line on every connection from the node. Exactly [`PREAMBLE_BYTES`] long.
pub fn preamble(secret: &str) -> String {
    format!("ATOLL/1 {secret}\n")
}

/// Whom the sandbox is for, when that turns out after it has started. Holds for what starts from then on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Identity {
    /// As [`DaemonConfig`] has them.
    pub user: String,
    pub env: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust: Option<Trust>,
}

/// Answers 200 once it holds, also when it held before; 422 with a reason in plain text when the image has no such user.
pub const IDENTITY_PATH: &str = "/identity";

/// For a daemon that goes on in another sandbox than the one that it was started in. Connections have to begin with this one from then on.
#[derive(Clone, Serialize, Deserialize)]
pub struct NewSecret {
    /// As [`DaemonConfig`] has it.
    pub secret: String,
}

/// Answers 200 once it holds. Daemons of earlier releases answer 404.
pub const SECRET_PATH: &str = "/secret";

/// As long as [`preamble`].
pub fn owner_preamble(secret: &str) -> String {
    format!("OWNER/1 {secret}\n")
}

/// `ATOLL/1 `, 64 hex digits, newline.
pub const PREAMBLE_BYTES: usize = 8 + 64 + 1;
