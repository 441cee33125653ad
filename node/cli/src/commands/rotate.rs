//! `atoll cluster rotate`: rotates the cluster secret, the CA or the SSH host key.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use atoll_api_rest::Cluster;
use reqwest::Method;

use crate::args::{ApiArgs, Rotate};
use crate::client::Client;
use crate::output::say;

/// How long to wait for all nodes to adopt the new CA. Running nodes need a few seconds.
const CA_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(500);

impl Rotate {
    /// Expands `All` into individual keys. The secret comes first because it encrypts the others.
    fn parts(self) -> Vec<Rotate> {
        match self {
            Rotate::All => vec![Rotate::Secret, Rotate::SshHostKey, Rotate::Ca],
            one => vec![one],
        }
    }

    /// Returns the key's name in the API, and a description of what its rotation invalidates.
    fn about(self) -> (&'static str, &'static str) {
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

pub async fn run(what: Rotate, dry_run: bool, api: &ApiArgs) -> Result<()> {
    let client = Client::new(api)?;
    for part in what.parts() {
        let (name, ends) = part.about();
        if dry_run {
            say(format_args!("{name}: would end {ends}"));
            continue;
        }
        client.send(Method::POST, &format!("/cluster/rotate/{name}"), None).await?;
        if part == Rotate::Ca {
            follow_ca(&client).await?;
        }
        say(format_args!("{name}: replaced. This has ended {ends}"));
    }
    Ok(())
}

async fn follow_ca(client: &Client) -> Result<()> {
    let (began, mut told) = (Instant::now(), Vec::new());
    loop {
        let cluster = client.send(Method::GET, "/cluster", None).await?;
        let cluster: Cluster = serde_json::from_value(cluster).context("cannot parse the cluster status")?;
        let late = cluster.ca_awaits;
        if late.is_empty() {
            return Ok(());
        }
        let names = late.join(", ");
        if began.elapsed() > CA_WITHIN {
            bail!(
                "the CA rotation is waiting for {names}. It continues automatically when they return; remove \
                 permanently lost nodes with `atoll cluster remove-node`"
            );
        }
        if late != told {
            say(format_args!("ca: waiting for {names}"));
            told = late;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
