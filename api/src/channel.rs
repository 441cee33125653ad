//! The framed protocol that the SSH gateway and the image builder use to run programs in a sandbox.
//!
//! On a [`crate::access::Target::Daemon`] connection, the client sends `GET /atoll/channel HTTP/1.1` with
//! `Upgrade: atoll-channel` and `Connection: Upgrade`. After the `101` response, both sides send frames: a
//! [`FrameKind`] byte, a four-byte big-endian length (at most [`FrameKind::max_payload_len`]), and the
//! payload.
//!
//! The client's first frame is `Open`, with a JSON [`ChannelOpen`]. The daemon replies with `Opened` or
//! `Refused` (a UTF-8 reason). Data then flows until the daemon sends `Exit` (a JSON [`ChannelExit`]) and
//! closes the connection. Backpressure comes from the transport, so neither side may buffer without limit.
//!
//! A [`ChannelProgram::Listen`] channel carries no data. Its `Opened` frame contains a JSON [`Listening`],
//! and each connection from inside the sandbox is announced by an `Incoming` frame with an
//! [`IncomingConnection`]. The client accepts the connection on a separate channel with
//! [`ChannelProgram::Take`]. Each connection therefore has its own backpressure, which avoids head-of-line
//! blocking.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub const CHANNEL_PATH: &str = "/atoll/channel";
pub const CHANNEL_UPGRADE: &str = "atoll-channel";
pub const FRAME_BYTES_MAX: usize = 64 * 1024;
/// The payload limit for `Open` frames, which carry a command and an environment as large as the kernel
/// accepts.
pub const OPEN_BYTES_MAX: usize = 1024 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// Client to daemon: a JSON [`ChannelOpen`].
    Open = 1,
    /// Daemon to client: empty, or a JSON [`Listening`] for a listener.
    Opened = 2,
    /// Daemon to client: a UTF-8 reason.
    Refused = 3,
    /// Client to daemon: raw bytes.
    Stdin = 4,
    /// Client to daemon: empty. Marks the end of input.
    StdinEof = 5,
    /// Daemon to client: raw bytes.
    Stdout = 6,
    /// Daemon to client: raw bytes.
    Stderr = 7,
    /// Client to daemon: a JSON [`PtySize`].
    Resize = 8,
    /// Client to daemon: a UTF-8 signal name without `SIG` (RFC 4254, section 6.10).
    Signal = 9,
    /// Daemon to client: a JSON [`ChannelExit`].
    Exit = 10,
    /// Daemon to client: a JSON [`IncomingConnection`].
    Incoming = 11,
    /// Daemon to client: empty. The peer has half-closed the connection and may still read.
    StdoutEof = 12,
}

impl FrameKind {
    pub fn from_byte(byte: u8) -> Option<FrameKind> {
        use FrameKind::*;
        const ALL: [FrameKind; 12] = [
            Open, Opened, Refused, Stdin, StdinEof, Stdout, Stderr, Resize, Signal, Exit, Incoming, StdoutEof,
        ];
        ALL.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// Returns the maximum payload size in bytes.
    pub fn max_payload_len(self) -> usize {
        match self {
            FrameKind::Open => OPEN_BYTES_MAX,
            _ => FRAME_BYTES_MAX,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChannelOpen {
    pub program: ChannelProgram,
    /// Variables requested by the client, such as `LANG` and `LC_*`, in addition to the sandbox's own
    /// environment.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Present when the client asked for a terminal.
    #[serde(default)]
    pub pty: Option<PtyRequest>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ChannelProgram {
    /// The user's login shell.
    Shell,
    /// Runs `$SHELL -c command`, like sshd.
    Exec { command: String },
    /// Runs a program like a container engine does: with no shell, stdin or terminal, and with exactly the
    /// given environment. Stdout and stderr are interleaved in `Stdout` frames, in write order.
    Run(RunProgram),
    /// An SFTP version 3 server that acts as the sandbox's user.
    Sftp,
    /// A TCP connection made from inside the sandbox; bytes flow as Stdin and Stdout.
    Connect { host: String, port: u16 },
    /// Like `Connect`, but to a Unix socket and with the permissions of the sandbox's user.
    ConnectUnix { path: String },
    /// Listens inside the sandbox and forwards connections to the client until the channel closes.
    Listen(ListenAt),
    /// Accepts an [`IncomingConnection`]. Data flows in `Stdin` and `Stdout` frames.
    Take { ticket: String },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ListenAt {
    /// `host` is an IP address, `localhost`, or empty for all addresses. Port 0 selects a free port.
    Tcp { host: String, port: u16 },
    /// A Unix socket, created as the sandbox's user.
    Unix { path: String },
    /// A new socket that only the sandbox's user can connect to, for the client's SSH agent.
    Agent,
}

/// The address that a listener is bound to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Listening {
    Port(u16),
    Path(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct IncomingConnection {
    /// A short-lived ticket for [`ChannelProgram::Take`].
    pub ticket: String,
    /// The peer address. Absent for a Unix socket.
    #[serde(default)]
    pub from: Option<std::net::SocketAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RunProgram {
    /// The program and its arguments. The program is looked up in the `PATH` from `env`.
    pub argv: Vec<String>,
    /// `HOME` is added if missing.
    pub env: BTreeMap<String, String>,
    /// The user, in the format of a Dockerfile `USER` instruction.
    pub user: String,
    /// An absolute path. Created if missing.
    pub work_dir: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PtyRequest {
    pub term: String,
    pub size: PtySize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PtySize {
    pub cols: u16,
    pub rows: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ChannelExit {
    Code(i32),
    /// Name without `SIG`.
    Signal(String),
}
