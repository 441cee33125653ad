//! `atoll sandbox open`: opens a port in a browser, through a preview URL if that works and through SSH otherwise.

use std::io::IsTerminal;
use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use atoll_api_rest::SignedPortPreviewUrl;
use reqwest::Method;
use serde::Deserialize;

use super::ssh::{HOST, SshConfig};
use super::{forward, path, toolbox_url};
use crate::args::{OpenArgs, PortMapping};
use crate::client::address::is_loopback_url;
use crate::client::http::Roots;
use crate::client::preview_hosts::PreviewHosts;
use crate::client::probe::NodeConfig;
use crate::client::{Client, parse};
use crate::commands::manual::{open_url, url_opener};
use crate::output::print_line;
use crate::terminal;

const URL_TTL_S: u32 = 3600;

#[derive(Deserialize)]
struct ListeningPorts {
    ports: Vec<u16>,
}

pub async fn run(OpenArgs { sandbox, port, forward: must_forward, api }: OpenArgs) -> Result<ExitCode> {
    let client = Client::new(&api)?;
    // This also reports a sandbox that is not running.
    let ports_url = toolbox_url(&client, &sandbox, "/port").await?;
    let port = match port {
        Some(port) => port,
        None => {
            let listening: ListeningPorts = parse(client.send_to(Method::GET, &ports_url, None).await?)?;
            only_port(&listening.ports)?
        }
    };
    if must_forward || !previews_work(&client).await? {
        return open_forwarded(&client, &sandbox, port).await;
    }
    let route = path(&sandbox, &format!("/ports/{port}/signed-preview-url?expiresInSeconds={URL_TTL_S}"));
    let signed: SignedPortPreviewUrl = parse(client.send(Method::GET, &route, None).await?)?;
    // The desktop's opener also runs files and the handlers of other schemes.
    ensure!(
        matches!(signed.url.split_once("://"), Some(("http" | "https", _))),
        "the cluster returned a preview URL that is not an HTTP URL; use --forward"
    );
    open_url(&signed.url);
    Ok(ExitCode::SUCCESS)
}

/// Tells a user on a terminal about the limits of a path-based preview URL.
pub(super) fn suggest_for(url: &str, sandbox: &str, port: u16) {
    if terminal::is_attached() && url.ends_with(&format!("/{port}/")) {
        let sandbox = terminal::quote(sandbox);
        eprintln!("Without a preview domain, absolute paths such as /app.js do not load.");
        eprintln!("For such pages, run `atoll sandbox open {sandbox} {port}`.");
    }
}

fn only_port(ports: &[u16]) -> Result<u16> {
    match ports {
        [] => bail!("the sandbox has no listening port; start a server in it first"),
        [port] => Ok(*port),
        _ => bail!("the sandbox listens on the ports {ports:?}; add the port to the command"),
    }
}

/// Path-based previews do not count, because they break absolute paths, cookies and storage.
async fn previews_work(client: &Client) -> Result<bool> {
    let config: NodeConfig = parse(client.send(Method::GET, "/config", None).await?)?;
    Ok(match PreviewHosts::of(&config) {
        PreviewHosts::Localhost { is_https } => !is_https && is_loopback_url(&client.node().await.api_url),
        // A browser does not know the CA that the login has pinned.
        hosts => hosts.serve_https(Roots::System).await,
    })
}

async fn open_forwarded(client: &Client, sandbox: &str, port: u16) -> Result<ExitCode> {
    let ssh = SshConfig::prepare(client, sandbox).await?;
    let local = forward::bind(&PortMapping { local: 0, remote: port })?.local_addr()?;
    let url = format!("http://{local}/");
    print_line(&url);
    eprintln!("Forwarding port {port} through SSH. Press Ctrl-C to stop.");
    let mut extra = vec![format!("-L{local}:localhost:{port}")];
    if let Some(opener) = url_opener().filter(|_| std::io::stdout().is_terminal()) {
        // ssh runs this command once it listens, and forwards nothing until the command returns.
        let background = if cfg!(windows) { "" } else { " >/dev/null 2>&1 &" };
        extra.push("-oPermitLocalCommand=yes".to_owned());
        extra.push(format!("-oLocalCommand={opener} {url}{background}"));
    }
    let mut options: Vec<&str> = forward::SSH_OPTIONS.to_vec();
    options.extend(extra.iter().map(String::as_str));
    ssh.exec("ssh", &options, &[HOST])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_optional_only_if_exactly_one_is_listening() {
        assert_eq!(only_port(&[3000]).unwrap(), 3000);
        assert!(only_port(&[]).unwrap_err().to_string().contains("start a server"));
        assert!(only_port(&[80, 5432]).unwrap_err().to_string().contains("80, 5432"));
    }
}
