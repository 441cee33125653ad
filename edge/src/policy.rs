//! Routing, authorization and header rewriting. The fast path and the Pingora path both call this code, so
//! they treat a request alike.

pub mod admission;
pub mod api_headers;
pub mod authentication;
pub mod client_info;
pub mod cookie;
pub mod cors;
pub mod credentials;
pub mod destination;
pub mod e2b;
pub mod fair_share;
pub mod file_link;
pub mod headers;
pub mod initiator;
pub mod keys;
pub mod login;
pub mod push_credential;
pub mod redirect;
pub mod resolve;
pub mod revocation;
pub mod route;
pub mod warning;
