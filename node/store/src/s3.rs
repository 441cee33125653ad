//! The S3 endpoint for build contexts that SDKs upload before an image is built from them, one tar each, at
//! `/<bucket>/<organization id>/<hash>/context.tar`. It is not a general object store; errors name what is unsupported.
//!
//!   edge ── Unix socket ──▶ handlers ─▶ signature (who? credentials) ─▶ operation (what?) ─▶ payload ─▶ contexts ─▶ store
//!                             └──────────────── errors: status and XML ◀──────────────────────┘
//!
//! No node stores credentials, uploads or parts as state. Credentials, upload ids and the tags of parts carry a proof
//! made with the cluster's secret, so that each request may reach another node. Parts are blobs, which the node that
//! completes the upload fetches from the others.
//!
//! # What a client must trust
//! The Python SDK accepts only object storage with TLS, so `storageUrl` is HTTPS if the node listens for it. With a
//! certificate of a public authority nothing more is needed. With the cluster's own (`ca.pem` in the data folder):
//! - Python: `ca.pem` must be among the system's authorities (`/usr/local/share/ca-certificates/atoll.crt` and
//!   `update-ca-certificates`, or what the distribution has for it). The SDK empties the environment while it opens its
//!   S3 client, so `SSL_CERT_FILE` has no effect on uploads.
//! - TypeScript: `NODE_EXTRA_CA_CERTS=ca.pem`.
//! - Go, and with it the CLI: the system's authorities or `SSL_CERT_FILE`.
//!
//! `storageUrl` never has a path, which minio's Go client refuses. A proxy in front must pass `Host` on unchanged: the
//! client has signed it.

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
pub use handlers::{ObjectStorage, router};

/// The only bucket. Path-style requests only: `https://node/<bucket>/…`.
pub const BUCKET: &str = "atoll-contexts";
/// Part of every signature. Clients without a configured region sign for this one.
pub const REGION: &str = "us-east-1";
