//! Spawns processes as the sandbox user. Each process gets its own session, the user's credentials and an
//! ordinary OOM score, and inherits only the file descriptors intended for it.
//!
//! Only the fork runs on the event loop. The child may then take long to execute its program, because it
//! competes with the sandbox's processes for the CPU or reads from a slow file system, so that is awaited.
//!
//! A separate thread for the fork would not have the event loop's priority. Under load it could be preempted
//! while it holds the locks of the allocator and of the address space, which the event loop also needs.

mod exec;
mod fork;
mod parameter_file;
mod syscall;

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Gid, Pid, Signal, Uid, kill_process};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use super::environment::{ProgramEnv, is_variable_too_long};
use super::output::interleaved::{Interleaved, Pipes};
use super::output::write_signals::WriteSignals;
use super::reaper::{ExitWatch, Reaper};
use crate::limits;
use crate::sys::accounts::Account;
use crate::sys::{kernel, oom_score, resources};
use exec::Exec;
use fork::{ChildMemory, ChildSetup, Streams};

/// Time allowed from the fork until the program runs. It may have to be downloaded from a lazy image first.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Above this total, the stack limit is raised. Linux limits arguments and variables to a quarter of the
/// stack limit, and at most 6 MiB.
const LARGE_ARGS_BYTES: u64 = 1024 * 1024;
const LARGE_ARGS_STACK_BYTES: u64 = 32 * 1024 * 1024;

/// Explains a start that has failed with [`io::ErrorKind::ArgumentListTooLong`].
pub fn too_long_message() -> &'static str {
    match kernel::has_small_exec_limit() {
        true => {
            "the arguments or the environment exceed gVisor's limit of 2 MiB; pass large values in a file"
        }
        false => "the arguments and environment exceed Linux's limit of 6 MiB; pass large values in a file",
    }
}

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
    /// Returns the child's end, and the parent's end of a pipe.
    fn open(self) -> io::Result<(OwnedFd, Option<pipe::Sender>)> {
        match self {
            Input::Empty => Ok((File::open("/dev/null")?.into(), None)),
            Input::Piped => {
                let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
                Ok((reader, Some(pipe::Sender::from_owned_fd(writer)?)))
            }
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

    /// Spawns a process. Fails if `fork`, `chdir` (as the user) or `exec` fails. Cancelling a start, here and in
    /// the methods below, kills the process.
    pub async fn start(&self, launch: Launch, input: Input, output: Output) -> io::Result<Running> {
        self.start_with(launch, input, output, None).await
    }

    /// Spawns a process that inherits `extra_fd` under the same number, as do its children.
    pub async fn start_with(
        &self,
        launch: Launch,
        input: Input,
        output: Output,
        extra_fd: Option<BorrowedFd<'_>>,
    ) -> io::Result<Running> {
        let (child_stdin, stdin) = input.open()?;
        let (child_stdout, stdout) = output_pipe()?;
        let (child_stderr, stderr) = match output {
            Output::Merged => (child_stdout.try_clone()?, None),
            Output::Split => output_pipe().map(|(writer, reader)| (writer, Some(reader)))?,
            Output::StdoutOnly => (null_output()?, None),
        };
        let running =
            self.spawn(launch, Streams::Files([child_stdin, child_stdout, child_stderr]), extra_fd).await?;
        Ok(Running { stdin, stdout: Some(stdout), stderr, ..running })
    }

    /// Like [`Launcher::start_with`], but reads stdout and stderr separately in the order of writes.
    pub async fn start_interleaved(
        &self,
        launch: Launch,
        input: Input,
        extra_fd: Option<BorrowedFd<'_>>,
    ) -> io::Result<(Running, Interleaved)> {
        let (child_stdin, stdin) = input.open()?;
        let Pipes { stdout, stderr, read_ends } = Pipes::new(&self.writes)?;
        let running = self.spawn(launch, Streams::Files([child_stdin, stdout, stderr]), extra_fd).await?;
        let reader = Interleaved::new(read_ends, running.exit.clone());
        Ok((Running { stdin, ..running }, reader))
    }

    /// Spawns a process with `terminal` as the controlling terminal of its new session.
    pub async fn start_on_terminal(&self, launch: Launch, terminal: OwnedFd) -> io::Result<Running> {
        self.spawn(launch, Streams::Terminal(terminal), None).await
    }

    /// Spawns a process inetd-style, with a socket as stdin, and discards its output.
    pub async fn start_on_socket(&self, launch: Launch, socket: OwnedFd) -> io::Result<ExitWatch> {
        let streams = Streams::Files([socket, null_output()?, null_output()?]);
        Ok(self.spawn(launch, streams, None).await?.exit)
    }

    /// Forks, and waits until the child has executed the program.
    async fn spawn(
        &self,
        mut launch: Launch,
        streams: Streams,
        extra_fd: Option<BorrowedFd<'_>>,
    ) -> io::Result<Running> {
        let parameters = match kernel::has_small_exec_limit() && extra_fd.is_none() {
            true => parameter_file::extract(&mut launch)?,
            false => None,
        };
        let extra_fd = parameters.as_ref().map(|file| file.as_fd()).or(extra_fd);
        let (status_writer, mut status) = status_pipe()?;
        let mut starting = self.fork(self.setup(launch)?, streams, extra_fd, status_writer)?;
        let (pid, exit) = (starting.pid, starting.exit.clone());
        let mut errno = [0; size_of::<i32>()];
        let length = tokio::time::timeout(START_TIMEOUT, status.read(&mut errno)).await.map_err(|_| {
            let seconds = START_TIMEOUT.as_secs();
            let message =
                format!("timed out after {seconds} s; check the sandbox's load and mounted file systems");
            io::Error::new(io::ErrorKind::TimedOut, message)
        })??;
        if length > 0 {
            return Err(limits::explain_spawn_error(io::Error::from_raw_os_error(i32::from_ne_bytes(errno))));
        }
        starting.memory = None;
        if exit.status().is_none() {
            oom_score::raise_after_exec(pid);
        }
        Ok(Running { pid, exit, stdin: None, stdout: None, stderr: None })
    }

    fn setup(&self, launch: Launch) -> io::Result<ChildSetup> {
        let program = launch.program.as_os_str().as_bytes();
        let arg0 = launch.arg0.as_ref().map_or(program, String::as_bytes);
        let args = launch.args.iter().map(String::as_bytes);
        let env = launch.env.iter().filter(|(name, value)| !is_variable_too_long(name, value));
        let argv = std::iter::once(arg0).chain(args).map(c_string).collect::<io::Result<_>>()?;
        let env = env.map(|(name, value)| c_string(format!("{name}={value}"))).collect::<io::Result<_>>()?;
        Ok(ChildSetup {
            exec: Exec::new(&c_string(program)?, argv, env),
            uid: Uid::from_raw(self.account.uid),
            gid: Gid::from_raw(self.account.gid),
            groups: self.account.groups.iter().copied().map(Gid::from_raw).collect(),
            cwd: c_string(launch.cwd.as_os_str().as_bytes())?,
            stack_bytes: (launch.args_and_env_bytes() > LARGE_ARGS_BYTES).then_some(LARGE_ARGS_STACK_BYTES),
        })
    }

    /// Forks the child and registers it with the reaper, which requires that there is no await in between. The
    /// parent's copies of the child's descriptors are closed, or readers would never see EOF.
    #[allow(unsafe_code)]
    fn fork(
        &self,
        setup: ChildSetup,
        streams: Streams,
        extra_fd: Option<BorrowedFd<'_>>,
        status: OwnedFd,
    ) -> io::Result<Starting<'_>> {
        if kernel::has_virtual_cpus()
            && let Some(cpus) = resources::cpus()
        {
            kernel::set_cpu_count(cpus);
        }
        // SAFETY: `Starting` keeps the memory for as long as the child uses it.
        let forked = oom_score::while_forking(|| unsafe { fork::fork(setup, streams, extra_fd, status) });
        let (pid, memory) = forked.map_err(limits::explain_spawn_error)?;
        Ok(Starting { reaper: &self.reaper, pid, exit: self.reaper.adopt(pid), memory: Some(memory) })
    }
}

