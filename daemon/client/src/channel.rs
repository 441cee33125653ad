//! The client side of [`atoll_api::channel`]: an HTTP upgrade, an `Open` frame, and then frames in both directions.

use std::time::Duration;

use atoll_api::channel::{CHANNEL_PATH, CHANNEL_UPGRADE, ChannelOpen, FRAME_BYTES_MAX, FrameKind};
use atoll_api::ids::RequestId;
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::frames::{self, FRAME_HEADER_BYTES};
use crate::{Connection, DaemonError, head};

/// Covers the upgrade and the `Opened` frame. A node detects a hung daemon sooner, and reports a clearer error.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The start of the reason with which a daemon refuses a program that it does not have. A sandbox keeps its daemon
/// across upgrades, and a refusal has no code.
const UNKNOWN_PROGRAM: &[u8] = b"malformed open frame: unknown variant";

/// A channel whose program has started.
pub struct Channel {
    pub reader: FrameReader,
    pub writer: FrameWriter,
    /// The payload of the `Opened` frame, which is usually empty.
    pub opened: Bytes,
}

pub struct FrameReader {
    stream: ReadHalf<Box<dyn Connection>>,
    buffer: BytesMut,
}

pub struct FrameWriter {
    stream: WriteHalf<Box<dyn Connection>>,
    buffer: BytesMut,
}

/// Starts a program. The channel has no timeout after that, because a program may be silent for any time.
pub async fn open(
    stream: Box<dyn Connection>,
    request_id: Option<&RequestId>,
    open: &ChannelOpen,
) -> Result<Channel, DaemonError> {
    let opening = upgrade_and_open(stream, request_id, open);
    tokio::time::timeout(OPEN_TIMEOUT, opening).await.unwrap_or(Err(DaemonError::TimedOut))
}

async fn upgrade_and_open(
    mut stream: Box<dyn Connection>,
    request_id: Option<&RequestId>,
    open: &ChannelOpen,
) -> Result<Channel, DaemonError> {
    let open = serde_json::to_vec(open).expect("strings, numbers and maps of strings always serialize");
    let request_id = request_id.map(|id| format!("{}: {}\r\n", RequestId::HEADER, id.as_str()));
    let request = format!(
        "GET {CHANNEL_PATH} HTTP/1.1\r\nHost: daemon\r\nConnection: Upgrade\r\nUpgrade: {CHANNEL_UPGRADE}\r\n{}\r\n",
        request_id.unwrap_or_default()
    );
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let (head, buffer) = head::read(&mut stream).await?;
    if head.status != 101 {
        return Err(DaemonError::Status(head.status));
    }
    let (reader, writer) = tokio::io::split(stream);
    let mut reader = FrameReader { stream: reader, buffer };
    let mut writer = FrameWriter { stream: writer, buffer: BytesMut::new() };
    writer.write(FrameKind::Open, &open).await?;
    match reader.next().await? {
        Some((FrameKind::Opened, opened)) => Ok(Channel { reader, writer, opened }),
        Some((FrameKind::Refused, reason)) if reason.starts_with(UNKNOWN_PROGRAM) => {
            Err(DaemonError::Unsupported)
        }
        Some((FrameKind::Refused, reason)) => {
            Err(DaemonError::Refused(String::from_utf8_lossy(&reason).into_owned()))
        }
        Some((kind, _)) => Err(DaemonError::Malformed(format!("{kind:?} before Opened"))),
        None => Err(DaemonError::Closed),
    }
}

impl FrameReader {
    /// Returns the next frame, or `None` on EOF at a frame boundary. Cancel safe.
    pub async fn next(&mut self) -> Result<Option<(FrameKind, Bytes)>, DaemonError> {
        loop {
            if let Some(frame) = frames::decode(&mut self.buffer)? {
                return Ok(Some(frame));
            }
            self.buffer.reserve(FRAME_HEADER_BYTES + FRAME_BYTES_MAX);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return if self.buffer.is_empty() { Ok(None) } else { Err(DaemonError::Closed) };
            }
        }
    }
}

impl FrameWriter {
    /// Writes and flushes one frame.
    pub async fn write(&mut self, kind: FrameKind, payload: &[u8]) -> Result<(), DaemonError> {
        self.buffer.clear();
        frames::encode(kind, payload, &mut self.buffer)?;
        self.stream.write_all(&self.buffer).await?;
        Ok(self.stream.flush().await?)
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::channel::{ChannelProgram, OPEN_BYTES_MAX};
    use tokio::io::duplex;

    use super::*;

    const UPGRADED: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\n\r\n";

    fn exec(command: String) -> ChannelOpen {
        ChannelOpen { program: ChannelProgram::Exec { command }, env: Default::default(), pty: None }
    }

    fn upgraded_with(kind: FrameKind, payload: &str) -> Vec<u8> {
        let mut bytes = BytesMut::from(UPGRADED);
        frames::encode(kind, payload.as_bytes(), &mut bytes).unwrap();
        bytes.to_vec()
    }

    async fn open_against(command: String, response: &[u8]) -> Result<Bytes, DaemonError> {
        let (client, mut daemon) = duplex(64 * 1024);
        daemon.write_all(response).await.unwrap();
        daemon.shutdown().await.unwrap();
        open(Box::new(client), None, &exec(command)).await.map(|channel| channel.opened)
    }

    #[tokio::test]
    async fn the_first_frame_decides_whether_the_channel_opens() {
        let unknown = "malformed open frame: unknown variant `listen`, expected one of `shell`, `exec`";
        let malformed = |text: &str| Err(DaemonError::Malformed(text.to_owned()));
        for (response, expected) in [
            (upgraded_with(FrameKind::Opened, "80"), Ok(Bytes::from("80"))),
            (upgraded_with(FrameKind::Refused, "no"), Err(DaemonError::Refused("no".into()))),
            (upgraded_with(FrameKind::Refused, unknown), Err(DaemonError::Unsupported)),
            (upgraded_with(FrameKind::Stdout, "a"), malformed("Stdout before Opened")),
            ([UPGRADED, &b"\xff\0\0\0\0"[..]].concat(), malformed("unknown frame kind 255")),
            ([UPGRADED, &b"\x02\0\0"[..]].concat(), Err(DaemonError::Closed)),
            (UPGRADED.to_vec(), Err(DaemonError::Closed)),
            (b"HTTP/1.1 404 Not Found\r\n\r\n".to_vec(), Err(DaemonError::Status(404))),
            (Vec::new(), Err(DaemonError::Closed)),
        ] {
            assert_eq!(open_against("true".into(), &response).await, expected, "{}", response.escape_ascii());
        }
    }

    #[tokio::test]
    async fn an_oversized_command_is_not_sent() {
        let result = open_against("x".repeat(OPEN_BYTES_MAX), UPGRADED).await;

        assert_eq!(result, Err(DaemonError::RequestTooLarge { bytes_max: OPEN_BYTES_MAX }));
    }

    #[tokio::test(start_paused = true)]
    async fn opening_times_out() {
        let (client, _daemon) = duplex(1024);

        assert_eq!(
            open(Box::new(client), None, &exec("true".into())).await.err(),
            Some(DaemonError::TimedOut)
        );
    }
}
