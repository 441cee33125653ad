//! The node's own requests to a sandbox's daemon. They do not count as activity.

use atoll_mesh::dial::ByteStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Sends a GET request to the daemon and returns the body. Intended for small responses.
pub async fn daemon_get(stream: ByteStream, path: &str, max_bytes: u64) -> std::io::Result<String> {
    match daemon_request(stream, "GET", path, max_bytes).await? {
        (200, body) => Ok(body),
        (status, _) => Err(std::io::Error::other(format!("HTTP status {status}"))),
    }
}

/// Sends a request without a body to the daemon, and returns the response's status and body.
pub async fn daemon_request(
    mut stream: ByteStream,
    method: &str,
    path: &str,
    max_bytes: u64,
) -> std::io::Result<(u16, String)> {
    // HTTP/1.0 avoids chunked transfer encoding.
    let request = format!(
        "{method} {path} HTTP/1.0\r\nHost: daemon\r\nX-Daytona-Skip-Last-Activity-Update: true\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.take(max_bytes).read_to_end(&mut response).await?;
    let response = String::from_utf8_lossy(&response);
    let parsed = response.split_once("\r\n\r\n").filter(|(head, _)| head.starts_with("HTTP/1"));
    parsed
        .and_then(|(head, body)| Some((head.split_whitespace().nth(1)?.parse().ok()?, body.to_owned())))
        .ok_or_else(|| std::io::Error::other(response.lines().next().unwrap_or("no response").to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn get(response: &str) -> Option<String> {
        let (client, mut daemon) = tokio::io::duplex(1024);
        daemon.write_all(response.as_bytes()).await.unwrap();
        daemon.shutdown().await.unwrap();
        daemon_get(Box::new(client), "/", 1024).await.ok()
    }

    #[tokio::test]
    async fn malformed_status_line_from_a_sandbox_is_an_error() {
        assert_eq!(get("HTTP/1.0 200 OK\r\n\r\nbody").await.as_deref(), Some("body"));
        for response in ["", "HTTP/1\r\n\r\n", "HTTP/1.é\r\n\r\n"] {
            assert_eq!(get(response).await, None, "{response:?}");
        }
    }
}
