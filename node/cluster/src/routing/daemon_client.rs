//! The node's own requests to a sandbox's daemon. They do not count as activity.

use atoll_mesh::dial::ByteStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Sends a GET request to the daemon and returns the body. Intended for small responses.
pub async fn daemon_get(mut stream: ByteStream, path: &str, max_bytes: u64) -> std::io::Result<String> {
    // HTTP/1.0 avoids chunked transfer encoding.
    let request =
        format!("GET {path} HTTP/1.0\r\nHost: daemon\r\nX-Daytona-Skip-Last-Activity-Update: true\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.take(max_bytes).read_to_end(&mut response).await?;
    let response = String::from_utf8_lossy(&response);
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1") && head.split_whitespace().nth(1) == Some("200") => {
            Ok(body.to_owned())
        }
        _ => Err(std::io::Error::other(response.lines().next().unwrap_or("no response").to_owned())),
    }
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
