//! Drives real processes through the handle with seeded random sequences of operations.

use std::pin::pin;
use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::join_all;
use rustix::process::{WaitId, WaitIdOptions, getpid, waitid};
use tokio::time::sleep;

use super::*;
use crate::child::environment::ProgramEnv;
use crate::child::output::write_signals::{self, WriteSignals};
use crate::sys::accounts::Accounts;

/// Repeats a run. Its operations are the same, but their timing is not.
const SEED_VARIABLE: &str = "ATOLL_HANDLE_SEED";
const ALONE_VARIABLE: &str = "ATOLL_HANDLE_TEST_ALONE";
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Catches a loop that never yields, which would also block the timeouts of the operations.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);
/// More than a pipe or a terminal buffers.
const FLOOD_BYTES: usize = 300_000;
const READY: &[u8] = b"R";
const FINAL_STDERR: &[u8] = b"end";

/// SplitMix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, limit: usize) -> usize {
        (self.next() % limit as u64) as usize
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count.div_ceil(8)).flat_map(|_| self.next().to_le_bytes()).take(count).collect()
    }

    fn size(&mut self) -> Size {
        Size::clamped(self.below(300) as u16, self.below(100) as u16)
    }
}

#[derive(Debug, Clone, Copy)]
enum Operation {
    Write(usize),
    Resize(Size),
    /// Sends a signal that the program ignores.
    Signal(Target),
    /// Stops the program for this many milliseconds.
    Suspend(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// The program exits after the last byte of input.
    Exit,
    /// The program exits while a write is blocked.
    ExitDuringWrite,
    /// The input pipe is closed.
    EndOfInput,
    Signal(Target, Signal),
    /// The output is dropped while a write is blocked.
    Disconnect,
}

#[derive(Debug)]
struct Scenario {
    stdio: Stdio,
    operations: Vec<Operation>,
    ending: Ending,
    exit_code: i32,
    /// The reader pauses after one in this many chunks.
    pause_odds: usize,
    seed: u64,
}

impl Scenario {
    fn new(random: &mut Random, stdio: Stdio, ending: Ending) -> Scenario {
        let operation = |random: &mut Random| match random.below(8) {
            0 | 1 => Operation::Resize(random.size()),
            2 => Operation::Signal(random.pick(&[Target::Foreground, Target::Groups])),
            3 => Operation::Suspend(random.below(10) as u64),
            _ => {
                let limit = random.pick(&[2, 100, 5_000, 100_000]);
                Operation::Write(random.below(limit))
            }
        };
        Scenario {
            stdio,
            operations: (0..random.below(16)).map(|_| operation(random)).collect(),
            ending,
            exit_code: random.below(100) as i32,
            pause_odds: random.pick(&[1, 4, 1000]),
            seed: random.next(),
        }
    }

    async fn within<T>(&self, operation: &str, future: impl Future<Output = T>) -> T {
        let result = tokio::time::timeout(OPERATION_TIMEOUT, future).await;
        result.unwrap_or_else(|_| panic!("{operation} timed out in {self:?}"))
    }

    /// Returns a program that copies `input_bytes` to stdout, reports its terminal's size, and exits.
    fn launch(&self, input_bytes: usize) -> Launch {
        let (setup, report) = match self.stdio {
            Stdio::Terminal(_) => ("stty raw -echo -iexten", "stty size"),
            _ => (":", ":"),
        };
        let count = match self.ending {
            Ending::Exit | Ending::ExitDuringWrite => input_bytes,
            Ending::EndOfInput | Ending::Signal(..) | Ending::Disconnect => i32::MAX as usize,
        };
        let script = format!(
            "trap '' USR1; {setup}; printf R; head -c {count}; {report}; printf end >&2; exit {}",
            self.exit_code
        );
        let mut env = ProgramEnv::empty();
        env.set("PATH", "/usr/bin:/bin".into());
        Launch { program: "sh".into(), arg0: None, args: vec!["-c".into(), script], env, cwd: "/".into() }
    }