/// Kills a child whose start has failed, timed out or was cancelled.
struct Starting<'a> {
    reaper: &'a Reaper,
    pid: Pid,
    exit: ExitWatch,
    /// `None` once the child has closed its status pipe.
    memory: Option<ChildMemory>,
}

impl Drop for Starting<'_> {
    fn drop(&mut self) {
        let Some(memory) = self.memory.take().filter(|_| self.exit.status().is_none()) else { return };
        // The child may not have created its group yet, or its program may already have children.
        let _ = kill_process(self.pid, Signal::KILL);
        self.reaper.signal_group(self.pid, Signal::KILL);
        // The signal does not stop the child at once.
        let mut exit = self.exit.clone();
        tokio::spawn(async move {
            exit.exited().await;
            drop(memory);
        });
    }
}

/// Returns the child's end and the parent's end of a pipe.
fn output_pipe() -> io::Result<(OwnedFd, pipe::Receiver)> {
    let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;
    Ok((writer, pipe::Receiver::from_owned_fd(reader)?))
}

/// Like [`output_pipe`], with fewer system calls. The child's end is non-blocking too, which its one short write allows.
fn status_pipe() -> io::Result<(OwnedFd, pipe::Receiver)> {
    let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
    Ok((writer, pipe::Receiver::from_owned_fd_unchecked(reader)?))
}

fn null_output() -> io::Result<OwnedFd> {
    Ok(File::options().write(true).open("/dev/null")?.into())
}

fn c_string(bytes: impl Into<Vec<u8>>) -> io::Result<CString> {
    CString::new(bytes).map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidInput, "an argument, variable or path contains a NUL byte")
    })
}
