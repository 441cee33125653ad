//! The Docker Engine connection. Negotiates the API version, renegotiates after an engine restart or upgrade,
//! and classifies errors.

use std::path::PathBuf;

use bollard::errors::Error;
use bollard::{API_DEFAULT_VERSION, Docker};
use parking_lot::Mutex;

use crate::runtime::RuntimeError;

/// Must exceed the duration of a stop, including its grace period.
const REQUEST_TIMEOUT_S: u64 = 60;

pub(crate) struct Engine {
    socket: PathBuf,
    /// `None` until the next request, which negotiates a version first.
    client: Mutex<Option<Docker>>,
}

/// An error from the engine, or from connecting to it.
#[derive(Debug)]
pub(crate) enum RequestError {
    NotFound(String),
    Conflict(String),
    BadRequest(String),
    Refused(String),
    Unreachable(RuntimeError),
}

impl Engine {
    pub(crate) fn new(socket: PathBuf) -> Engine {
        Engine { socket, client: Mutex::default() }
    }

    pub(crate) async fn client(&self) -> Result<Docker, RuntimeError> {
        if let Some(docker) = self.client.lock().clone() {
            return Ok(docker);
        }
        let connected =
            Docker::connect_with_unix(&self.socket.to_string_lossy(), REQUEST_TIMEOUT_S, API_DEFAULT_VERSION);
        let negotiated = match connected {
            Ok(docker) => docker.negotiate_version().await,
            Err(error) => Err(error),
        };
        let docker = negotiated.map_err(|error| self.unreachable(&error))?;
        *self.client.lock() = Some(docker.clone());
        Ok(docker)
    }

    /// Sends a request. If the cached connection is broken, retries once on a new one. All our requests are
    /// idempotent.
    pub(crate) async fn request<T, F>(&self, send: impl Fn(Docker) -> F + Sync) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, Error>> + Send,
    {
        let was_connected = self.client.lock().is_some();
        match self.request_once(&send).await {
            // Do not retry timeouts: the engine is reachable but slow, and the caller's time budget is spent.
            Err(RequestError::Unreachable(RuntimeError::Host(_))) if was_connected => {
                self.request_once(&send).await
            }
            response => response,
        }
    }

    async fn request_once<T, F>(&self, send: &(impl Fn(Docker) -> F + Sync)) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, Error>> + Send,
    {
        let docker = self.client().await.map_err(RequestError::Unreachable)?;
        send(docker).await.map_err(|error| match error {
            Error::DockerResponseServerError { message, .. } if message.contains("client version") => {
                // The engine was replaced by another version.
                self.client.lock().take();
                RequestError::Unreachable(RuntimeError::Host(message))
            }
            Error::DockerResponseServerError { status_code, message } => match status_code {
                404 => RequestError::NotFound(message),
                409 => RequestError::Conflict(message),
                400 => RequestError::BadRequest(message),
                _ => RequestError::Refused(message),
            },
            Error::RequestTimeoutError => {
                RequestError::Unreachable(RuntimeError::TimedOut("the Docker engine does not respond".into()))
            }
            error => {
                self.client.lock().take();
                RequestError::Unreachable(self.unreachable(&error))
            }
        })
    }

    fn unreachable(&self, error: &Error) -> RuntimeError {
        let mut causes = error.to_string();
        let mut source = std::error::Error::source(error);
        while let Some(cause) = source {
            causes = format!("{causes}: {cause}");
            source = cause.source();
        }
        RuntimeError::Host(format!(
            "cannot reach the Docker engine at {}: {causes}; install it (package docker.io), start it \
             (`systemctl start docker`) and run the node as root",
            self.socket.display()
        ))
    }
}

impl RequestError {
    /// Converts an error from a request about a sandbox's container.
    pub(crate) fn into_sandbox_error(self, operation: &str) -> RuntimeError {
        match self {
            RequestError::NotFound(_) => RuntimeError::NotFound,
            other => other.into_host_error(&format!("{operation} the sandbox's container")),
        }
    }

    /// Converts an error from a request about a shared resource.
    pub(crate) fn into_host_error(self, action: &str) -> RuntimeError {
        let message = match self {
            RequestError::Unreachable(error) => return error,
            RequestError::NotFound(message)
            | RequestError::Conflict(message)
            | RequestError::BadRequest(message)
            | RequestError::Refused(message) => message,
        };
        let hint = if message.contains("no space left on device") {
            "; the engine's disk is full: free some space (`docker system df` shows the usage)"
        } else if message.contains("address pool") {
            "; the engine has no subnet left: remove unused networks (`docker network prune`)"
        } else if message.contains("br_netfilter") {
            "; load the kernel module: `modprobe br_netfilter`"
        } else {
            ""
        };
        RuntimeError::Host(format!("Docker cannot {action}: {}{hint}", message.trim()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn missing_engine_is_a_host_error() {
        let engine = Engine::new("/nonexistent/docker.sock".into());

        let error = engine
            .request(|docker| async move { docker.ping().await })
            .await
            .unwrap_err()
            .into_host_error("ping");

        assert!(matches!(&error, RuntimeError::Host(text) if text.contains("docker.io")), "{error}");
    }

    #[test]
    fn disk_full_error_includes_a_hint() {
        let error = RequestError::Refused("write /var/lib/x: no space left on device".into());

        assert!(error.into_sandbox_error("start").to_string().contains("docker system df"));
    }

    #[test]
    fn missing_container_maps_to_not_found() {
        assert_eq!(
            RequestError::NotFound("No such container: x".into()).into_sandbox_error("stop"),
            RuntimeError::NotFound
        );
    }
}
