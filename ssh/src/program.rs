//! Runs a program on a session channel: relays its input and output through the daemon, and reports its exit
//! status.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_api::access::Target;
use atoll_api::channel::{ChannelExit, ChannelOpen, ChannelProgram, FRAME_BYTES_MAX, FrameKind};
use atoll_daemon_client::channel::{self, Channel, FrameReader, FrameWriter};
use bytes::Bytes;
use russh::server::{Handle, Msg};
use russh::{ChannelWriteHalf, Sig};
use tracing::debug;

use crate::access::{Access, new_request_id};
use crate::input::{Input, InputEvent};
use crate::refusal::{EXIT_NOT_RUN, Refusal};
use crate::reverse::{AGENT_VARIABLE, Agent};

/// Extended data of this type is standard error (RFC 4254, 5.2).
const STDERR: u32 = 1;

/// The client's end of an open channel.
pub(crate) struct ClientEnd {
    pub(crate) input: Arc<Input>,
    pub(crate) output: ChannelWriteHalf<Msg>,
    pub(crate) session: Handle,
}

impl ClientEnd {
    /// Records that input was delivered upstream, and replenishes the client's window.
    pub(crate) fn consumed(&self, bytes: usize) {
        if let Some(grant) = self.input.consumed(bytes) {
            // This fails only when the session has ended, which cancels this task too.
            let _ = self.session.grant_window(self.output.id(), grant);
        }
    }
}

/// Runs a program to completion. Gateway errors are written to stderr and reported as exit status 255. The
/// caller cancels this when the client closes the channel.
pub(crate) async fn run(
    access: Arc<Access>,
    mut open: ChannelOpen,
    agent: Option<Arc<Agent>>,
    client: ClientEnd,
) {
    if let Some(agent) = agent {
        match agent.path(&access, &client.session).await {
            Ok(path) => drop(open.env.insert(AGENT_VARIABLE.to_owned(), path)),
            // As with sshd, the program runs even if agent forwarding fails.
            Err(refusal) => {
                let text = Bytes::from(format!("No agent forwarding: {refusal}\r\n"));
                let _ = client.output.extended_data_bytes(STDERR, text).await;
            }
        }
    }
    let outcome = match start(&access, &open).await {
        Ok((reader, writer, _)) => serve(reader, writer, &client).await,
        Err(refusal) => Err(refusal),
    };
    if let Err(error) = report(outcome, &client).await {
        debug!(%error, "the client left before the exit was reported");
    }
}

/// Opens a daemon channel without an environment or a terminal.
pub(crate) async fn connect(
    access: &Access,
    program: ChannelProgram,
) -> Result<(FrameReader, FrameWriter, Bytes), Refusal> {
    start(access, &ChannelOpen { program, env: BTreeMap::new(), pty: None }).await
}

async fn start(access: &Access, open: &ChannelOpen) -> Result<(FrameReader, FrameWriter, Bytes), Refusal> {
    let request_id = new_request_id();
    let stream = access.dial(Target::Daemon, &request_id).await?;
    let Channel { reader, writer, opened } = channel::open(Box::new(stream), Some(&request_id), open).await?;
    Ok((reader, writer, opened))
}

async fn serve(reader: FrameReader, writer: FrameWriter, client: &ClientEnd) -> Result<ChannelExit, Refusal> {
    let output = pump_output(reader, client);
    tokio::pin!(output);
    tokio::select! {
        exit = &mut output => exit,
        // The daemon stopped accepting input, but its remaining output and exit status may still arrive.
        _lost = pump_input(writer, client) => output.await,
    }
}

