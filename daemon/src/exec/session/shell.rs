//! Drives a session's shell: sends it one command at a time and copies each command's output to its log.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::command::{Command, OutputFifos, ShellCommand, Stdin};
use super::log::{Log, Source};
use crate::child::environment::Variables;
use crate::child::launch::Running;
use crate::child::output::drain::DrainOnDrop;
use crate::child::output::{CHUNK_BYTES, Stream};
use crate::child::reaper::ExitWatch;
use crate::child::shells::Family;
use crate::limits::LimitWatch;
use crate::utf8::incomplete_len;

/// A status line is `serial code`, which is far shorter than this.
const STATUS_LINE_BYTES_MAX: u64 = 256;
/// If a child keeps a finished command's output open, the command completes after this much idle time, or
/// after [`DRAIN_ROUNDS_MAX`] such periods. The child's later output is still logged.
const IDLE_TIMEOUT: Duration = Duration::from_millis(250);
const DRAIN_ROUNDS_MAX: usize = 8;

/// Makes bash skip the rest of its command, through [`ABORT_TRAP`]. Without a trap, a process ignores this signal.
pub const ABORT_SIGNAL: Signal = Signal::URG;
/// `BASH_SOURCE` is empty between commands.
const ABORT_TRAP: &str = "trap 'case ${BASH_SOURCE-} in ?*) return; esac' URG\n";

/// Runs queued commands until the session is deleted (the queue closes or the task is aborted) or the shell
/// exits. `variables` are too long for `execve`, so they are assigned in the shell.
pub async fn drive(
    mut running: Running,
    program: PathBuf,
    variables: Variables,
    mut queue: mpsc::Receiver<Arc<Command>>,
) {
    let mut shell = Shell {
        stdin: running.stdin.take().expect("started with a piped input"),
        statuses: BufReader::new(
            running.stdout.take().expect("started with its output piped").take(u64::MAX),
        ),
        program,
    };
    let assignments = variables.into_iter().map(|(name, value)| format!("{name}={}\n", quoted(&value)));
    let trap = (Family::detect(&shell.program) == Family::Bash).then(|| ABORT_TRAP.to_owned());
    for line in assignments.chain(trap) {
        // If the shell has exited, the loop below detects it.
        let _ = shell.stdin.write_all(line.as_bytes()).await;
    }
    // A copier outlives its command if a child holds the pipe open. All copiers stop with the session.
    let mut copiers = JoinSet::new();
    let mut exit = running.exit.clone();
    loop {
        while copiers.try_join_next().is_some() {}
        let command = tokio::select! {
            command = queue.recv() => command,
            _ = exit.exited() => None,
        };
        let Some(command) = command else { break };
        let Some(fifos) = command.start() else {
            command.remove_pipes();
            continue;
        };
        let limits = LimitWatch::start();
        let exit_code = match shell.run(&command, fifos, &mut copiers, &mut exit).await {
            Some(exit_code) => exit_code,
            // The shell has exited or is about to.
            None => exit.exited().await.shell_code(),
        };
        finish(&command, exit_code, limits).await;
    }
    // The shell has exited, so the queued commands will never run.
    queue.close();
    let code = exit.exited().await.shell_code();
    while let Some(command) = queue.recv().await {
        command.remove_pipes();
        command.finish_if_running(code);
    }
    while copiers.join_next().await.is_some() {}
}

/// Logs the output of a program that runs without a shell, until it exits.
pub async fn watch_program(mut running: Running, command: Arc<Command>) {
    let limits = LimitWatch::start();
    let mut stdout =
        Stream::new(running.stdout.take().expect("started with split output"), running.exit.clone());
    let mut stderr =
        Stream::new(running.stderr.take().expect("started with split output"), running.exit.clone());
    let out = async {
        while let Some(chunk) = stdout.next().await {
            command.log.append(Source::Stdout, chunk).await;
        }
    };
    let err = async {
        while let Some(chunk) = stderr.next().await {
            command.log.append(Source::Stderr, chunk).await;
        }
    };
    tokio::join!(out, err);
    finish(&command, running.exit.exited().await.shell_code(), limits).await;
}

async fn finish(command: &Command, exit_code: i32, limits: LimitWatch) {
    if let Some(notice) = limits.exit_notice(exit_code) {
        let line = notice.after(command.log.last_byte().await);
        command.log.append(Source::Stderr, line.as_bytes()).await;
    }
    command.finish_if_running(exit_code);
}

struct Shell {
    stdin: pipe::Sender,
    statuses: BufReader<tokio::io::Take<pipe::Receiver>>,
    program: PathBuf,
}

impl Shell {
    /// Runs a command and returns its exit code, or `None` if the shell exited before reporting one.
    async fn run(
        &mut self,
        command: &Arc<Command>,
        fifos: OutputFifos,
        copiers: &mut JoinSet<()>,
        exit: &mut ExitWatch,
    ) -> Option<i32> {
        let in_shell = command.in_shell.as_ref().expect("only commands of shells are queued");
        let OutputFifos { stdout, stderr, keep_open } = fifos;
        let drained = {
            let (done, drained) = oneshot::channel();
            let log = command.log.clone();
            copiers.spawn(async move {
                copy(stdout, stderr, log).await;
                let _ = done.send(());
            });
            drained
        };
        let line = shell_line(&self.program, in_shell);
        let exit_code = match self.stdin.write_all(line.as_bytes()).await {
            // A background subshell may keep the status pipe open after the shell exits.
            Ok(()) => tokio::select! {
                biased;
                status = self.status(in_shell.serial) => status,
                _ = exit.exited() => None,
            },
            Err(_) => None,
        };
        drop(keep_open);
        command.close_input().await;
        drain(drained, &command.log).await;
        command.remove_pipes();
        exit_code
    }

