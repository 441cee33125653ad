//! Runs a shell, command, SFTP server or build step on a channel, attached to a PTY or to pipes.

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;

use atoll_api::channel::{ChannelExit, ChannelOpen, ChannelProgram, FrameKind, PtySize, RunProgram};
use bytes::Bytes;
use rustix::process::Signal;
use tokio::io::AsyncRead;
use tokio::sync::mpsc;

use super::ChannelState;
use super::frames::{Frame, FrameReader};
use crate::child::command_line;
use crate::child::environment::{DEFAULT_TERM, Layers, ProgramEnv, is_identifier};
use crate::child::handle::{Process, ProcessOutput, Stdio, Target};
use crate::child::launch::{Input, Launch};
use crate::child::output::interleaved::Source;
use crate::child::output::split::ReadUntil;
use crate::child::reaper::Exit;
use crate::child::tty::Size;
use crate::exec::login_shell::ShellInput;

/// Maximum number of queued input frames, each of at most 64 KiB.
const INPUT_FRAMES_MAX: usize = 4;

/// Runs the program until it exits or the channel closes. Fails only if the program cannot be started.
pub async fn run<R: AsyncRead + Unpin>(
    state: &ChannelState,
    open: &ChannelOpen,
    frames: &mut FrameReader<R>,
    output: &mpsc::Sender<Frame>,
) -> Result<(), String> {
    let (process, mut program_output) = tokio::select! {
        started = start(state, open) => started.map_err(|error| format!("could not start: {error}"))?,
        () = frames.closed() => return Ok(()),
    };
    // A disconnected gateway is detected below.
    let _ = output.send(Frame::new(FrameKind::Opened, Bytes::new())).await;

    let (input_tx, input_rx) = mpsc::channel(INPUT_FRAMES_MAX);
    let exit = tokio::select! {
        exit = forward_output(&process, &mut program_output, output) => exit,
        () = handle_frames(&process, frames, input_tx) => None,
        never = forward_input(&process, input_rx) => match never {},
    };
    match exit {
        Some(exit) => {
            let exit = serde_json::to_vec(&channel_exit(exit)).expect("a number or a word is always JSON");
            let _ = output.send(Frame::new(FrameKind::Exit, exit)).await;
        }
        None if process.has_terminal() => process.signal(Target::Session, Signal::HUP),
        // As with sshd, a program without a terminal only sees its pipes close.
        None => {}
    }
    Ok(())
}

async fn start(state: &ChannelState, open: &ChannelOpen) -> io::Result<(Process, ProcessOutput)> {
    let login = state.sandbox.shells.login();
    let requested = open.env.iter().filter(|(name, value)| is_identifier(name) && !value.contains('\0'));
    let terminal = open.pty.as_ref().map(|pty| match pty.term.as_str() {
        term if term.is_empty() || term.contains('\0') => DEFAULT_TERM,
        term => term,
    });
    // SSH clients send their locale unasked, and the image may lack it.
    let defaults = requested.map(|(name, value)| (name.clone(), value.clone())).collect();
    let env = state.sandbox.environment.build(Layers { defaults, terminal, ..Layers::default() });
    let home = &state.sandbox.launcher.account().home;
    let cwd = if home.is_dir() { home.clone() } else { PathBuf::from("/") };
    let launch = match &open.program {
        ChannelProgram::Exec { command } => command_line::launch(login, command.clone(), env, cwd),
        ChannelProgram::Run(run) => return start_run(state, run).await,
        // Use `/proc/self/exe`, because the user may have no access to the daemon binary's path.
        ChannelProgram::Sftp => Launch {
            program: "/proc/self/exe".into(),
            arg0: None,
            args: vec!["sftp-server".into()],
            env,
            cwd,
        },
        // The forwarding variants never reach this function.
        ChannelProgram::Shell
        | ChannelProgram::Connect { .. }
        | ChannelProgram::ConnectUnix { .. }
        | ChannelProgram::Listen(_)
        | ChannelProgram::Take { .. } => {
            let shell_input = if open.pty.is_some() { ShellInput::Terminal } else { ShellInput::Pipe };
            state.login_shells.launch(login, shell_input, env, cwd)
        }
    };
    let stdio = match &open.pty {
        Some(pty) => Stdio::Terminal(terminal_size(pty.size)),
        None => Stdio::Split(Input::Piped, ReadUntil::Exit),
    };
    Process::start(&state.sandbox.launcher, launch, stdio).await
}