/// Forwards input until a write fails. It continues after EOF, because signals and resizes may follow.
pub(crate) async fn pump_input(mut writer: FrameWriter, client: &ClientEnd) -> Refusal {
    loop {
        let event = client.input.next(FRAME_BYTES_MAX).await;
        let written = match &event {
            InputEvent::Bytes(bytes) => writer.write(FrameKind::Stdin, bytes).await,
            InputEvent::Eof => writer.write(FrameKind::StdinEof, &[]).await,
            InputEvent::Signal(name) => writer.write(FrameKind::Signal, name.as_bytes()).await,
            InputEvent::Resize(size) => {
                let size = serde_json::to_vec(size).expect("a terminal size serializes to JSON");
                writer.write(FrameKind::Resize, &size).await
            }
        };
        if let Err(error) = written {
            return error.into();
        }
        if let InputEvent::Bytes(bytes) = event {
            client.consumed(bytes.len());
        }
    }
}

async fn pump_output(mut reader: FrameReader, client: &ClientEnd) -> Result<ChannelExit, Refusal> {
    loop {
        match reader.next().await? {
            Some((FrameKind::Stdout, bytes)) => {
                client.output.data_bytes(bytes).await.map_err(|_| Refusal::Lost)?;
            }
            Some((FrameKind::Stderr, bytes)) => {
                client.output.extended_data_bytes(STDERR, bytes).await.map_err(|_| Refusal::Lost)?;
            }
            Some((FrameKind::Exit, exit)) => {
                return serde_json::from_slice(&exit).map_err(|error| Refusal::Protocol(error.to_string()));
            }
            Some((kind, _)) => return Err(Refusal::Protocol(format!("unexpected {kind:?}"))),
            None => return Err(Refusal::Lost),
        }
    }
}

async fn report(outcome: Result<ChannelExit, Refusal>, client: &ClientEnd) -> anyhow::Result<()> {
    match outcome {
        // Exit codes are 0 to 255 in practice. A negative code keeps its bit pattern.
        Ok(ChannelExit::Code(code)) => client.output.exit_status(code.cast_unsigned()).await?,
        Ok(ChannelExit::Signal(name)) => {
            let signal = parse_signal(&name);
            let sent = client.session.exit_signal_request(
                client.output.id(),
                signal,
                false,
                String::new(),
                String::new(),
            );
            sent.await.map_err(|()| russh::Error::SendError)?;
        }
        Err(refusal) => {
            debug!(%refusal, "channel refused");
            let text = Bytes::from(format!("{refusal}\r\n"));
            client.output.extended_data_bytes(STDERR, text).await?;
            client.output.exit_status(EXIT_NOT_RUN).await?;
        }
    }
    client.output.eof().await?;
    client.output.close().await?;
    Ok(())
}

fn parse_signal(name: &str) -> Sig {
    match name {
        "ABRT" => Sig::ABRT,
        "ALRM" => Sig::ALRM,
        "FPE" => Sig::FPE,
        "HUP" => Sig::HUP,
        "ILL" => Sig::ILL,
        "INT" => Sig::INT,
        "KILL" => Sig::KILL,
        "PIPE" => Sig::PIPE,
        "QUIT" => Sig::QUIT,
        "SEGV" => Sig::SEGV,
        "TERM" => Sig::TERM,
        "USR1" => Sig::USR1,
        other => Sig::Custom(other.to_owned()),
    }
}

/// Returns the signal name without `SIG`, as the daemon expects, or `None` if the name is invalid.
pub(crate) fn signal_name(signal: Sig) -> Option<String> {
    let name = match signal {
        Sig::ABRT => "ABRT",
        Sig::ALRM => "ALRM",
        Sig::FPE => "FPE",
        Sig::HUP => "HUP",
        Sig::ILL => "ILL",
        Sig::INT => "INT",
        Sig::KILL => "KILL",
        Sig::PIPE => "PIPE",
        Sig::QUIT => "QUIT",
        Sig::SEGV => "SEGV",
        Sig::TERM => "TERM",
        Sig::USR1 => "USR1",
        Sig::Custom(name) => {
            let is_valid = (1..=16).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric());
            return is_valid.then_some(name);
        }
    };
    Some(name.to_owned())
}
