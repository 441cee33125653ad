//! `atoll sandbox forward`: forwards loopback ports through the SSH gateway.

use std::net::{Ipv4Addr, TcpListener};
use std::process::ExitCode;

use anyhow::{Context, Result};

use super::ssh::{HOST, SshConfig};
use crate::args::PortMapping;
use crate::client::Client;
use crate::output::print_line;
use crate::terminal;

pub(super) const SSH_OPTIONS: [&str; 3] = ["-N", "-oExitOnForwardFailure=yes", "-oServerAliveInterval=30"];

pub async fn run(client: &Client, sandbox: &str, ports: &[PortMapping]) -> Result<ExitCode> {
    let ssh = SshConfig::prepare(client, sandbox).await?;
    // Binding first resolves port 0, and reports a port in use more clearly than ssh does.
    let listeners: Vec<TcpListener> = ports.iter().map(bind).collect::<Result<_>>()?;
    let mut forwards = Vec::new();
    for (listener, PortMapping { remote, .. }) in listeners.into_iter().zip(ports) {
        let local = listener.local_addr()?;
        drop(listener);
        print_line(format_args!("{local} -> {sandbox}:{remote}"));
        forwards.push(format!("-L{local}:localhost:{remote}"));
    }
    if terminal::is_attached() {
        eprintln!("Press Ctrl-C to stop forwarding.");
    }
    let mut options: Vec<&str> = SSH_OPTIONS.to_vec();
    options.extend(forwards.iter().map(String::as_str));
    ssh.exec("ssh", &options, &[HOST])
}

pub(super) fn bind(&PortMapping { local, remote }: &PortMapping) -> Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, local))
        .with_context(|| format!("cannot listen on port {local} (0:{remote} selects a free port)"))
}
