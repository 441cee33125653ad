//! `atoll cluster domain enable | status | disable`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use atoll_api::cluster_domain::DomainName;
use atoll_api_rest::{AcmeExternalAccount, ClusterDomain, ClusterDomainAcme, ClusterDomainSettings};
use reqwest::{Method, StatusCode};

use crate::args::{ClusterDomainCommand, DomainStatusArgs, EnableDomainArgs, Output};
use crate::client::{Client, Received, error_status, parse};
use crate::output::{Table, print_line, show};
use crate::progress::with_spinner;
use crate::terminal;

const PATH: &str = "/cluster/domain";
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub async fn run(command: ClusterDomainCommand) -> Result<()> {
    match command {
        ClusterDomainCommand::Enable(args) => enable(&args).await,
        ClusterDomainCommand::Status(args) => report(&Client::new(&args.show.api)?, &args).await,
        ClusterDomainCommand::Disable(api) => {
            Client::new(&api)?.send(Method::DELETE, PATH, None).await?;
            print_line("The cluster has no domain now. Delete its NS and glue records from the parent zone.");
            Ok(())
        }
    }
}

async fn enable(args: &EnableDomainArgs) -> Result<()> {
    let client = Client::new(&args.status.show.api)?;
    let current = match fetch(&client).await {
        Err(error) if error_status(&error) == Some(StatusCode::NOT_FOUND) => None,
        current => Some(current?.typed.settings),
    };
    let read = |path| std::fs::read_to_string(path).context("read --acme-ca-file");
    let mut settings = merge(current, args, args.acme_ca_file.as_ref().map(read).transpose()?);
    if let (Some(acme), Some(key_id), Some(path)) = (&mut settings.acme, &args.eab_key_id, &args.eab_key_file)
    {
        let key = std::fs::read_to_string(path).context("read --eab-key-file")?;
        acme.external_account = Some(AcmeExternalAccount { key_id: key_id.clone(), key });
    }
    client.send(Method::PUT, PATH, Some(serde_json::to_value(settings)?)).await?;
    // Nodes open their ports within a second.
    tokio::time::sleep(POLL_INTERVAL).await;
    report(&client, &args.status).await
}

/// Applies the options to the current settings. The cluster itself keeps its name servers unless they are given.
fn merge(
    current: Option<ClusterDomainSettings>,
    args: &EnableDomainArgs,
    ca_pem: Option<String>,
) -> ClusterDomainSettings {
    let default_acme = ClusterDomainAcme {
        directory: LETS_ENCRYPT.into(),
        email: None,
        ca_pem: None,
        external_account: None,
    };
    let wants_acme = current.is_none() || args.acme.is_some() || args.email.is_some() || ca_pem.is_some();
    let ClusterDomainSettings { mut addresses, ssh_port, acme, .. } = current.unwrap_or_default();
    for given in &args.addresses {
        addresses.insert(given.node.clone(), given.addresses.iter().map(ToString::to_string).collect());
    }
    addresses.retain(|_, addresses| !addresses.is_empty());
    let acme = acme.or(wants_acme.then_some(default_acme)).filter(|_| !args.no_acme).map(|before| {
        let directory = args.acme.clone().unwrap_or_else(|| before.directory.clone());
        ClusterDomainAcme {
            email: args.email.clone().or(before.email),
            ca_pem: ca_pem.or(before.ca_pem.filter(|_| directory == before.directory)),
            directory,
            external_account: None,
        }
    });
    let (name, name_servers) = (args.name.to_string(), args.name_servers.clone());
    ClusterDomainSettings { name, name_servers, addresses, ssh_port: args.ssh_port.or(ssh_port), acme }
}

async fn fetch(client: &Client) -> Result<Received<ClusterDomain>> {
    parse(client.send(Method::GET, PATH, None).await?)
}

fn works(domain: &ClusterDomain) -> bool {
    domain.delegated && (domain.certified || domain.settings.acme.is_none())
}

