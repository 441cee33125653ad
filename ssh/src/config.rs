//! The SSH gateway's settings, and the russh configuration derived from them.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::Duration;

use russh::keys::{Algorithm, PrivateKey};
use russh::{Limits, MethodSet, Preferred, SshId, cipher, compression, kex, mac};

use crate::window::{INITIAL_FORWARD_WINDOW_BYTES, WINDOW_BYTES};

#[derive(Clone)]
pub struct SshConfig {
    /// The listen address. Port 0 picks a free port; see [`crate::SshHandle::local_addr`].
    pub listen: SocketAddr,
    /// Seed of the ed25519 host key. The same on every node, so that clients never see the host change.
    pub host_key_seed: [u8; 32],
    pub limits: SshLimits,
}

impl SshConfig {
    pub fn new(listen: SocketAddr, host_key_seed: [u8; 32]) -> SshConfig {
        SshConfig { listen, host_key_seed, limits: SshLimits::default() }
    }
}

#[derive(Debug, Clone)]
pub struct SshLimits {
    /// Maximum open connections in total. Further connections are rejected.
    pub connections_max: usize,
    /// Maximum open connections per client address.
    pub connections_per_address_max: usize,
    /// Maximum shells, commands and file transfers per connection. Each may buffer one window (2 MiB) of input.
    pub sessions_per_connection_max: usize,
    /// Maximum forwarded connections per connection, in both directions. The default is half of a sandbox's
    /// connection limit, so that a client that reaches it can still open a terminal.
    pub tunnels_per_connection_max: usize,
    /// Maximum remote port and socket forwards per connection.
    pub forwards_per_connection_max: usize,
    /// Maximum buffered input per connection. A client that exceeds it is disconnected. The windows of
    /// forwarded connections take at most two thirds of the default.
    pub input_bytes_per_connection_max: usize,
    /// Maximum buffered input across all connections. The client that exceeds it is disconnected.
    pub input_bytes_max: usize,
    /// The time limit from accept to successful authentication.
    pub login_deadline_ms: u64,
    /// The constant delay before an invalid token is rejected. Each connection may try one token.
    pub refusal_delay_ms: u64,
    /// How often to probe an idle client. The connection closes after three missed probes.
    pub keepalive_interval_ms: u64,
    /// How long a write may block on a client that is not reading.
    pub write_stall_deadline_ms: u64,
}

impl Default for SshLimits {
    fn default() -> SshLimits {
        SshLimits {
            connections_max: 4_096,
            connections_per_address_max: 256,
            sessions_per_connection_max: 64,
            tunnels_per_connection_max: 512,
            forwards_per_connection_max: 16,
            input_bytes_per_connection_max: 96 * 1024 * 1024,
            input_bytes_max: 1024 * 1024 * 1024,
            login_deadline_ms: 30_000,
            refusal_delay_ms: 250,
            keepalive_interval_ms: 30_000,
            write_stall_deadline_ms: 120_000,
        }
    }
}

const MAX_MISSED_KEEPALIVES: usize = 3;
/// Limits bad signatures and the keys that a client tries before its certificate. An invalid token closes the
/// connection immediately.
const AUTH_ATTEMPTS_MAX: usize = 8;
const SERVER_ID: &str = concat!("SSH-2.0-Atoll_", env!("CARGO_PKG_VERSION"));

const KEX: &[kex::Name] = &[
    kex::MLKEM768X25519_SHA256,
    kex::CURVE25519,
    kex::CURVE25519_PRE_RFC_8731,
    kex::DH_G16_SHA512,
    kex::DH_G18_SHA512,
    kex::EXTENSION_SUPPORT_AS_SERVER,
    kex::EXTENSION_OPENSSH_STRICT_KEX_AS_SERVER,
];
const CIPHERS: &[cipher::Name] =
    &[cipher::AES_256_GCM, cipher::AES_128_GCM, cipher::CHACHA20_POLY1305, cipher::AES_256_CTR];
const MACS: &[mac::Name] = &[mac::HMAC_SHA256_ETM, mac::HMAC_SHA512_ETM];

pub(crate) fn russh_config(limits: &SshLimits, host_key: PrivateKey) -> russh::server::Config {
    russh::server::Config {
        server_id: SshId::Standard(Cow::Borrowed(SERVER_ID)),
        methods: MethodSet::server_supported(),
        // The session applies its own constant delay to invalid tokens. OpenSSH's initial `none` probe must
        // not be delayed.
        auth_rejection_time: Duration::ZERO,
        auth_rejection_time_initial: Some(Duration::ZERO),
        max_auth_attempts: AUTH_ATTEMPTS_MAX,
        keys: vec![host_key],
        limits: Limits::default(),
        window_size: WINDOW_BYTES,
        forwarding_window_size: Some(INITIAL_FORWARD_WINDOW_BYTES),
        grant_window_by_application: true,
        preferred: Preferred {
            kex: Cow::Borrowed(KEX),
            key: Cow::Borrowed(&[Algorithm::Ed25519]),
            cipher: Cow::Borrowed(CIPHERS),
            mac: Cow::Borrowed(MACS),
            // Never decompress untrusted input.
            compression: Cow::Borrowed(&[compression::NONE]),
            ..Preferred::DEFAULT
        },
        inactivity_timeout: None,
        keepalive_interval: Some(Duration::from_millis(limits.keepalive_interval_ms)),
        keepalive_max: MAX_MISSED_KEEPALIVES,
        nodelay: true,
        ..Default::default()
    }
}
