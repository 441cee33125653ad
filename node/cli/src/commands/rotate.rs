//! `atoll cluster rotate`: rotates the cluster secret, the CA or the SSH host key.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use atoll_api_rest::Cluster;
use reqwest::Method;

use crate::args::{ApiArgs, Rotate};
use crate::client::Client;
use crate::output::print_line;
use crate::terminal;

/// How long to wait for all nodes to adopt the new CA. Running nodes need a few seconds.
const CA_ROTATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Rotate {
    /// Expands `All` into individual keys. The secret comes first because it encrypts the others.
    fn expand(self) -> Vec<Rotate> {
        match self {
            Rotate::All => vec![Rotate::Secret, Rotate::SshHostKey, Rotate::Ca],
            key => vec![key],
        }
    }

    /// Describes the effect of the rotation on a terminal.
    fn effect(self) -> &'static str {
        match self {
            Rotate::Secret => "Preview tokens, preview cookies and signed file URLs become invalid.",
            Rotate::Ca => {
                "Join tokens become invalid. Clients need the new ca.pem from a node's data directory."
            }
            Rotate::SshHostKey => "SSH clients warn about the host key until you run `ssh-keygen -R HOST`.",
            Rotate::All => "",
        }
    }

    /// Returns the key's name in the API, and the stable description of its effect in piped output.
    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Rotate::Secret => (
                "secret",
                "preview tokens, signed links to files, and browsers' access to previews; clients ask for new ones",
            ),
            Rotate::Ca => {
                ("ca", "join tokens; clients that trust ca.pem need the new one of any node's data folder")
            }
            Rotate::SshHostKey => {
                ("ssh-host-key", "SSH clients' memory of the host: they warn, until `ssh-keygen -R HOST`")
            }
            Rotate::All => ("all", ""),
        }
    }
}

pub async fn run(selection: Rotate, dry_run: bool, api: &ApiArgs) -> Result<()> {
    let client = Client::new(api)?;
    for key in selection.expand() {
        let (name, invalidated) = key.describe();
        if !dry_run {
            client.send(Method::POST, &format!("/cluster/rotate/{name}"), None).await?;
            if key == Rotate::Ca {
                wait_for_ca_rotation(&client).await?;
            }
        }
        match (terminal::is_attached(), dry_run) {
            (true, true) => print_line(format_args!("Would rotate {name}. {}", key.effect())),
            (true, false) => terminal::success(format_args!("Rotated {name}. {}", key.effect())),
            (false, true) => print_line(format_args!("{name}: would end {invalidated}")),
            (false, false) => print_line(format_args!("{name}: replaced. This has ended {invalidated}")),
        }
    }
    Ok(())
}

async fn wait_for_ca_rotation(client: &Client) -> Result<()> {
    let (start, mut reported) = (Instant::now(), Vec::new());
    loop {
        let cluster = client.send(Method::GET, "/cluster", None).await?;
        let cluster: Cluster = serde_json::from_value(cluster).context("cannot parse the cluster status")?;
        let pending = cluster.ca_awaits;
        if pending.is_empty() {
            return Ok(());
        }
        let names = pending.join(", ");
        if start.elapsed() > CA_ROTATION_TIMEOUT {
            bail!(
                "the CA rotation is waiting for {names}. It continues automatically when they return; remove \
                 permanently lost nodes with `atoll cluster remove-node`"
            );
        }
        if pending != reported {
            print_line(format_args!("ca: waiting for {names}"));
            reported = pending;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