/// Starts a build step. The caller acts for the node, not the sandbox user, so it may choose any account.
async fn start_run(state: &ChannelState, run: &RunProgram) -> io::Result<(Process, ProcessOutput)> {
    let [program, args @ ..] = run.argv.as_slice() else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "argv is empty"));
    };
    let account = state.sandbox.accounts().resolve_for_build(&run.user).map_err(io::Error::other)?;
    let env = ProgramEnv::for_build_step(run.env.clone(), &account);
    let cwd = PathBuf::from(&run.work_dir);
    std::fs::create_dir_all(&cwd)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", run.work_dir)))?;
    let launch = Launch { program: program.into(), arg0: None, args: args.to_vec(), env, cwd };
    let launcher = state.sandbox.launcher.for_account(account);
    Process::start(&launcher, launch, Stdio::Merged(Input::Empty))
        .await
        .map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))
}

fn terminal_size(size: PtySize) -> Size {
    Size::clamped(size.cols, size.rows)
}

enum ClientInput {
    Bytes(Bytes),
    Eof,
}

/// Handles incoming frames until the gateway disconnects or violates the protocol.
async fn handle_frames<R: AsyncRead + Unpin>(
    process: &Process,
    frames: &mut FrameReader<R>,
    input_tx: mpsc::Sender<ClientInput>,
) {
    while let Ok(Some(Frame { kind, payload })) = frames.next().await {
        let input = match kind {
            FrameKind::Stdin => ClientInput::Bytes(payload),
            FrameKind::StdinEof => ClientInput::Eof,
            FrameKind::Resize => {
                if let Ok(size) = serde_json::from_slice(&payload) {
                    // The program may have no terminal, or the terminal may be closing.
                    let _ = process.resize(terminal_size(size));
                }
                continue;
            }
            FrameKind::Signal => {
                if let Some(signal) = std::str::from_utf8(&payload).ok().and_then(parse_signal) {
                    process.signal(Target::Foreground, signal);
                }
                continue;
            }
            _ => {
                tracing::debug!(?kind, "unexpected frame from the SSH gateway");
                return;
            }
        };
        if input_tx.send(input).await.is_err() {
            return;
        }
    }
}

/// Writes the client's input. Once the program stops accepting it, input is discarded so that other frames are
/// still processed. As with sshd, EOF has no effect on a terminal, which only receives keystrokes.
async fn forward_input(process: &Process, mut input_rx: mpsc::Receiver<ClientInput>) -> Infallible {
    while let Some(input) = input_rx.recv().await {
        match input {
            ClientInput::Bytes(bytes) => drop(process.write(&bytes).await),
            ClientInput::Eof => process.close_input().await,
        }
    }
    std::future::pending().await
}

/// Forwards the output and returns the exit status, or `None` if the gateway has disconnected.
async fn forward_output(
    process: &Process,
    output: &mut ProcessOutput,
    frames: &mpsc::Sender<Frame>,
) -> Option<Exit> {
    while let Some((source, bytes)) = output.next().await {
        let kind = match source {
            Source::Stdout => FrameKind::Stdout,
            Source::Stderr => FrameKind::Stderr,
        };
        frames.send(Frame::new(kind, bytes)).await.ok()?;
    }
    Some(process.exited().await)
}

fn channel_exit(exit: Exit) -> ChannelExit {
    match exit {
        Exit::Code(code) => ChannelExit::Code(code),
        Exit::Signal(number) => match nix::sys::signal::Signal::try_from(number) {
            Ok(signal) => ChannelExit::Signal(signal.as_str().trim_start_matches("SIG").to_owned()),
            Err(_) => ChannelExit::Code(128 + number),
        },
    }
}

/// Parses a signal name from RFC 4254. Clients may send no other signals.
fn parse_signal(name: &str) -> Option<Signal> {
    Some(match name {
        "ABRT" => Signal::ABORT,
        "ALRM" => Signal::ALARM,
        "FPE" => Signal::FPE,
        "HUP" => Signal::HUP,
        "ILL" => Signal::ILL,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "PIPE" => Signal::PIPE,
        "QUIT" => Signal::QUIT,
        "SEGV" => Signal::SEGV,
        "TERM" => Signal::TERM,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_maps_to_a_code_or_signal_name() {
        assert_eq!(channel_exit(Exit::Code(3)), ChannelExit::Code(3));
        assert_eq!(channel_exit(Exit::Signal(9)), ChannelExit::Signal("KILL".into()));
        assert_eq!(parse_signal("TERM"), Some(Signal::TERM));
        assert_eq!(parse_signal("SIGTERM"), None);
    }
}
