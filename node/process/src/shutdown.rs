//! Tells a shutdown of the machine from a restart of Atoll. Both send SIGTERM, but sandboxes outlive only a restart.
//!
//! systemd stops `atoll-shutdown.service` before the node and the runner, and that unit announces the shutdown.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_common::config::Config;

fn marker(config: &Config) -> PathBuf {
    config.state_dir().join("shutdown")
}

/// Makes the node and the runner save their sandboxes when they next exit. Does nothing if no runner has ever run.
pub fn announce(config: &Config) -> Result<()> {
    // An empty file needs no block on a full disk.
    let created = std::fs::write(marker(config), "");
    ignore_missing(created)
        .with_context(|| format!("create {}, which requires root", marker(config).display()))
}

pub fn is_announced(config: &Config) -> bool {
    marker(config).exists()
}

/// Returns the node's share of `runtime.shutdown_timeout_s`, in which it moves sandboxes and replicates their disks.
pub fn evacuation_timeout(config: &Config) -> Duration {
    config.runtime.shutdown_timeout() * 2 / 3
}

/// Returns the time that the node has left for the runner. The runner always gets its own share, because an operator
/// may stop it long after the announcement.
pub(crate) fn halt_timeout(config: &Config) -> Duration {
    let announced_at = marker(config).metadata().and_then(|metadata| metadata.modified());
    let elapsed = announced_at.ok().and_then(|time| time.elapsed().ok()).unwrap_or(Duration::MAX);
    config.runtime.shutdown_timeout() - elapsed.min(evacuation_timeout(config))
}

pub(crate) fn withdraw(config: &Config) -> Result<()> {
    ignore_missing(std::fs::remove_file(marker(config)))
        .with_context(|| format!("remove {}", marker(config).display()))
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::SystemTime;

    use atoll_common::config::Settings;

    use super::*;

    #[test]
    fn the_runner_gets_the_time_that_the_node_has_left() {
        let dir = tempfile::tempdir().unwrap();
        let text = format!(
            "name = 'n'\nregion = 'eu'\ndata_dir = '/nonexistent'\nlisten = {{ ssh = '[::]:1', mesh = '[::]:2' }}\n\
             runtime = {{ state_dir = '{}', shutdown_timeout_s = 240 }}",
            dir.path().display()
        );
        let config = text.parse::<Settings>().unwrap().resolve().unwrap();
        assert_eq!(evacuation_timeout(&config), Duration::from_secs(160));

        for (elapsed_s, expected_s) in [(0, 220..=240), (100, 120..=140), (3600, 80..=80)] {
            let announced_at = SystemTime::now() - Duration::from_secs(elapsed_s);
            File::create(marker(&config)).unwrap().set_modified(announced_at).unwrap();

            assert!(expected_s.contains(&halt_timeout(&config).as_secs()), "{elapsed_s}");
        }
    }
}