    async fn run(&self, launcher: &Launcher) {
        let mut random = Random(self.seed);
        let length =
            |operation: &Operation| if let Operation::Write(length) = operation { *length } else { 0 };
        // The last byte follows all operations, so that the program outlives them.
        let input = random.bytes(self.operations.iter().map(length).sum::<usize>() + 1);
        let launch = self.launch(input.len());
        if random.below(4) == 0 {
            // A client disconnects during the start. This program would outlast the test.
            let abandoned = Launch { program: "sleep".into(), args: vec!["300".into()], ..launch.clone() };
            if let Some(started) = Process::start(launcher, abandoned, self.stdio).now_or_never() {
                started.unwrap().0.kill();
            }
        }
        let (process, mut output) =
            self.within("the start", Process::start(launcher, launch, self.stdio)).await.unwrap();
        let ready = self.within("the first read", output.next()).await;
        assert_eq!(ready, Some((Source::Stdout, Bytes::from_static(READY))), "{self:?}");

        let mut received = [Vec::new(), Vec::new()];
        let size = {
            let mut read = pin!(self.read(&mut output, &mut received, random));
            let size = tokio::select! {
                size = self.drive(&process, &input) => size,
                () = &mut read => panic!("the output ended early in {self:?}"),
            };
            self.end(&process, input[input.len() - 1], read).await;
            size
        };
        // Nothing reads the output any more, so this write blocks until the output is dropped.
        let flood = vec![0; 8 * FLOOD_BYTES];
        let close = async {
            sleep(Duration::from_millis(self.seed % 20)).await;
            drop(output);
        };
        let (written, ()) =
            self.within("the last write", async { tokio::join!(process.write(&flood), close) }).await;
        // A terminal may discard input after its last process has exited.
        assert!(written.is_err() || process.has_terminal(), "{self:?}");

        let exit = self.within("the exit", process.exited()).await;
        self.check(exit, &input, size, received);
        assert!(!process.is_running() && process.resize(Size::DEFAULT).is_err(), "{self:?}");
        assert!(matches!(process.write(b"x").await, Err(HandleError::Closed)), "{self:?}");
    }

    async fn read(&self, output: &mut ProcessOutput, received: &mut [Vec<u8>; 2], mut random: Random) {
        while let Some((source, bytes)) = self.within("a read", output.next()).await {
            received[source as usize].extend_from_slice(&bytes);
            if random.below(self.pause_odds) == 0 {
                sleep(Duration::from_millis(random.below(3) as u64)).await;
            }
        }
    }

    /// Performs the operations, and returns the terminal's final size.
    async fn drive(&self, process: &Process, mut input: &[u8]) -> Option<Size> {
        let mut size = if let Stdio::Terminal(size) = self.stdio { Some(size) } else { None };
        for operation in &self.operations {
            match *operation {
                Operation::Write(length) => {
                    let bytes = input.split_off(..length).unwrap();
                    self.within("a write", process.write(bytes)).await.unwrap();
                }
                Operation::Resize(requested) => {
                    assert_eq!(process.resize(requested).is_ok(), size.is_some(), "{self:?}");
                    size = size.and(Some(requested));
                }
                Operation::Signal(target) => process.signal(target, Signal::USR1),
                Operation::Suspend(milliseconds) => {
                    process.signal(Target::Groups, Signal::STOP);
                    sleep(Duration::from_millis(milliseconds)).await;
                    process.signal(Target::Groups, Signal::CONT);
                }
            }
        }
        size
    }

    /// Makes the program end, and reads the rest of its output unless the client disconnects.
    async fn end(&self, process: &Process, last_byte: u8, read: impl Future<Output = ()>) {
        let finish = async {
            self.within("a write", process.write(&[last_byte])).await.unwrap();
            match self.ending {
                Ending::Exit | Ending::Disconnect => {}
                Ending::ExitDuringWrite => {
                    let written = self.within("the excess write", process.write(&vec![0; FLOOD_BYTES])).await;
                    assert!(written.is_err() || process.has_terminal(), "{self:?}");
                }
                Ending::EndOfInput => self.within("closing the input", process.close_input()).await,
                Ending::Signal(target, signal) => process.signal(target, signal),
            }
        };
        if self.ending == Ending::Disconnect {
            tokio::select! {
                () = finish => {}
                () = read => panic!("the output ended early in {self:?}"),
            }
        } else {
            tokio::join!(finish, read);
        }
    }

