//! Sends commands to the gVisor of a running sandbox. `runsc` runs inside the sandbox's namespaces and
//! cgroups for this, because an attacker who escaped gVisor may have modified the files that it reads.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::{CONTAINER, Gvisor, PROGRAMS, STATE};
use crate::embedded::sandbox::live::Live;
use crate::embedded::sys;

const LOOK_EVERY: Duration = Duration::from_millis(5);
/// Maximum amount of stderr to include in an error.
const SHOWN_BYTES: u64 = 1024;

/// Runs a `runsc` subcommand. `image` is a directory descriptor that the command inherits; see
/// [`image_path`].
///
/// `check_continue` is polled while the command runs. If it fails, the command is killed, but any operation
/// that gVisor has started keeps running.
pub(crate) fn tell(
    gvisor: &Gvisor,
    live: &Live,
    words: &[&str],
    image: Option<&OwnedFd>,
    mut go_on: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let mut command = Command::new(format!("/{PROGRAMS}/{}", gvisor.program_name()?));
    command.arg(format!("--root=/{STATE}")).args(words).arg(CONTAINER);
    command.env_clear().env("PATH", "/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    sys::inside(&mut command, live.first_process()?, live.cgroup.ways_in()?, image.map(AsRawFd::as_raw_fd));
    let mut running = command.spawn()?;
    let status = loop {
        if let Some(status) = running.try_wait()? {
            break status;
        }
        if let Err(error) = go_on() {
            let _ = running.kill();
            let _ = running.wait();
            return Err(error);
        }
        std::thread::sleep(LOOK_EVERY);
    };
    if status.success() {
        return Ok(());
    }
    let mut said = String::new();
    let heard = running.stderr.take().map(|stderr| stderr.take(SHOWN_BYTES).read_to_string(&mut said));
    let _ = heard.transpose();
    Err(io::Error::other(format!("runsc {}: {status}: {}", words[0], said.trim())))
}

pub(crate) fn image_path(image: &OwnedFd) -> String {
    format!("--image-path=/proc/self/fd/{}", image.as_raw_fd())
}

/// Returns a check that fails once `timeout` has elapsed.
pub(crate) fn within(deadline: Duration) -> impl FnMut() -> io::Result<()> {
    let began = Instant::now();
    move || match began.elapsed() < deadline {
        true => Ok(()),
        false => Err(io::Error::new(io::ErrorKind::TimedOut, format!("gVisor timed out after {deadline:?}"))),
    }
}

/// Opens the sandbox's user namespace for ID-mapped mounts.
pub(crate) fn user_namespace(live: &Live) -> io::Result<File> {
    // If the PID was reused, the files get the wrong ID mapping and gVisor cannot open them.
    File::open(format!("/proc/{}/ns/user", live.run.pid))
}