    /// Reads the command's status line. Other lines are skipped, because a user's trap or function may write
    /// to this pipe.
    async fn status(&mut self, serial: u64) -> Option<i32> {
        loop {
            let mut line = Vec::new();
            self.statuses.get_mut().set_limit(STATUS_LINE_BYTES_MAX);
            if self.statuses.read_until(b'\n', &mut line).await.ok()? == 0 {
                return None;
            }
            let parsed = std::str::from_utf8(&line).ok().and_then(|line| {
                let (reported, code) = line.trim_end().split_once(' ')?;
                (reported.parse() == Ok(serial)).then(|| code.parse().ok())?
            });
            if parsed.is_some() {
                return parsed;
            }
        }
    }
}

/// Waits for a command's remaining output.
async fn drain(mut drained: oneshot::Receiver<()>, log: &Log) {
    for _ in 0..DRAIN_ROUNDS_MAX {
        let before = log.length();
        if tokio::time::timeout(IDLE_TIMEOUT, &mut drained).await.is_ok() {
            return;
        }
        // Do not mistake a slow disk for an idle pipe.
        log.flushed().await;
        if log.length() == before {
            return;
        }
    }
}

/// Builds the shell line that runs a command. Earlier commands may have changed the shell's state, so the line does
/// not depend on `PATH`, `IFS`, noclobber, or an alias or function named `echo`. The status starts with a newline,
/// because a trap may have written a partial line.
fn shell_line(shell: &Path, in_shell: &ShellCommand) -> String {
    let file = |name: &str| quoted(&in_shell.dir.join(name).to_string_lossy());
    let input = match in_shell.stdin {
        Stdin::Empty => "/dev/null".to_owned(),
        Stdin::Open { .. } => file("in"),
    };
    let (script, out, err) = (file("script"), file("out"), file("err"));
    let (body, builtin) = match Family::detect(shell) {
        Family::Bash | Family::Zsh => (format!(". {script}"), "builtin"),
        // A syntax error in a sourced file exits dash and BusyBox, so the syntax is checked first.
        Family::Posix | Family::Other => {
            let shell = quoted(&shell.to_string_lossy());
            (format!("if {shell} -n {script}; then . {script}; else (exit 2); fi"), "command")
        }
    };
    format!("{{ {body}; }} <{input} >|{out} 2>|{err}; \\{builtin} echo \"\n{} $?\"\n", in_shell.serial)
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Copies both pipes to the log until EOF. If both are ready, stdout goes first, because most programs write
/// warnings afterwards. A child that leaves the session may outlive this task.
async fn copy(stdout: pipe::Receiver, stderr: pipe::Receiver, log: Arc<Log>) {
    let (mut stdout, mut stderr) = (TextPipe::new(stdout), TextPipe::new(stderr));
    while stdout.is_open() || stderr.is_open() {
        tokio::select! {
            biased;
            text = stdout.read(), if stdout.is_open() => log.append(Source::Stdout, text).await,
            text = stderr.read(), if stderr.is_open() => log.append(Source::Stderr, text).await,
        }
    }
}

/// Holds back an incomplete UTF-8 character, so that neither the other stream nor the end of a frame splits it.
struct TextPipe {
    pipe: DrainOnDrop,
    buffer: Vec<u8>,
    held: Range<usize>,
}

impl TextPipe {
    fn new(pipe: pipe::Receiver) -> TextPipe {
        TextPipe { pipe: DrainOnDrop::new(pipe), buffer: vec![0; CHUNK_BYTES], held: 0..0 }
    }

    fn is_open(&self) -> bool {
        self.pipe.pipe().is_some()
    }

    /// Cancel-safe.
    async fn read(&mut self) -> &[u8] {
        self.buffer.copy_within(self.held.clone(), 0);
        self.held = 0..self.held.len();
        let end = self.held.end + self.pipe.read(&mut self.buffer[self.held.end..]).await;
        self.held = end - if self.is_open() { incomplete_len(&self.buffer[..end]) } else { 0 }..end;
        &self.buffer[..self.held.start]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strict_shells_check_syntax_first() {
        let in_shell = ShellCommand { serial: 7, dir: "/run/it's".into(), stdin: Stdin::Empty };

        assert_eq!(
            shell_line(Path::new("/usr/bin/bash"), &in_shell),
            "{ . '/run/it'\\''s/script'; } </dev/null >|'/run/it'\\''s/out' 2>|'/run/it'\\''s/err'; \\builtin echo \"\n7 $?\"\n"
        );
        assert!(shell_line(Path::new("/bin/sh"), &in_shell).contains("'/bin/sh' -n"));
    }
}
