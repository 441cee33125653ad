//! Runs a shell, command, SFTP server or build step on a channel, attached to a PTY or to pipes.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use atoll_api::channel::{ChannelExit, ChannelOpen, ChannelProgram, FrameKind, PtySize, RunProgram};
use bytes::Bytes;
use rustix::process::{Pid, Signal};
use tokio::io::{AsyncRead, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::mpsc;

use super::ChannelState;
use super::frames::{Frame, FrameReader};
use crate::child::command_line;
use crate::child::environment::{DEFAULT_TERM, Layers, ProgramEnv, is_identifier};
use crate::child::launch::{Input, Launch, Output};
use crate::child::output::Stream;
use crate::child::output::terminal::PtyReader;
use crate::child::reaper::{Exit, ExitWatch};
use crate::child::tty::{self, Master, Size};
use crate::exec::login_shell::ShellInput;
use crate::limits::LimitWatch;

/// Maximum number of queued input frames, each of at most 64 KiB.
const INPUT_FRAMES_MAX: usize = 4;

struct Program {
    leader: Pid,
    exit: ExitWatch,
    streams: Streams,
}

enum Streams {
    Pipes(Box<Pipes>),
    Terminal(Arc<Master>),
}

struct Pipes {
    stdin: Option<pipe::Sender>,
    stdout: Stream,
    /// `None` if stderr is merged into stdout.
    stderr: Option<Stream>,
}

/// Runs the program until it exits or the channel closes. Fails only if the program cannot be started.
pub async fn run<R: AsyncRead + Unpin>(
    state: &ChannelState,
    open: &ChannelOpen,
    frames: &mut FrameReader<R>,
    output: &mpsc::Sender<Frame>,
) -> Result<(), String> {
    let limits = LimitWatch::start();
    let Program { leader, mut exit, streams } =
        start(state, open).map_err(|error| format!("could not start: {error}"))?;
    // A disconnected gateway is detected below.
    let _ = output.send(Frame::new(FrameKind::Opened, Bytes::new())).await;

    let (input_tx, input_rx) = mpsc::channel(INPUT_FRAMES_MAX);
    let (terminal, stdin, output_pipes) = match streams {
        Streams::Terminal(master) => (Some(master), None, None),
        Streams::Pipes(pipes) => {
            let Pipes { stdin, stdout, stderr } = *pipes;
            (None, stdin, Some((stdout, stderr)))
        }
    };
    let forward_input = async {
        match &terminal {
            Some(master) => feed_terminal(master, input_rx).await,
            None => feed_pipe(stdin, input_rx).await,
        }
        std::future::pending::<()>().await;
    };
    let forward_output = async {
        match (&terminal, output_pipes) {
            (Some(master), _) => forward_terminal(PtyReader::new(master.clone(), exit.clone()), output).await,
            (None, Some((stdout, stderr))) => {
                forward_pipes(stdout, stderr, exit.clone(), limits, output).await
            }
            (None, None) => {}
        }
        exit.exited().await
    };
    let receive = handle_frames(state, leader, terminal.as_deref(), frames, input_tx);
    tokio::select! {
        status = forward_output => {
            let exit = serde_json::to_vec(&channel_exit(status)).expect("a number or a word is always JSON");
            let _ = output.send(Frame::new(FrameKind::Exit, exit)).await;
        }
        () = receive => hang_up(state, leader, terminal.is_some()),
        () = forward_input => unreachable!("pending"),
    }
    Ok(())
}

/// Sends SIGHUP to a terminal session. As with sshd, a program without a terminal only sees its pipes close.
fn hang_up(state: &ChannelState, leader: Pid, has_terminal: bool) {
    if has_terminal {
        state.sandbox.launcher.reaper.signal_session(leader, Signal::HUP);
    }
}

fn start(state: &ChannelState, open: &ChannelOpen) -> io::Result<Program> {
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
        ChannelProgram::Run(run) => return start_run(state, run),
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
    match &open.pty {
        Some(pty) => {
            let (master, slave) = tty::open(state.sandbox.launcher.account().uid, terminal_size(pty.size))?;
            let running = state.sandbox.launcher.start_on_terminal(launch, slave)?;
            let streams = Streams::Terminal(Arc::new(master));
            Ok(Program { leader: running.pid, exit: running.exit, streams })
        }
        None => {
            let running = state.sandbox.launcher.start(launch, Input::Piped, Output::Split)?;
            let piped = |pipe: Option<pipe::Receiver>| {
                Stream::new(pipe.expect("started with split output"), running.exit.clone())
            };
            let pipes = Pipes {
                stdin: running.stdin,
                stdout: piped(running.stdout),
                stderr: Some(piped(running.stderr)),
            };
            let streams = Streams::Pipes(Box::new(pipes));
            Ok(Program { leader: running.pid, exit: running.exit, streams })
        }
    }
}

/// Starts a build step. The caller acts for the node, not the sandbox user, so it may choose any account.
fn start_run(state: &ChannelState, run: &RunProgram) -> io::Result<Program> {
    let [program, args @ ..] = run.argv.as_slice() else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "argv is empty"));
    };
    let account = state.sandbox.accounts().resolve(&run.user).map_err(io::Error::other)?;
    let env = ProgramEnv::for_build_step(run.env.clone(), &account);
    let cwd = PathBuf::from(&run.work_dir);
    std::fs::create_dir_all(&cwd)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", run.work_dir)))?;
    let launch = Launch { program: program.into(), arg0: None, args: args.to_vec(), env, cwd };
    let launcher = state.sandbox.launcher.for_account(account);
    let running = launcher
        .start(launch, Input::Empty, Output::Merged)
        .map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))?;
    let stdout = running.stdout.expect("started with merged output");
    let pipes = Pipes { stdin: None, stdout: Stream::new(stdout, running.exit.clone()), stderr: None };
    Ok(Program { leader: running.pid, exit: running.exit, streams: Streams::Pipes(Box::new(pipes)) })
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
    state: &ChannelState,
    leader: Pid,
    terminal: Option<&Master>,
    frames: &mut FrameReader<R>,
    input_tx: mpsc::Sender<ClientInput>,
) {
    while let Ok(Some(Frame { kind, payload })) = frames.next().await {
        let input = match kind {
            FrameKind::Stdin => ClientInput::Bytes(payload),
            FrameKind::StdinEof => ClientInput::Eof,
            FrameKind::Resize => {
                if let (Some(master), Ok(size)) = (terminal, serde_json::from_slice(&payload)) {
                    // The terminal may be closing.
                    let _ = master.resize(terminal_size(size));
                }
                continue;
            }
            FrameKind::Signal => {
                if let Some(signal) = std::str::from_utf8(&payload).ok().and_then(parse_signal) {
                    // On a terminal, signal the foreground process group. The kernel reports an error if that
                    // group no longer exists.
                    match terminal.and_then(Master::foreground) {
                        Some(group) => drop(rustix::process::kill_process_group(group, signal)),
                        None => state.sandbox.launcher.reaper.signal_group(leader, signal),
                    }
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

/// Writes input to stdin. Once the program closes stdin or exits, input is discarded so that other frames are
/// still processed.
async fn feed_pipe(mut stdin: Option<pipe::Sender>, mut input_rx: mpsc::Receiver<ClientInput>) {
    while let Some(input) = input_rx.recv().await {
        match (input, &mut stdin) {
            (ClientInput::Bytes(bytes), Some(pipe)) => {
                if pipe.write_all(&bytes).await.is_err() {
                    stdin = None;
                }
            }
            (ClientInput::Eof, _) => stdin = None,
            (ClientInput::Bytes(_), None) => {}
        }
    }
}

/// Writes input to the terminal. As with sshd, the client's EOF is ignored, because a terminal only receives
/// keystrokes.
async fn feed_terminal(master: &Master, mut input_rx: mpsc::Receiver<ClientInput>) {
    let mut is_open = true;
    while let Some(input) = input_rx.recv().await {
        if let (ClientInput::Bytes(bytes), true) = (input, is_open) {
            is_open = master.write_all(&bytes).await.is_ok();
        }
    }
}

/// Forwards both streams, followed by the notice for a limit that made the program fail.
async fn forward_pipes(
    stdout: Stream,
    stderr: Option<Stream>,
    mut exit: ExitWatch,
    limits: LimitWatch,
    output: &mpsc::Sender<Frame>,
) {
    let stdout = forward_pipe(stdout, FrameKind::Stdout, output);
    let (kind, last_byte) = match stderr {
        Some(stderr) => {
            (FrameKind::Stderr, tokio::join!(stdout, forward_pipe(stderr, FrameKind::Stderr, output)).1)
        }
        None => (FrameKind::Stdout, stdout.await),
    };
    if let Some(notice) = limits.exit_notice(exit.exited().await.shell_code()) {
        let _ = output.send(Frame::new(kind, notice.after(last_byte))).await;
    }
}

/// Forwards a stream and returns its last byte.
async fn forward_pipe(mut stream: Stream, kind: FrameKind, output: &mpsc::Sender<Frame>) -> Option<u8> {
    let mut last_byte = None;
    while let Some(chunk) = stream.next().await {
        last_byte = chunk.last().copied();
        if output.send(Frame::new(kind, chunk.to_vec())).await.is_err() {
            // The receiver is gone. Closing the pipe notifies the program.
            break;
        }
    }
    last_byte
}

async fn forward_terminal(mut reader: PtyReader, output: &mpsc::Sender<Frame>) {
    while let Some(bytes) = reader.next().await {
        if output.send(Frame::new(FrameKind::Stdout, bytes.to_vec())).await.is_err() {
            return;
        }
    }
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
