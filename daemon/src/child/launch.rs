//! Spawns processes as the sandbox user. Each process gets its own session, the user's credentials and an
//! ordinary OOM score, and inherits only the file descriptors intended for it.

mod setup;

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};

use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::Pid;
use tokio::net::unix::pipe;

use super::environment::{ProgramEnv, is_variable_too_long};
use super::output::interleaved::{Interleaved, Pipes};
use super::output::write_signals::WriteSignals;
use super::reaper::{ExitWatch, Reaper};
use crate::limits;
use crate::sys::accounts::Account;
use crate::sys::{kernel, oom_score, resources};

/// Above this total, the stack limit is raised. Linux limits arguments and variables to a quarter of the
/// stack limit, and at most 6 MiB.
const LARGE_ARGS_BYTES: u64 = 1024 * 1024;
const LARGE_ARGS_STACK_BYTES: u64 = 32 * 1024 * 1024;

#[derive(Clone)]
pub struct Launch {
    pub program: PathBuf,
    /// Overrides `argv[0]`, for example with the leading `-` of a login shell.
    pub arg0: Option<String>,
    pub args: Vec<String>,
    pub env: ProgramEnv,
    pub cwd: PathBuf,
}

impl Launch {
    /// Returns the size of the arguments and variables as the kernel counts it, including NULs and pointers.
    fn args_and_env_bytes(&self) -> u64 {
        const OVERHEAD: usize = 1 + size_of::<usize>();
        let args = self.args.iter().map(|arg| arg.len() + OVERHEAD);
        let env = self.env.iter().map(|(name, value)| name.len() + value.len() + 1 + OVERHEAD);
        args.chain(env).sum::<usize>() as u64
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Input {
    /// Reads return EOF immediately.
    Empty,
    Piped,
}

impl Input {
    fn stdio(self) -> Stdio {
        match self {
            Input::Empty => Stdio::null(),
            Input::Piped => Stdio::piped(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    /// One pipe for both streams, which preserves the order of writes.
    Merged,
    /// Two pipes; order between them is lost.
    Split,
    /// Captures stdout and discards stderr.
    StdoutOnly,
}

/// A running process and the parent's ends of its pipes. Dropping it neither kills nor waits for the process.
pub struct Running {
    pub pid: Pid,
    pub exit: ExitWatch,
    pub stdin: Option<pipe::Sender>,
    /// Also carries stderr with [`Output::Merged`].
    pub stdout: Option<pipe::Receiver>,
    pub stderr: Option<pipe::Receiver>,
}

#[derive(Clone)]
pub struct Launcher {
    account: Account,
    pub reaper: Reaper,
    writes: WriteSignals,
}

impl Launcher {
    pub fn new(account: Account, reaper: Reaper, writes: WriteSignals) -> Launcher {
        Launcher { account, reaper, writes }
    }

    /// Returns a launcher for another account.
    pub fn for_account(&self, account: Account) -> Launcher {
        Launcher { account, ..self.clone() }
    }

    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Spawns a process. Fails if `fork`, `chdir` (as the user) or `exec` fails.
    pub fn start(&self, launch: Launch, input: Input, output: Output) -> io::Result<Running> {
        self.start_with(launch, input, output, None)
    }

    /// Spawns a process that inherits `extra_fd` under the same number, as do its children.
    pub fn start_with(
        &self,
        launch: Launch,
        input: Input,
        output: Output,
        extra_fd: Option<BorrowedFd<'_>>,
    ) -> io::Result<Running> {
        let mut command = self.command(&launch, setup::Terminal::None, extra_fd)?;
        command.stdin(input.stdio());
        let merged = match output {
            Output::Merged => {
                let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
                command.stdout(writer.try_clone()?).stderr(writer);
                Some(reader)
            }
            Output::Split => {
                command.stdout(Stdio::piped()).stderr(Stdio::piped());
                None
            }
            Output::StdoutOnly => {
                command.stdout(Stdio::piped()).stderr(Stdio::null());
                None
            }
        };
        let (pid, exit, mut spawned) = self.fork(&mut command)?;
        // Close the parent's copies of the write ends. Otherwise readers would never see EOF.
        drop(command);
        let stdout = match merged {
            Some(reader) => Some(pipe::Receiver::from_owned_fd(reader)?),
            None => receiver(spawned.stdout.take().map(OwnedFd::from))?,
        };
        Ok(Running {
            pid,
            exit,
            stdin: sender(spawned.stdin.take())?,
            stdout,
            stderr: receiver(spawned.stderr.take().map(OwnedFd::from))?,
        })
    }

    /// Like [`Launcher::start_with`], but reads stdout and stderr separately in the order of writes.
    pub fn start_interleaved(
        &self,
        launch: Launch,
        input: Input,
        extra_fd: Option<BorrowedFd<'_>>,
    ) -> io::Result<(Running, Interleaved)> {
        let mut command = self.command(&launch, setup::Terminal::None, extra_fd)?;
        let Pipes { stdout, stderr, read_ends } = Pipes::new(&self.writes)?;
        command.stdin(input.stdio()).stdout(stdout).stderr(stderr);
        let (pid, exit, mut spawned) = self.fork(&mut command)?;
        drop(command);
        let reader = Interleaved::new(read_ends, exit.clone());
        Ok((Running { pid, exit, stdin: sender(spawned.stdin.take())?, stdout: None, stderr: None }, reader))
    }

    /// Spawns a process with `terminal` as the controlling terminal of its new session.
    pub fn start_on_terminal(&self, launch: Launch, terminal: OwnedFd) -> io::Result<Running> {
        let mut command = self.command(&launch, setup::Terminal::Controlling, None)?;
        command.stdin(terminal.try_clone()?).stdout(terminal.try_clone()?).stderr(terminal);
        let (pid, exit, _) = self.fork(&mut command)?;
        Ok(Running { pid, exit, stdin: None, stdout: None, stderr: None })
    }

    /// Spawns a process inetd-style, with a socket as stdin, and discards its output.
    pub fn start_on_socket(&self, launch: Launch, socket: OwnedFd) -> io::Result<ExitWatch> {
        let mut command = self.command(&launch, setup::Terminal::None, None)?;
        command.stdin(socket).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(self.fork(&mut command)?.1)
    }

    fn command(
        &self,
        launch: &Launch,
        terminal: setup::Terminal,
        extra_fd: Option<BorrowedFd<'_>>,
    ) -> io::Result<Command> {
        let mut command = Command::new(&launch.program);
        if let Some(arg0) = &launch.arg0 {
            command.arg0(arg0);
        }
        let env = launch.env.iter().filter(|(name, value)| !is_variable_too_long(name, value));
        command.args(&launch.args).env_clear().envs(env);
        let extra_fd = extra_fd.map(|fd| fd.as_raw_fd());
        let stack_bytes = (launch.args_and_env_bytes() > LARGE_ARGS_BYTES).then_some(LARGE_ARGS_STACK_BYTES);
        let child =
            setup::ChildSetup::new(&self.account, c_path(&launch.cwd)?, terminal, extra_fd, stack_bytes);
        setup::prepare(&mut command, child);
        Ok(command)
    }

    /// Spawns the child and registers it with the reaper, which requires that there is no await in between.
    fn fork(&self, command: &mut Command) -> io::Result<(Pid, ExitWatch, std::process::Child)> {
        if kernel::has_virtual_cpus()
            && let Some(cpus) = resources::cpus()
        {
            kernel::set_cpu_count(cpus);
        }
        let spawned = oom_score::spawn(command).map_err(limits::explain_spawn_error)?;
        let pid = Pid::from_child(&spawned);
        Ok((pid, self.reaper.adopt(pid), spawned))
    }
}

fn sender(fd: Option<ChildStdin>) -> io::Result<Option<pipe::Sender>> {
    fd.map(|fd| pipe::Sender::from_owned_fd(fd.into())).transpose()
}

fn receiver(fd: Option<OwnedFd>) -> io::Result<Option<pipe::Receiver>> {
    fd.map(pipe::Receiver::from_owned_fd).transpose()
}

fn c_path(path: &Path) -> io::Result<CString> {
    use std::os::unix::ffi::OsStrExt;
    CString::new(path.as_os_str().as_bytes()).map_err(|_| io::ErrorKind::InvalidInput.into())
}
