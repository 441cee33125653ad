//! Sends commands to the gVisor of a running sandbox. `runsc` runs inside the sandbox's namespaces and
//! cgroups for this, because an attacker who escaped gVisor may have modified the files that it reads.

use std::fs::File;
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::CONTAINER_ID;
use crate::embedded::sandbox::live::Live;
use crate::embedded::spawn::init::gvisor::STATE_DIR;
use crate::embedded::sys;

/// The `runsc` that started the sandbox, which is its first process. The path that it was started from may
/// now lead to another build, or to none.
const PROGRAM: &str = "/proc/1/exe";
const POLL_INTERVALS: RangeInclusive<Duration> = Duration::from_micros(500)..=Duration::from_millis(5);
/// Polling delays the end of a wait by at most the wait's duration divided by this.
const POLL_DIVISOR: u32 = 16;
/// Maximum amount of stderr to include in an error.
const STDERR_BYTES_MAX: u64 = 1024;

/// Runs a `runsc` subcommand. `image` is a directory descriptor that the command inherits; see
/// [`image_path`].
///
/// `check_continue` is polled while the command runs. If it fails, the command is killed, but any operation
/// that gVisor has started keeps running.
pub(crate) fn run_runsc(
    live: &Live,
    args: &[&str],
    image: Option<&OwnedFd>,
    mut check_continue: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let mut command = Command::new(PROGRAM);
    command.arg(format!("--root=/{STATE_DIR}")).args(args).arg(CONTAINER_ID);
    command.env_clear().env("PATH", "/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    sys::enter_sandbox(
        &mut command,
        live.clone_pidfd()?,
        live.cgroup.join_files()?,
        image.map(AsRawFd::as_raw_fd),
    );
    let mut child = command.spawn()?;
    let start = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if let Err(error) = check_continue() {
            let _ = child.kill();
            let _ = child.wait();
            return Err(error);
        }
        std::thread::sleep(poll_interval(start.elapsed(), POLL_INTERVALS));
    };
    if status.success() {
        return Ok(());
    }
    let mut message = String::new();
    let read = child.stderr.take().map(|stderr| stderr.take(STDERR_BYTES_MAX).read_to_string(&mut message));
    let _ = read.transpose();
    Err(io::Error::other(format!("runsc {}: {status}: {}", args[0], message.trim())))
}

/// Returns the time until the next poll. It grows with the wait, so that a short wait ends promptly and a long one
/// takes little CPU time.
pub(crate) fn poll_interval(waited: Duration, bounds: RangeInclusive<Duration>) -> Duration {
    (waited / POLL_DIVISOR).clamp(*bounds.start(), *bounds.end())
}

pub(crate) fn image_path(image: &OwnedFd) -> String {
    format!("--image-path=/proc/self/fd/{}", image.as_raw_fd())
}

/// Returns a check that fails once `timeout` has elapsed.
pub(crate) fn fail_after(timeout: Duration) -> impl FnMut() -> io::Result<()> {
    let start = Instant::now();
    move || match start.elapsed() < timeout {
        true => Ok(()),
        false => Err(io::Error::new(io::ErrorKind::TimedOut, format!("gVisor timed out after {timeout:?}"))),
    }
}

/// Opens the sandbox's user namespace for ID-mapped mounts.
pub(crate) fn user_namespace(live: &Live) -> io::Result<File> {
    // If the PID was reused, the files get the wrong ID mapping and gVisor cannot open them.
    File::open(format!("/proc/{}/ns/user", live.run.pid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_poll_interval_grows_with_the_wait_within_its_bounds() {
        let ms = Duration::from_millis;
        let intervals = [0, 160, 1600, 60_000].map(|waited| poll_interval(ms(waited), ms(5)..=ms(250)));

        assert_eq!(intervals, [5, 10, 100, 250].map(ms));
    }
}
