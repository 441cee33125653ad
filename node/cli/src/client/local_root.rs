//! Lets root administer the cluster through this machine's node, if there is no login.

use std::io::{BufRead, BufReader, Read};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_common::config::{SYSTEM_CONFIG, Settings};
use atoll_common::local_access::{LocalAccess, ROOT_SOCKET};

use super::config::{ClientConfig, DEFAULT_SOURCE};
use crate::args::{ClusterCommand, Command};

const PACKAGED_DATA_DIR: &str = "/var/lib/atoll";
const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: u64 = 4096;

static IS_ALLOWED: AtomicBool = AtomicBool::new(false);
/// The key is valid while the connection is open, which is until this process exits.
static CONNECTION: OnceLock<(UnixStream, LocalAccess)> = OnceLock::new();

/// Allows the fallback for administrative commands. Other commands pass their key on, or derive tokens from it.
pub fn allow_for(command: &Command) {
    let is_allowed = match command {
        Command::Cluster(command) => !matches!(command, ClusterCommand::Check(_)),
        Command::Status(_) | Command::Node(_) | Command::Region(_) | Command::Key(_) => true,
        _ => false,
    };
    IS_ALLOWED.store(is_allowed && rustix::process::geteuid().is_root(), Ordering::Relaxed);
}

/// Selects this machine's node if the user has chosen neither a cluster nor a key.
pub(super) fn complete(config: ClientConfig) -> Result<ClientConfig> {
    if IS_ALLOWED.load(Ordering::Relaxed)
        && config.key.is_none()
        && config.source == DEFAULT_SOURCE
        && let Some(socket) = data_dir().map(|dir| dir.join(ROOT_SOCKET))
        && socket.exists()
    {
        return connect(&socket);
    }
    Ok(config)
}

fn data_dir() -> Option<PathBuf> {
    let path = Path::new(SYSTEM_CONFIG);
    match Settings::load(path) {
        Ok(settings) => settings.get("data_dir")?.as_str().map(PathBuf::from),
        // A running node is unaffected by a mistake in its file.
        Err(_) => path.exists().then(|| PathBuf::from(PACKAGED_DATA_DIR)),
    }
}

pub fn connect(socket: &Path) -> Result<ClientConfig> {
    if let Some((_, access)) = CONNECTION.get() {
        return Ok(client_config(access));
    }
    let connection = request_access(socket).with_context(|| {
        format!(
            "this machine's node does not respond on {}; start it, or run `atoll login` to use another node",
            socket.display()
        )
    })?;
    Ok(client_config(&CONNECTION.get_or_init(|| connection).1))
}

fn request_access(socket: &Path) -> Result<(UnixStream, LocalAccess)> {
    let stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(&stream).take(MAX_RESPONSE_BYTES).read_line(&mut line)?;
    Ok((stream, serde_json::from_str(&line).context("the node has denied access; see its log")?))
}

pub fn client_config(access: &LocalAccess) -> ClientConfig {
    ClientConfig {
        base: access.api_url(),
        source: "this machine's node".to_owned(),
        key: Some(access.api_key.clone()),
        ca_cert: None,
        known_nodes: None,
    }
}
