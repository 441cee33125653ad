//! The response that a sandbox's owner sends before tunnel data flows.

use atoll_api::sandbox::Placement;
use serde::{Deserialize, Serialize};

use crate::dial::DialError;

/// The maximum encoded size of a [`TunnelResponse`].
pub const TUNNEL_RESPONSE_BYTES_MAX: usize = 16 * 1024;

/// The receiver's only message on a `Tunnel` stream. Raw bytes follow `Connected`; the other variants end the
/// stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TunnelResponse {
    Connected,
    Refused(DialFault),
    /// The receiver does not own this generation. Includes the current placement if known. The caller should
    /// look the sandbox up again and retry once.
    Moved {
        current: Option<Placement>,
    },
}

/// The wire form of [`DialError`]. For compatibility between versions, variants may only be added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DialFault {
    NotFound,
    NotRunning {
        state: String,
    },
    PortClosed {
        port: u16,
    },
    Unreachable {
        cause: String,
        /// Marks [`DialError::Unresponsive`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_unresponsive: bool,
    },
    Overloaded,
    TimedOut,
    Internal {
        cause: String,
    },
}

impl From<DialError> for DialFault {
    fn from(error: DialError) -> DialFault {
        match error {
            DialError::NotFound => DialFault::NotFound,
            DialError::NotRunning { state } => DialFault::NotRunning { state },
            DialError::Starting => DialFault::NotRunning { state: "starting".to_owned() },
            DialError::PortClosed { port } => DialFault::PortClosed { port },
            DialError::Unreachable(cause) => DialFault::Unreachable { cause, is_unresponsive: false },
            DialError::NodeLost => {
                DialFault::Unreachable { cause: "it is down".to_owned(), is_unresponsive: false }
            }
            DialError::Unresponsive => {
                DialFault::Unreachable { cause: DialError::Unresponsive.to_string(), is_unresponsive: true }
            }
            DialError::Overloaded => DialFault::Overloaded,
            DialError::TimedOut => DialFault::TimedOut,
            DialError::Internal(cause) => DialFault::Internal { cause },
        }
    }
}

impl From<DialFault> for DialError {
    fn from(fault: DialFault) -> DialError {
        match fault {
            DialFault::NotFound => DialError::NotFound,
            DialFault::NotRunning { state } => DialError::NotRunning { state },
            DialFault::PortClosed { port } => DialError::PortClosed { port },
            DialFault::Unreachable { is_unresponsive: true, .. } => DialError::Unresponsive,
            DialFault::Unreachable { cause, .. } => DialError::Unreachable(cause),
            DialFault::Overloaded => DialError::Overloaded,
            DialFault::TimedOut => DialError::TimedOut,
            DialFault::Internal { cause } => DialError::Internal(cause),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_api::ids::{Generation, NodeId};
    use atoll_api::wire;

    #[test]
    fn responses_and_errors_round_trip() {
        for error in [
            DialError::NotFound,
            DialError::NotRunning { state: "stopped".into() },
            DialError::PortClosed { port: 80 },
            DialError::Unreachable("x".into()),
            DialError::Unresponsive,
            DialError::Overloaded,
            DialError::TimedOut,
            DialError::Internal("y".into()),
        ] {
            let sent = TunnelResponse::Refused(error.clone().into());
            let got: TunnelResponse = wire::decode(&wire::encode(&sent).unwrap()).unwrap();
            let TunnelResponse::Refused(fault) = got else { panic!("{got:?}") };
            assert_eq!(DialError::from(fault), error);
        }
        let placement = Placement { node_id: NodeId(1), generation: Generation(2) };
        for sent in [TunnelResponse::Connected, TunnelResponse::Moved { current: Some(placement) }] {
            assert_eq!(wire::decode::<TunnelResponse>(&wire::encode(&sent).unwrap()).unwrap(), sent);
        }
    }
}
