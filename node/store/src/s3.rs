//! The S3 endpoint to which SDKs upload build contexts. Each context is one tar archive at
//! `/<bucket>/<organization id>/<hash>/context.tar`. This is not a general object store; errors name any
//! unsupported feature.
//!
//! Requests arrive from the edge over a Unix socket. `signature` and `credentials` authenticate them,
//! `operation` parses them, `payload` decodes the body and `contexts` stores it. `errors` maps failures to
//! XML responses.
//!
//! The endpoint keeps no session state. Credentials, upload IDs and part ETags carry an HMAC derived from the
//! cluster secret, so each request can go to a different node. Parts are ordinary blobs, which the node that
//! completes the upload fetches from its peers.
//!
//! # Client TLS setup
//!
//! The Python SDK requires TLS for object storage, so `storageUrl` uses HTTPS if the node serves it. A
//! publicly trusted certificate needs no setup. With the cluster CA (`ca.pem` in the data directory):
//!
//! - Python: add `ca.pem` to the system trust store (`/usr/local/share/ca-certificates/atoll.crt` and
//!   `update-ca-certificates`, or the distribution's equivalent). The SDK clears the environment while it
//!   creates its S3 client, so `SSL_CERT_FILE` has no effect on uploads.
//! - TypeScript: set `NODE_EXTRA_CA_CERTS=ca.pem`.
//! - Go, including the CLI: use the system trust store or `SSL_CERT_FILE`.
//!
//! `storageUrl` never has a path, because the MinIO Go client rejects one. A reverse proxy must preserve the
//! `Host` header, which the client signs.

mod checksum;
mod contexts;
mod credentials;
mod errors;
mod handlers;
mod operation;
mod payload;
mod signature;
#[cfg(test)]
mod tests;
mod uploads;
mod xml;

pub use contexts::ContextHash;
pub use contexts::Contexts;
pub use credentials::{Issued, Issuer};
pub use handlers::{CredentialLimits, MayUpload, ObjectStorage, router};

/// The only bucket. Path-style requests only: `https://node/<bucket>/…`.
pub const BUCKET: &str = "atoll-contexts";
/// Part of every signature. Clients without a configured region sign for this one.
pub const REGION: &str = "us-east-1";
