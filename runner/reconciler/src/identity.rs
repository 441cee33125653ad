//! Updates the user and environment, or the secret, of a running sandbox's daemon. Each update is one request
//! on a connection that starts with the owner preamble.

use atoll_api::access::DAEMON_PORT;
use atoll_api::daemon::{IDENTITY_PATH, Identity, NewSecret, SECRET_PATH, owner_preamble};
use atoll_runtime::{Incarnation, Runtime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::handle::RunnerDialError;
use crate::mount::Secret;

/// A response holds only a status and a short message.
const MAX_RESPONSE_BYTES: u64 = 8 * 1024;

/// The daemon's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DaemonResponse {
    Accepted,
    /// The image has no such user.
    Rejected(String),
}

/// Sends the user and environment. The caller sets the timeout.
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
/// `old`. The caller sets the timeout.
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
    let mut request = format!(
        "{}POST {path} HTTP/1.1\r\nHost: daemon\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        owner_preamble(secret.reveal()),
        body.len()
    )
    .into_bytes();
    request.extend(body);

    let mut stream = runtime.dial(incarnation, DAEMON_PORT).await?;
    let _ = stream.set_nodelay(true);
    let mut response = Vec::new();
    let exchange = async {
        stream.write_all(&request).await?;
        (&mut stream).take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await
    };
    exchange.await.map_err(|_| RunnerDialError::PortClosed)?;
    parse_response(&response).ok_or(RunnerDialError::PortClosed)
}

/// Parses a success or a rejection. Returns `None` for any other response.
fn parse_response(response: &[u8]) -> Option<DaemonResponse> {
    let response = std::str::from_utf8(response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    match head.strip_prefix("HTTP/1.1 ")?.get(..3)? {
        "200" => Some(DaemonResponse::Accepted),
        "422" => Some(DaemonResponse::Rejected(body.to_owned())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_accepted_rejected_and_invalid_responses() {
        let parse = |response: &str| parse_response(response.as_bytes());

        assert_eq!(parse("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"), Some(DaemonResponse::Accepted));
        let rejected = "HTTP/1.1 422 Unprocessable Entity\r\nContent-Length: 4\r\n\r\nnobo";
        assert_eq!(parse(rejected), Some(DaemonResponse::Rejected("nobo".into())));
        for other in ["", "HTTP/1.1 200 OK\r\n", "HTTP/1.1 500 Oh\r\n\r\n", "HTTP/1.1 2", "SSH-2.0\r\n\r\n"] {
            assert_eq!(parse(other), None, "{other}");
        }
        assert_eq!(parse_response(b"HTTP/1.1 200 OK\r\n\r\n\xff"), None);
    }
}
