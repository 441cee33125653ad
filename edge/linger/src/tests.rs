use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, copy_bidirectional, duplex};
use tokio::time::advance;

use super::*;

/// Returns a connection to a server that has responded and closed.
async fn closed_server() -> ServerStream<DuplexStream> {
    let (near, mut far) = duplex(16);
    far.write_all(b"413").await.unwrap();
    ServerStream::new(near, OnReset::Fail)
}

struct Failing(ErrorKind);

impl AsyncRead for Failing {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Err(self.0.into()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_relay_delivers_the_response_after_a_failed_write() {
    let (mut client, mut accepted) = duplex(16);
    let mut server = closed_server().await;
    let relay = tokio::spawn(async move { copy_bidirectional(&mut accepted, &mut server).await });

    client.write_all(&[0; 1000]).await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "413");

    advance(LINGER).await;
    assert!(client.write_all(&[0; 1000]).await.is_err());
    assert_eq!(relay.await.unwrap().unwrap_err().kind(), ErrorKind::BrokenPipe);
}

#[tokio::test(start_paused = true)]
async fn writes_fail_eventually_if_the_response_is_not_read() {
    let mut server = closed_server().await;
    server.write_all(b"x").await.unwrap();
    advance(LINGER).await;
    server.write_all(b"x").await.unwrap();

    advance(UNREAD_TIMEOUT).await;

    assert!(server.write_all(b"x").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_reset_is_delayed_only_after_data() {
    let (reset, aborted) = (ErrorKind::ConnectionReset, ErrorKind::ConnectionAborted);
    for (on_reset, data, error, expected, is_delayed) in [
        (OnReset::Fail, "413", reset, Err(reset), false),
        (OnReset::Eof, "413", reset, Ok(3), false),
        (OnReset::Eof, "413", aborted, Err(aborted), false),
        (OnReset::FailAfterLinger, "413", reset, Err(reset), true),
        (OnReset::FailAfterLinger, "", reset, Err(reset), false),
        (OnReset::FailAfterLinger, "413", aborted, Err(aborted), false),
    ] {
        let mut server = ServerStream::new(AsyncReadExt::chain(data.as_bytes(), Failing(error)), on_reset);
        let (started, mut received) = (Instant::now(), Vec::new());

        let result = server.read_to_end(&mut received).await.map_err(|error| error.kind());

        assert_eq!((result, started.elapsed() >= LINGER), (expected, is_delayed), "{on_reset:?} {error:?}");
        assert_eq!(received, data.as_bytes());
    }
}
