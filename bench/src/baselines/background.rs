//! Runs a baseline server in the background. On drop, the server gets SIGTERM, so that it stops its own
//! workers, and is then reaped.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::net::TcpStream;

use crate::harness::process::Process;

const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const LISTEN_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct Background {
    child: Child,
}

impl Background {
    pub fn process(&self) -> Result<Process> {
        Process::from_pid(self.child.id().try_into()?)
    }

    /// Spawns `command` with its output redirected to `log`. `package` is the Debian package that provides
    /// it.
    pub fn start(mut command: Command, package: &str, log: &Path) -> Result<Background> {
        let program = command.get_program().to_string_lossy().into_owned();
        let log = File::create(log).with_context(|| format!("create {}", log.display()))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("start {program} (Debian: {package})"))?;
        Ok(Background { child })
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let pid = self.child.id().to_string();
        let _ = Command::new("kill").args(["-TERM", &pid]).status();
        let deadline = Instant::now() + STOP_TIMEOUT;
        while Instant::now() < deadline {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return;
            }
            thread::sleep(POLL_INTERVAL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub async fn wait_for_listener(host: &str, port: u16) -> Result<()> {
    let deadline = Instant::now() + LISTEN_TIMEOUT;
    while TcpStream::connect((host, port)).await.is_err() {
        ensure!(Instant::now() < deadline, "nothing listens on {host}:{port} within {LISTEN_TIMEOUT:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_terminates_the_server() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sleep");
        command.arg("60");
        let server = Background::start(command, "coreutils", &dir.path().join("log")).unwrap();
        let proc_dir = format!("/proc/{}", server.child.id());
        assert!(Path::new(&proc_dir).exists());

        drop(server);

        assert!(!Path::new(&proc_dir).exists());
    }
}
