//! `atoll cluster rotate`: rotates the cluster secret, the CA or the SSH host key.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use atoll_api_rest::Cluster;
use reqwest::Method;

use crate::args::{ApiArgs, Rotate};
use crate::client::Client;
use crate::output::print_line;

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

    /// Returns the key's name in the API, and a description of what its rotation invalidates.
    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Rotate::Secret => (
                "secret",
                "preview tokens, signed file URLs and preview cookies; clients must request new ones",
            ),
            Rotate::Ca => {
                ("ca", "join tokens; clients need a new `atoll cluster login-command`, or the new ca.pem")
            }
            Rotate::SshHostKey => {
                ("ssh-host-key", "known_hosts entries; SSH clients warn until you run `ssh-keygen -R HOST`")
            }
            Rotate::All => ("all", ""),
        }
    }
}

pub async fn run(selection: Rotate, dry_run: bool, api: &ApiArgs) -> Result<()> {
    let client = Client::new(api)?;
    for key in selection.expand() {
        let (name, invalidated) = key.describe();
        if dry_run {
            print_line(format_args!("{name}: would invalidate {invalidated}"));
            continue;
        }
        client.send(Method::POST, &format!("/cluster/rotate/{name}"), None).await?;
        if key == Rotate::Ca {
            wait_for_ca_rotation(&client).await?;
        }
        print_line(format_args!("{name}: replaced. This invalidated {invalidated}"));
    }
    if selection != Rotate::SshHostKey {
        eprintln!("This rotation revokes all join tokens, but no API keys or stored secrets.");
        eprintln!("After a compromise, review them with `atoll cluster credential list`.");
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
