//! A minimal HTTP server, used as the upstream in the preview benchmark so that proxy overhead dominates.

use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

const REQUEST_BYTES_MAX: usize = 16 * 1024;
const CONNECTIONS_MAX: usize = 4096;
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const END_OF_HEAD: &[u8] = b"\r\n\r\n";
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 128\r\n\r\n\
    0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef\
    0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcde\n";

/// The response to `/large`.
static LARGE: LazyLock<String> =
    LazyLock::new(|| format!("HTTP/1.1 200 OK\r\nContent-Length: 65536\r\n\r\n{}", "x".repeat(65_536)));

/// Serves until killed. Listens on all addresses, because an external proxy connects over the bridge.
pub async fn serve(port: u16) -> Result<()> {
    let listener = TcpListener::bind(("0.0.0.0", port)).await.with_context(|| format!("listen on {port}"))?;
    let permits = std::sync::Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = permits.clone().acquire_owned().await.context("acquire a connection permit")?;
        let (stream, _) = listener.accept().await.context("accept")?;
        tokio::spawn(async move {
            // Client disconnects are expected.
            let _ = tokio::time::timeout(IDLE_TIMEOUT, serve_connection(stream)).await;
            drop(permit);
        });
    }
}

/// Serves one connection. Request bodies and pipelining are not supported.
async fn serve_connection(mut stream: TcpStream) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut head = Vec::with_capacity(REQUEST_BYTES_MAX);
    loop {
        while !head.ends_with(END_OF_HEAD) {
            if head.len() >= REQUEST_BYTES_MAX || stream.read_buf(&mut head).await? == 0 {
                return Ok(());
            }
        }
        let response = match head.split(|byte| *byte == b' ').nth(1) {
            Some(b"/large") => LARGE.as_bytes(),
            _ => RESPONSE,
        };
        head.clear();
        stream.write_all(response).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_matches_content_length() {
        let head = RESPONSE.windows(END_OF_HEAD.len()).position(|window| window == END_OF_HEAD).unwrap();

        assert_eq!(RESPONSE.len() - head - END_OF_HEAD.len(), 128);
    }
}