async fn report(client: &Client, args: &DomainStatusArgs) -> Result<()> {
    let mut domain = with_spinner("Checking the domain", fetch(client)).await?;
    let output = args.show.output.unwrap_or(Output::Table);
    // The operator needs the records before the wait can succeed.
    if output == Output::Table {
        print_line(records(&domain));
    }
    let deadline = Instant::now() + Duration::from_secs(args.wait.unwrap_or(0).into());
    while !works(&domain) && Instant::now() < deadline {
        let next = async {
            tokio::time::sleep(POLL_INTERVAL).await;
            fetch(client).await
        };
        domain = with_spinner("Waiting for the delegation and the certificate", next).await?;
    }
    show(output, &domain, || nodes(&domain))?;
    if output == Output::Table {
        print_line(summary(&domain)?);
        domain.problems.iter().for_each(terminal::warn);
    }
    ensure!(args.wait.is_none() || works(&domain), "{} does not work yet", domain.settings.name);
    Ok(())
}

/// Formats the records as lines of a zone file.
pub fn records(domain: &ClusterDomain) -> String {
    let width = domain.records.iter().map(|record| record.name.len()).max().unwrap_or(0);
    let lines =
        domain.records.iter().map(|it| format!("{:width$}  IN  {:4}  {}\n", it.name, it.kind, it.value));
    format!("The parent zone needs these records:\n\n{}", lines.collect::<String>())
}

fn nodes(domain: &ClusterDomain) -> Table {
    let rows = domain.nodes.iter().map(|node| {
        [
            node.name.clone(),
            node.region.clone(),
            if node.addresses.is_empty() { "-".into() } else { node.addresses.join(",") },
            node.name_server.clone().unwrap_or_else(|| "-".into()),
            node.fault.clone().unwrap_or_else(|| "serving".into()),
        ]
    });
    Table::new(["NODE", "REGION", "ADDRESSES", "NAME SERVER", "STATUS"], rows)
}

fn summary(domain: &ClusterDomain) -> Result<String> {
    let name: DomainName = domain.settings.name.parse()?;
    let delegation = if domain.delegated { "works" } else { "does not work yet" };
    let certificate = match &domain.settings.acme {
        None => "not ordered; nodes use their files or the cluster's CA".to_owned(),
        Some(acme) if domain.certified => format!("issued by {}", acme.directory),
        Some(_) if domain.active => "expired".to_owned(),
        Some(_) if domain.delegated => "not issued yet".to_owned(),
        Some(_) => "waiting for the delegation".to_owned(),
    };
    let urls = match domain.active {
        true => format!("{}/api, *.{}, {}", name.url(), name.preview_domain(), name.ssh_host()),
        false => "unchanged until the certificate is issued".to_owned(),
    };
    Ok(format!("\nDelegation:   {delegation}\nCertificate:  {certificate}\nAddresses:    {urls}"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Enable {
        #[command(flatten)]
        args: EnableDomainArgs,
    }

    fn merged(current: Option<&ClusterDomainSettings>, options: &str) -> ClusterDomainSettings {
        let words = ["enable", "box.example"].into_iter().chain(options.split_whitespace());
        merge(current.cloned(), &Enable::parse_from(words).args, None)
    }

    #[test]
    fn omitted_options_keep_their_values() {
        let first =
            merged(None, "--acme https://ca.example --address n1=192.0.2.1,2001:db8::1 --ssh-port 22");
        assert_eq!(merged(Some(&first), ""), first);
        assert!(merged(Some(&first), "--address n1=").addresses.is_empty());

        let private = merged(Some(&first), "--no-acme");
        assert_eq!(
            merged(Some(&private), "").acme,
            None,
            "no public CA is contacted without being asked for"
        );
        assert_eq!(merged(None, "").acme.unwrap().directory, LETS_ENCRYPT);
    }
}
