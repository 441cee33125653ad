//! One HTTP request on a connection of its own.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{Connection, DaemonError, head};

/// Without this header, the daemon counts the node as a waiting client, and the sandbox never becomes idle.
const NOT_ACTIVITY: &str = "X-Daytona-Skip-Last-Activity-Update: true";

/// The bounds on one request.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Covers sending the request and reading the whole response.
    pub timeout: Duration,
    pub body_bytes_max: usize,
}

/// A request to a daemon. The method and the target are sent as given, so the caller must validate user input.
pub struct Request<'a> {
    method: &'a str,
    target: &'a str,
    body: Vec<u8>,
    limits: Limits,
    truncates: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    pub status: u16,
    /// Invalid UTF-8 is replaced.
    pub body: String,
}

impl<'a> Request<'a> {
    pub fn new(method: &'a str, target: &'a str, limits: Limits) -> Request<'a> {
        Request { method, target, body: Vec::new(), limits, truncates: false }
    }

    pub fn get(target: &'a str, limits: Limits) -> Request<'a> {
        Request::new("GET", target, limits)
    }

    pub fn post(target: &'a str, body: Vec<u8>, limits: Limits) -> Request<'a> {
        Request { body, ..Request::new("POST", target, limits) }
    }

    /// Truncates a response body that exceeds the limit, instead of failing.
    pub fn truncating(self) -> Request<'a> {
        Request { truncates: true, ..self }
    }

    pub async fn send(self, stream: Box<dyn Connection>) -> Result<Response, DaemonError> {
        let response = tokio::time::timeout(self.limits.timeout, self.exchange(stream)).await;
        response.unwrap_or(Err(DaemonError::TimedOut))
    }

    /// Sends the request and returns the response's body. Fails unless the status is 200.
    pub async fn text(self, stream: Box<dyn Connection>) -> Result<String, DaemonError> {
        match self.send(stream).await? {
            Response { status: 200, body } => Ok(body),
            Response { status, .. } => Err(DaemonError::Status(status)),
        }
    }

    async fn exchange(&self, mut stream: Box<dyn Connection>) -> Result<Response, DaemonError> {
        stream.write_all(&self.encode()).await?;
        stream.flush().await?;
        let (head, received) = head::read(&mut stream).await?;
        let bytes_max = self.limits.body_bytes_max;
        // One more byte than the limit shows that the body exceeds it.
        let wanted = head.content_length.unwrap_or(usize::MAX).min(bytes_max.saturating_add(1));
        let mut body = received.to_vec();
        body.truncate(wanted);
        let missing = (wanted - body.len()) as u64;
        stream.take(missing).read_to_end(&mut body).await?;
        if body.len() > bytes_max && !self.truncates {
            return Err(DaemonError::ResponseTooLarge { bytes_max });
        }
        if head.content_length.is_some() && body.len() < wanted {
            return Err(DaemonError::Closed);
        }
        body.truncate(bytes_max);
        Ok(Response { status: head.status, body: String::from_utf8_lossy(&body).into_owned() })
    }

    fn encode(&self) -> Vec<u8> {
        let Request { method, target, body, .. } = self;
        // With HTTP/1.0, the daemon does not use chunked encoding, and closes the connection after its response.
        let head = format!(
            "{method} {target} HTTP/1.0\r\nHost: daemon\r\n{NOT_ACTIVITY}\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        [head.as_bytes(), body.as_slice()].concat()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    const LIMITS: Limits = Limits { timeout: Duration::from_secs(5), body_bytes_max: 4 };

    async fn text(request: Request<'_>, response: &str) -> Result<String, DaemonError> {
        let (client, mut daemon) = duplex(1 << 20);
        daemon.write_all(response.as_bytes()).await.unwrap();
        daemon.shutdown().await.unwrap();
        request.text(Box::new(client)).await
    }

    #[tokio::test]
    async fn responses_are_parsed_within_their_limits() {
        let too_large = |bytes_max| Err(DaemonError::ResponseTooLarge { bytes_max });
        let endless_head = format!("HTTP/1.1 200 OK\r\nA: {}", "a".repeat(100_000));
        for (response, expected) in [
            ("HTTP/1.0 200 OK\r\n\r\nbody", Ok("body".to_owned())),
            ("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nbody", Ok("bo".to_owned())),
            ("HTTP/1.1 404 Not Found\r\n\r\n", Err(DaemonError::Status(404))),
            ("HTTP/1.0 200 OK\r\n\r\nbodies", too_large(4)),
            ("HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\nbodies", too_large(4)),
            (endless_head.as_str(), too_large(8 * 1024)),
            ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbo", Err(DaemonError::Closed)),
            ("HTTP/1.1 200 OK\r\n", Err(DaemonError::Closed)),
            ("", Err(DaemonError::Closed)),
        ] {
            assert_eq!(text(Request::get("/", LIMITS), response).await, expected, "{response:.60}");
        }
    }

    #[tokio::test]
    async fn a_malformed_head_is_an_error() {
        for response in [
            "HTTP/1\r\n\r\n",
            "HTTP/1.é\r\n\r\n",
            "SSH-2.0\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
        ] {
            let result = text(Request::get("/", LIMITS), response).await;
            assert!(matches!(result, Err(DaemonError::Malformed(_))), "{response:?}: {result:?}");
        }
    }

    #[tokio::test]
    async fn a_truncating_request_keeps_the_start_of_the_body() {
        for head in ["HTTP/1.0 200 OK\r\n\r\n", "HTTP/1.0 200 OK\r\nContent-Length: 6\r\n\r\n"] {
            let request = Request::get("/", LIMITS).truncating();
            assert_eq!(text(request, &format!("{head}bodies")).await, Ok("bodi".to_owned()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_daemon_that_stalls_at_any_point_causes_a_timeout() {
        for (body_bytes, response) in
            [(0, ""), (0, "HTTP/1.0 200"), (0, "HTTP/1.0 200 OK\r\n\r\nb"), (10_000, "")]
        {
            let (client, mut daemon) = duplex(1024);
            daemon.write_all(response.as_bytes()).await.unwrap();

            let result = Request::post("/", vec![0; body_bytes], LIMITS).send(Box::new(client)).await;

            assert_eq!(result, Err(DaemonError::TimedOut), "{response:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_with_a_length_does_not_need_the_connection_to_close() {
        let (client, mut daemon) = duplex(1024);
        daemon.write_all(b"HTTP/1.1 422 x\r\nContent-Length: 2\r\n\r\nno").await.unwrap();

        let response = Request::post("/identity", b"{}".to_vec(), LIMITS).send(Box::new(client)).await;

        assert_eq!(response, Ok(Response { status: 422, body: "no".into() }));
        let mut request = String::new();
        daemon.read_to_string(&mut request).await.unwrap();
        let head = "POST /identity HTTP/1.0\r\nHost: daemon\r\nX-Daytona-Skip-Last-Activity-Update: true";
        assert_eq!(request, format!("{head}\r\nContent-Length: 2\r\n\r\n{{}}"));
    }
}