    fn check(&self, exit: Exit, input: &[u8], size: Option<Size>, received: [Vec<u8>; 2]) {
        let mut expected = [input.to_vec(), Vec::new()];
        expected[0]
            .extend(size.iter().flat_map(|size| format!("{} {}\n", size.rows, size.cols).into_bytes()));
        let has_stderr = matches!(self.stdio, Stdio::Interleaved(_) | Stdio::Split(..));
        expected[usize::from(has_stderr)].extend(FINAL_STDERR);
        let lengths = (received[0].len(), expected[0].len());
        match self.ending {
            Ending::Exit | Ending::ExitDuringWrite | Ending::EndOfInput => {
                assert_eq!(exit, Exit::Code(self.exit_code), "{self:?}");
                assert!(received == expected, "the output differs ({lengths:?} bytes) in {self:?}");
            }
            Ending::Signal(_, signal) => {
                assert_eq!(exit, Exit::Signal(signal.as_raw()), "{self:?}");
                assert!(input.starts_with(&received[0]), "the output differs in {self:?}");
            }
            Ending::Disconnect => {
                // The program sees a hangup, a broken pipe or the end of its input, whichever is first.
                let signals = [Signal::HUP, Signal::PIPE].map(|signal| Exit::Signal(signal.as_raw()));
                assert!(
                    signals.contains(&exit) || exit == Exit::Code(self.exit_code),
                    "{exit:?} in {self:?}"
                );
                assert!(input.starts_with(&received[0]), "the output differs in {self:?}");
            }
        }
    }
}

/// Returns concurrent scenarios, one for each ending of each kind of process.
fn scenarios(random: &mut Random) -> Vec<Scenario> {
    let mut scenarios = Vec::new();
    for stdio in [
        Stdio::Terminal(random.size()),
        Stdio::Interleaved(Input::Piped),
        Stdio::Split(Input::Piped, ReadUntil::Exit),
        Stdio::Split(Input::Piped, ReadUntil::Eof),
        Stdio::Merged(Input::Piped),
    ] {
        let target = random.pick(&[Target::Foreground, Target::Groups]);
        let signal = Ending::Signal(target, random.pick(&[Signal::TERM, Signal::HUP, Signal::KILL]));
        let end_of_input =
            if matches!(stdio, Stdio::Terminal(_)) { Ending::ExitDuringWrite } else { Ending::EndOfInput };
        for ending in [Ending::Exit, Ending::ExitDuringWrite, end_of_input, signal, Ending::Disconnect] {
            scenarios.push(Scenario::new(random, stdio, ending));
        }
    }
    scenarios
}

fn open_descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

/// Includes zombies.
fn has_children() -> bool {
    waitid(WaitId::All, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_ok()
}

/// Runs the test in a process of its own, because the reaper would collect the children of other tests. All
/// threads of that process inherit this thread's signal mask.
fn rerun_alone() {
    let random_seed = || uuid::Uuid::new_v4().as_u64_pair().0.to_string();
    let seed = std::env::var(SEED_VARIABLE).unwrap_or_else(|_| random_seed());
    println!("{SEED_VARIABLE}={seed}");
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut rerun = Command::new(std::env::current_exe().unwrap());
    rerun
        .args(["handle::tests::random_operations", "--ignored", "--nocapture"])
        .env(ALONE_VARIABLE, "1")
        .env(SEED_VARIABLE, &seed);
    rerun.stdout(log.as_file().try_clone().unwrap()).stderr(log.as_file().try_clone().unwrap());
    let (mut rerun, deadline) = (rerun.spawn().unwrap(), Instant::now() + RUN_TIMEOUT);
    while rerun.try_wait().unwrap().is_none() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    rerun.kill().unwrap();
    let (status, report) = (rerun.wait().unwrap(), std::fs::read_to_string(log.path()).unwrap());
    assert!(status.success() && report.contains(" 1 passed"), "{SEED_VARIABLE}={seed}: {status}\n{report}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn random_operations_preserve_output_and_exit_status_and_leak_nothing() {
    const ROUNDS: usize = 3;
    assert!(rustix::process::geteuid().is_root(), "starting a program sets its groups, which needs root");
    let blocked = write_signals::block().unwrap();
    if std::env::var_os(ALONE_VARIABLE).is_none() {
        return rerun_alone();
    }
    let mut random = Random(std::env::var(SEED_VARIABLE).unwrap().parse().unwrap());
    rustix::process::set_child_subreaper(Some(getpid())).unwrap();
    let (reaper, writes) = (Reaper::default(), WriteSignals::open(&blocked).unwrap());
    let launcher = Launcher::new(Accounts::default().resolve("0").unwrap(), reaper.clone(), writes.clone());
    tokio::spawn(reaper.run());
    tokio::spawn(async move { writes.run().await });
    let descriptors = open_descriptors();

    for _ in 0..ROUNDS {
        join_all(scenarios(&mut random).iter().map(|scenario| scenario.run(&launcher))).await;
    }

    let deadline = Instant::now() + OPERATION_TIMEOUT;
    while (open_descriptors() != descriptors || has_children()) && Instant::now() < deadline {
        sleep(Duration::from_millis(5)).await;
    }
    assert_eq!((open_descriptors(), has_children()), (descriptors, false));
}
