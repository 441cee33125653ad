//! Updates the user and environment, or the secret, of a running sandbox's daemon. Each update is one request
//! on a connection that starts with the owner preamble.

use atoll_api::access::DAEMON_PORT;
use atoll_api::daemon::{IDENTITY_PATH, Identity, NewSecret, SECRET_PATH, owner_preamble};
use atoll_runtime::{Incarnation, Runtime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::handle::RunnerDialError;
use crate::mount::Secret;

/// A response holds only a status and a short message.
const ANSWER_BYTES_MAX: u64 = 8 * 1024;

/// The daemon's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Told {
    Taken,
    /// The image has no such user.
    Refused(String),
}

/// Sends the user and environment. The caller sets the timeout.
pub(crate) async fn tell_identity(
    runtime: &dyn Runtime,
    incarnation: Incarnation,
    secret: &Secret,
    identity: &Identity,
) -> Result<Told, RunnerDialError> {
    let body = serde_json::to_vec(identity).expect("strings and maps of strings are always JSON");
    tell(runtime, incarnation, secret, IDENTITY_PATH, body).await
}

/// Replaces the daemon's secret. Fails with [`RunnerDialError::PortClosed`] if its current secret is not
/// `old`. The caller sets the timeout.
pub(crate) async fn tell_secret(
    runtime: &dyn Runtime,
    incarnation: Incarnation,
    old: &Secret,
    new: &Secret,
) -> Result<Told, RunnerDialError> {
    let new = NewSecret { secret: new.reveal().to_owned() };
    let body = serde_json::to_vec(&new).expect("a string is always JSON");
    tell(runtime, incarnation, old, SECRET_PATH, body).await
}

async fn tell(
    runtime: &dyn Runtime,
    incarnation: Incarnation,
    secret: &Secret,
    path: &str,
    body: Vec<u8>,
) -> Result<Told, RunnerDialError> {
    let mut request = format!(
        "{}POST {path} HTTP/1.1\r\nHost: daemon\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        owner_preamble(secret.reveal()),
        body.len()
    )
    .into_bytes();
    request.extend(body);

    let mut stream = runtime.dial(incarnation, DAEMON_PORT).await?;
    let _ = stream.set_nodelay(true);
    let mut answer = Vec::new();
    let asked = async {
        stream.write_all(&request).await?;
        (&mut stream).take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await
    };
    asked.await.map_err(|_| RunnerDialError::PortClosed)?;
    understood(&answer).ok_or(RunnerDialError::PortClosed)
}

/// Parses a success or a rejection. Returns `None` for any other response.
fn understood(answer: &[u8]) -> Option<Told> {
    let answer = std::str::from_utf8(answer).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    match head.strip_prefix("HTTP/1.1 ")?.get(..3)? {
        "200" => Some(Told::Taken),
        "422" => Some(Told::Refused(body.to_owned())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_yes_a_refusal_and_anything_else_are_told_apart() {
        let said = |answer: &str| understood(answer.as_bytes());

        assert_eq!(said("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"), Some(Told::Taken));
        let refused = "HTTP/1.1 422 Unprocessable Entity\r\nContent-Length: 4\r\n\r\nnobo";
        assert_eq!(said(refused), Some(Told::Refused("nobo".into())));
        for other in ["", "HTTP/1.1 200 OK\r\n", "HTTP/1.1 500 Oh\r\n\r\n", "HTTP/1.1 2", "SSH-2.0\r\n\r\n"] {
            assert_eq!(said(other), None, "{other}");
        }
        assert_eq!(understood(b"HTTP/1.1 200 OK\r\n\r\n\xff"), None);
    }
}
