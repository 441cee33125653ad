//! Runs one program through a sandbox's daemon until it exits, and sends its output to a channel. Implements as much of
//! the client side of [`atoll_api::channel`] as builds need.

use std::io;
use std::str::FromStr;
use std::time::Duration;

use atoll_api::channel::{
    CHANNEL_PATH, CHANNEL_UPGRADE, ChannelExit, ChannelOpen, ChannelProgram, FrameKind, OPEN_BYTES_MAX,
    RunProgram,
};
use bytes::Bytes;
use nix::sys::signal::Signal;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;

use atoll_runtime::ByteStream;

/// Timeout for starting the program once the stream is connected.
const OPEN_DEADLINE: Duration = Duration::from_secs(30);
const RESPONSE_HEAD_BYTES_MAX: usize = 8 * 1024;
const HEADER_BYTES: usize = 5;
/// The shell's exit code for "command not found", used here for any failure to start.
const NOT_STARTED: i64 = 127;
const SIGNALLED: i64 = 128;

/// Runs a program over `stream`, a connection to the daemon, and returns its shell-style exit code. If the
/// program cannot start, the reason is written to `output`. An error means that the exit status is unknown.
pub async fn run_program(
    stream: ByteStream,
    run: RunProgram,
    output: &mpsc::Sender<Bytes>,
) -> io::Result<i64> {
    let mut stream = BufReader::new(stream);
    let opened = tokio::time::timeout(OPEN_DEADLINE, open(&mut stream, run)).await;
    let rejected = opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
    if let Some(reason) = rejected {
        send_output(output, format!("{reason}\n").into()).await?;
        return Ok(NOT_STARTED);
    }
    loop {
        let (kind, payload) = read_frame(&mut stream).await?;
        match kind {
            FrameKind::Stdout | FrameKind::Stderr => send_output(output, payload).await?,
            FrameKind::Exit => return exit_code(&payload),
            other => return Err(unexpected(&format!("the daemon sent {other:?}"))),
        }
    }
}

/// Starts the program. Returns `Some(reason)` if it was rejected.
async fn open(stream: &mut BufReader<ByteStream>, run: RunProgram) -> io::Result<Option<String>> {
    let open = ChannelOpen { program: ChannelProgram::Run(run), env: Default::default(), pty: None };
    let json = serde_json::to_vec(&open).map_err(io::Error::other)?;
    if json.len() > OPEN_BYTES_MAX {
        return Ok(Some(format!("the command and its environment are larger than {OPEN_BYTES_MAX} bytes")));
    }
    let request = format!(
        "GET {CHANNEL_PATH} HTTP/1.1\r\nHost: daemon\r\nConnection: Upgrade\r\nUpgrade: {CHANNEL_UPGRADE}\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    read_switching_protocols(stream).await?;
    let mut frame = Vec::with_capacity(HEADER_BYTES + json.len());
    frame.push(FrameKind::Open as u8);
    frame.extend_from_slice(&u32::try_from(json.len()).map_err(io::Error::other)?.to_be_bytes());
    frame.extend_from_slice(&json);
    stream.write_all(&frame).await?;
    stream.flush().await?;
    match read_frame(stream).await? {
        (FrameKind::Opened, _) => Ok(None),
        (FrameKind::Refused, reason) => Ok(Some(String::from_utf8_lossy(&reason).into_owned())),
        (other, _) => Err(unexpected(&format!("the daemon sent {other:?} first"))),
    }
}

async fn read_switching_protocols(stream: &mut BufReader<ByteStream>) -> io::Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() >= RESPONSE_HEAD_BYTES_MAX {
            return Err(unexpected("the daemon's response is too long"));
        }
        head.push(stream.read_u8().await?);
    }
    match head.starts_with(b"HTTP/1.1 101 ") {
        true => Ok(()),
        false => Err(unexpected("the daemon does not run programs")),
    }
}

async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<(FrameKind, Bytes)> {
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header).await?;
    let [kind, length @ ..] = header;
    let kind =
        FrameKind::from_byte(kind).ok_or_else(|| unexpected("the daemon sent an unknown kind of frame"))?;
    let length = u32::from_be_bytes(length) as usize;
    if length > kind.max_payload_len() {
        return Err(unexpected("the daemon sent a frame that is too long"));
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await?;
    Ok((kind, payload.into()))
}

/// Sends output, waiting while the channel is full.
async fn send_output(output: &mpsc::Sender<Bytes>, bytes: Bytes) -> io::Result<()> {
    output.send(bytes).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
}

fn exit_code(json: &[u8]) -> io::Result<i64> {
    match serde_json::from_slice(json)? {
        ChannelExit::Code(code) => Ok(code.into()),
        ChannelExit::Signal(name) => {
            let number = Signal::from_str(&format!("SIG{name}")).map_or(0, |signal| signal as i64);
            Ok(SIGNALLED + number)
        }
    }
}

fn unexpected(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    /// Returns the result and output of a program when the daemon sends these bytes.
    async fn run_against(daemon: &[u8]) -> (Result<i64, String>, String) {
        let (client, mut server) = duplex(1 << 20);
        server.write_all(daemon).await.unwrap();
        server.shutdown().await.unwrap();
        let (output, mut output_rx) = mpsc::channel(16);
        let run = RunProgram {
            argv: vec!["x".into()],
            env: Default::default(),
            user: "root".into(),
            work_dir: "/".into(),
        };
        let result = run_program(Box::new(client), run, &output).await.map_err(|error| error.to_string());
        drop(output);
        let mut text = String::new();
        while let Some(bytes) = output_rx.recv().await {
            text += &String::from_utf8_lossy(&bytes);
        }
        (result, text)
    }

    fn frames(frames: &[(u8, &str)]) -> Vec<u8> {
        let mut bytes = b"HTTP/1.1 101 Switching Protocols\r\n\r\n".to_vec();
        for (kind, payload) in frames {
            bytes.push(*kind);
            bytes.extend((payload.len() as u32).to_be_bytes());
            bytes.extend(payload.as_bytes());
        }
        bytes
    }

    #[tokio::test]
    async fn returns_output_and_exit_code() {
        let done = frames(&[(2, ""), (6, "a"), (7, "b"), (10, r#"{"code":3}"#)]);
        assert_eq!(run_against(&done).await, (Ok(3), "ab".into()));
        let killed = frames(&[(2, ""), (10, r#"{"signal":"KILL"}"#)]);
        assert_eq!(run_against(&killed).await, (Ok(137), String::new()));
        let rejected = frames(&[(3, "no such user")]);
        assert_eq!(run_against(&rejected).await, (Ok(127), "no such user\n".into()));
    }

    #[tokio::test]
    async fn truncated_or_malformed_response_is_an_error() {
        for invalid in [
            &b""[..],
            b"HTTP/1.1 404 Not Found\r\n\r\n",
            &frames(&[(2, ""), (6, "a")]),
            &frames(&[(6, "a")]),
            &frames(&[(2, ""), (99, "")]),
            &frames(&[(2, ""), (10, "no JSON")]),
            &[frames(&[(2, "")]), vec![6, 0xff, 0xff, 0xff, 0xff]].concat(),
            &vec![b'x'; 100_000],
        ] {
            assert!(run_against(invalid).await.0.is_err(), "{}", invalid.escape_ascii());
        }
    }
}
