//! The mesh's use of QUIC: ALPN names, close codes, transport settings and error mapping.

pub(crate) mod backlog;
pub(crate) mod bytes;
mod inbox;
pub(crate) mod stream_limit;
pub(crate) mod transport;

use atoll_api::ids::NodeId;
use quinn::{ConnectionError, VarInt};

use crate::link::{LinkError, RefusalKind};
use crate::stream::StreamClass;

pub(crate) const ALPN_RAFT: &[u8] = b"atoll-raft/1";
pub(crate) const ALPN_BULK: &[u8] = b"atoll-bulk/1";
pub(crate) const ALPN_TRANSFER: &[u8] = b"atoll-transfer/1";
pub(crate) const ALPN_JOIN: &[u8] = b"atoll-join/1";

pub(crate) fn alpn(class: StreamClass) -> &'static [u8] {
    match class {
        StreamClass::Raft => ALPN_RAFT,
        StreamClass::Bulk => ALPN_BULK,
        StreamClass::Transfer(_) => ALPN_TRANSFER,
    }
}

/// The reason for closing a connection. These numbers are part of the wire format and must never be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseCode {
    /// A normal close.
    Done = 0,
    /// The node at the other end is not, or no longer, a member.
    NotAMember = 1,
    /// This node is shutting down.
    Stopping = 2,
    /// The peer violated the protocol or presented no certificate.
    ProtocolError = 3,
    /// The peer has opened newer connections than this one.
    Superseded = 4,
    /// Too many concurrent connections of this kind. The peer should retry.
    Busy = 5,
    Unused = 6,
    /// The dialing node was removed from the cluster.
    Removed = 7,
}

impl From<CloseCode> for VarInt {
    fn from(code: CloseCode) -> VarInt {
        VarInt::from_u32(code as u32)
    }
}

/// The reset code for a stream that was dropped or whose header was not understood.
pub(crate) const STREAM_DROPPED: VarInt = VarInt::from_u32(1);

/// Maps the failure of a connection to `peer` to a [`LinkError`].
pub(crate) fn link_error(peer: NodeId, error: &ConnectionError) -> LinkError {
    let refused = |cause: String| LinkError::Refused { peer, kind: RefusalKind::Other, cause };
    let unreachable = |cause: String| LinkError::Unreachable { peer, cause };
    match error {
        ConnectionError::ApplicationClosed(close) => {
            let reason = reason_text(&close.reason);
            if close.error_code == VarInt::from(CloseCode::NotAMember) {
                LinkError::Refused { peer, kind: RefusalKind::NotAMember, cause: reason }
            } else if close.error_code == VarInt::from(CloseCode::Removed) {
                LinkError::Refused { peer, kind: RefusalKind::Removed, cause: reason }
            } else if close.error_code == VarInt::from(CloseCode::ProtocolError) {
                refused(reason)
            } else {
                unreachable(reason)
            }
        }
        ConnectionError::TransportError(e) if is_tls_alert(e.code) => refused(e.reason.clone()),
        ConnectionError::ConnectionClosed(close) if is_tls_alert(close.error_code) => {
            refused(format!("it refused our certificate: {}", reason_text(&close.reason)))
        }
        ConnectionError::TimedOut => unreachable("no response".into()),
        ConnectionError::Reset => unreachable("it has restarted".into()),
        other => unreachable(other.to_string()),
    }
}

pub(crate) fn is_tls_alert(code: quinn::TransportErrorCode) -> bool {
    (0x100..0x200).contains(&u64::from(code))
}

/// Sanitizes a peer-controlled close reason for logging.
pub(crate) fn reason_text(reason: &[u8]) -> String {
    const CHARS_MAX: usize = 300;
    let text = String::from_utf8_lossy(reason);
    text.chars().filter(|c| !c.is_control()).take(CHARS_MAX).collect()
}
