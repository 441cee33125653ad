//! Updates the user and environment, or the secret, of a running sandbox's daemon. Each update is one request
//! on a connection that starts with the owner preamble.

use std::time::Duration;

use atoll_api::daemon::{IDENTITY_PATH, Identity, NewSecret, SECRET_PATH};
use atoll_daemon_client::{DaemonError, Limits, Request};
use atoll_runtime::{Incarnation, Runtime};

use crate::dialing::dial_as_owner;
use crate::handle::RunnerDialError;
use crate::mount::Secret;

/// The limits of the reconciler's requests, whose responses hold only a status and a short message.
pub(crate) const LIMITS: Limits = Limits { timeout: Duration::from_secs(10), body_bytes_max: 8 * 1024 };

/// The daemon's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DaemonResponse {
    Accepted,
    /// The image has no such user.
    Rejected(String),
}

/// Sends the user and environment. The caller sets the timeout for dialling.
pub(crate) async fn send_identity(
    runtime: &dyn Runtime,
    incarnation: Incarnation,
    secret: &Secret,
    identity: &Identity,
) -> Result<DaemonResponse, RunnerDialError> {
    let body = serde_json::to_vec(identity).expect("strings and maps of strings always serialize");
    post(runtime, incarnation, secret, IDENTITY_PATH, body).await
}

/// Replaces the daemon's secret. Fails with [`RunnerDialError::PortClosed`] if its current secret is not
/// `old`. The caller sets the timeout for dialling.
pub(crate) async fn rotate_secret(
    runtime: &dyn Runtime,
    incarnation: Incarnation,
    old: &Secret,
    new: &Secret,
) -> Result<DaemonResponse, RunnerDialError> {
    let new = NewSecret { secret: new.reveal().to_owned() };
    let body = serde_json::to_vec(&new).expect("a string always serializes");
    post(runtime, incarnation, old, SECRET_PATH, body).await
}

async fn post(
    runtime: &dyn Runtime,
    incarnation: Incarnation,
    secret: &Secret,
    path: &str,
    body: Vec<u8>,
) -> Result<DaemonResponse, RunnerDialError> {
    let stream = dial_as_owner(runtime, incarnation, secret).await?;
    let response = Request::post(path, body, LIMITS).send(Box::new(stream)).await?;
    match response.status {
        200 => Ok(DaemonResponse::Accepted),
        422 => Ok(DaemonResponse::Rejected(response.body)),
        status => Err(DaemonError::Status(status).into()),
    }
}
