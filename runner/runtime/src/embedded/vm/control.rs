//! Sends requests to the guest's init; see `serve_control` in `guest.sh`. The guest may ignore them or send anything
//! back, so each request has a deadline, and nothing but its token is read from the response.

use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat, openat2};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};

use crate::embedded::sandbox::live::Live;
use crate::embedded::sandbox::record::process_started_at;

/// QEMU's socket, relative to its root. It serves one client at a time.
const SOCKET: &str = "run/control.sock";
/// A response may follow those to earlier requests that have timed out.
const RESPONSE_BYTES_MAX: usize = 4096;
const PING_TIMEOUT_MIN: Duration = Duration::from_millis(100);
const PING_TIMEOUT_MAX: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(5);
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until the guest is about to start the daemon, or until a stop is requested. Blocking.
pub(crate) fn wait_for_boot(live: &Live, timeout: Duration) -> io::Result<()> {
    let start = Instant::now();
    let deadline = start + timeout;
    let ping = || request(live, "ping", Instant::now() + ping_timeout(start.elapsed()));
    while ping().is_err() && !live.stop_requested.is_cancelled() {
        if live.has_left_cgroup() {
            return Err(io::Error::other("it has exited"));
        }
        if Instant::now() >= deadline {
            // A frozen guest cannot respond. The node's deadline for the daemon's hello still applies.
            if live.is_quiesced()? {
                return Ok(());
            }
            return Err(io::Error::other(format!("it has not responded within {timeout:?}")));
        }
        std::thread::sleep(RETRY_DELAY);
    }
    Ok(())
}

/// A booting guest drops requests, so they are repeated often. The timeout grows with the time since the start, because
/// a busy guest may never respond within the shortest one.
fn ping_timeout(elapsed: Duration) -> Duration {
    (elapsed / 10).clamp(PING_TIMEOUT_MIN, PING_TIMEOUT_MAX)
}

/// Makes the guest write its dirty pages to the host. Blocking.
pub(crate) fn flush(live: &Live, deadline: Instant) -> io::Result<()> {
    request(live, "flush", deadline)
}

/// Makes the guest send SIGTERM to the daemon, and shut down after it. Blocking.
pub(crate) fn stop(live: &Live) -> io::Result<()> {
    request(live, "stop", Instant::now() + STOP_TIMEOUT)
}

fn request(live: &Live, operation: &str, deadline: Instant) -> io::Result<()> {
    exchange(&connect_to_qemu(live, deadline)?, operation, deadline)
}

fn connect_to_qemu(live: &Live, deadline: Instant) -> io::Result<UnixStream> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = openat(CWD, format!("/proc/{}/root", live.run.pid), flags, Mode::empty())?;
    // Checked after the directory was opened, so it cannot belong to a later process with the same PID.
    if process_started_at(live.run.pid)? != live.run.started_at {
        return Err(io::ErrorKind::NotFound.into());
    }
    // A compromised QEMU could replace the socket with a link to one of the host's.
    let socket =
        openat2(&root, SOCKET, flags, Mode::empty(), ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS)?;
    let stream =
        UnixStream::from(socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?);
    // This also limits the wait while the listen backlog is full.
    stream.set_write_timeout(Some(time_until(deadline)?))?;
    connect(&stream, &SocketAddrUnix::new(format!("/proc/self/fd/{}", socket.as_raw_fd()))?)?;
    Ok(stream)
}

fn exchange(mut stream: &UnixStream, operation: &str, deadline: Instant) -> io::Result<()> {
    let token = format!("{:016x}", rand::random::<u64>());
    // The first newline ends any earlier request of which the guest has received only a part.
    stream.write_all(format!("\n{operation} {token}\n").as_bytes())?;
    let (mut response, mut length) = ([0; RESPONSE_BYTES_MAX], 0);
    while !response[..length].windows(token.len()).any(|window| window == token.as_bytes()) {
        stream.set_read_timeout(Some(time_until(deadline)?))?;
        match stream.read(&mut response[length..]) {
            Ok(0) => return Err(io::Error::other("the guest's response is missing or too long")),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            bytes => length += bytes?,
        }
    }
    Ok(())
}

fn time_until(deadline: Instant) -> io::Result<Duration> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    if remaining.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(remaining) }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    /// Sends a request to a guest that responds with `respond(token)`, and then stays connected.
    fn ask(timeout: Duration, respond: fn(&str) -> String) -> io::Result<()> {
        let (host, guest) = UnixStream::pair().unwrap();
        let guest = std::thread::spawn(move || {
            let request = BufReader::new(&guest).lines().nth(1).unwrap().unwrap();
            (&guest).write_all(respond(request.strip_prefix("flush ").unwrap()).as_bytes()).unwrap();
            guest
        });
        let result = exchange(&host, "flush", Instant::now() + timeout);
        guest.join().unwrap();
        result
    }

    #[test]
    fn a_slow_guest_gets_more_time_to_respond() {
        let timeouts = [0, 1, 5, 90].map(|seconds| ping_timeout(Duration::from_secs(seconds)).as_millis());

        assert_eq!(timeouts, [100, 100, 500, 1000]);
    }

    #[test]
    fn only_the_requests_token_completes_it() {
        let (long, short) = (Duration::from_secs(60), Duration::from_millis(20));

        assert!(ask(long, |token| format!("0123456789abcdef\n{token}\n")).is_ok());
        assert!(ask(short, |_| "0123456789abcdef\n".to_owned()).is_err());
        assert!(ask(long, |_| "x".repeat(2 * RESPONSE_BYTES_MAX)).is_err());
    }
}
