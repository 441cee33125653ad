//! Per-connection state that the Pingora callbacks can reach from a request.

use std::sync::Arc;

use pingora::http::ResponseHeader;
use pingora::protocols::http::ServerSession;
use pingora::protocols::raw_connect::ProxyDigest;

use crate::listener::head_timer::HeadTimer;
use crate::pingora_path::h2_unsent::UnsentResponses;

pub struct ConnectionState {
    pub timer: Arc<HeadTimer>,
    pub unsent: Arc<UnsentResponses>,
}

impl ConnectionState {
    /// A `ProxyDigest` is the only data of ours that Pingora passes from a connection to its requests, also with TLS
    /// and HTTP/2. Pingora itself uses it for proxies on the way to an upstream, of which we have none.
    pub fn into_digest(self) -> ProxyDigest {
        let unused = ResponseHeader::build(http::StatusCode::OK, Some(0)).expect("200 is a status");
        ProxyDigest::new(Box::new(unused), Some(Box::new(self)))
    }

    pub fn of(downstream: &ServerSession) -> Option<&ConnectionState> {
        downstream.digest()?.proxy_digest.as_deref()?.user_data.as_ref()?.downcast_ref()
    }
}
