//! Runs one program through a sandbox's daemon until it exits, and sends its output to a channel.

use std::io;
use std::str::FromStr;

use atoll_api::channel::{ChannelExit, ChannelOpen, ChannelProgram, FrameKind, RunProgram};
use atoll_daemon_client::{DaemonError, channel};
use atoll_runtime::ByteStream;
use bytes::Bytes;
use nix::sys::signal::Signal;
use tokio::sync::mpsc;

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
    let open = ChannelOpen { program: ChannelProgram::Run(run), env: Default::default(), pty: None };
    let mut channel = match channel::open(Box::new(stream), None, &open).await {
        Ok(channel) => channel,
        Err(DaemonError::Refused(reason)) => return not_started(output, &reason).await,
        Err(DaemonError::RequestTooLarge { bytes_max }) => {
            let reason = format!("the command and its environment are larger than {bytes_max} bytes");
            return not_started(output, &reason).await;
        }
        Err(error) => return Err(io::Error::other(error)),
    };
    loop {
        match channel.reader.next().await.map_err(io::Error::other)? {
            Some((FrameKind::Stdout | FrameKind::Stderr, payload)) => send_output(output, payload).await?,
            Some((FrameKind::Exit, payload)) => return exit_code(&payload),
            Some((other, _)) => return Err(io::Error::other(format!("the daemon sent {other:?}"))),
            None => return Err(io::Error::other(DaemonError::Closed)),
        }
    }
}

async fn not_started(output: &mpsc::Sender<Bytes>, reason: &str) -> io::Result<i64> {
    send_output(output, format!("{reason}\n").into()).await?;
    Ok(NOT_STARTED)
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

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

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
