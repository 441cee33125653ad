//! `atoll sandbox`.

mod changes;
mod events;
mod exec;
mod filter;
mod fork;
mod forward;
mod lifecycle;
mod node_names;
mod open;
mod remote_command;
pub(crate) mod run;
mod ssh;
mod ssh_tokens;
pub(crate) mod top;

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use atoll_api::durability::wakes_on_request;
use atoll_api::percent;
use atoll_api_rest::SandboxState::{Archived, Paused, Stopped};
use reqwest::Method;
use serde::{Deserialize, Serialize};

use self::exec::Streams;
use self::lifecycle::Transition;
use self::node_names::NodeNames;
use self::remote_command::RemoteCommand;
use self::ssh::{HOST, SshConfig};
use super::{egress, sandbox_create};
use crate::args::{ExecArgs, Output, SandboxArgs, SandboxCommand, ShowArgs};
use crate::client::responses::{Link, Page, Sandbox};
use crate::client::{Client, Received, parse, partial};
use crate::output::{Table, print_line, print_output, show};
use crate::{interrupt, terminal, views};

pub async fn run(command: SandboxCommand) -> Result<ExitCode> {
    match command {
        SandboxCommand::Create(args) => sandbox_create::run(*args).await?,
        SandboxCommand::List { json, filter, show: ShowArgs { output, api } } => {
            let output = if json { Some(Output::Json) } else { output };
            list(&Client::new(&api)?, &filter::to_query(&filter)?, output).await?;
        }
        SandboxCommand::Info { sandbox, show: ShowArgs { output, api } } => {
            let client = Client::new(&api)?;
            let info = client.send(Method::GET, &path(&sandbox, ""), None).await?;
            match terminal::wants_view(output) {
                true => {
                    let info: Sandbox = parse(info)?;
                    views::sandboxes::info(&info, NodeNames::fetch(&client).await.of(&info));
                }
                false => show(output.unwrap_or(Output::Json), &info, || Table::from_fields(&info))?,
            }
        }
        SandboxCommand::Exec(args) => return execute(*args).await,
        SandboxCommand::Events { sandbox, show } => events::run(&sandbox, show).await?,
        SandboxCommand::Open(args) => return open::run(args).await,
        SandboxCommand::Forward { sandbox, ports, api } => {
            return forward::run(&Client::new(&api)?, &sandbox, &ports).await;
        }
        SandboxCommand::Ssh(SandboxArgs { sandbox, api }) => {
            return SshConfig::prepare(&Client::new(&api)?, &sandbox).await?.exec("ssh", &[], &[HOST]);
        }
        SandboxCommand::SshToken(command) => ssh_tokens::run(command).await?,
        SandboxCommand::Cp { from, to, api } => return copy(&Client::new(&api)?, &from, &to).await,
        SandboxCommand::Logs(SandboxArgs { sandbox, api }) => {
            let client = Client::new(&api)?;
            let url = toolbox_url(&client, &sandbox, "/process/session/entrypoint/logs").await?;
            print_output(&client.get_text(&url).await?);
        }
        SandboxCommand::Egress(args) => egress::log(args).await?,
        SandboxCommand::EgressPolicy { sandbox, args } => egress::sandbox_policy(&sandbox, &args).await?,
        SandboxCommand::Ports { sandbox, show: ShowArgs { output, api } } => {
            ports(&Client::new(&api)?, &sandbox, output).await?;
        }
        SandboxCommand::Url { sandbox, port, ttl_s, api } => {
            let path = path(&sandbox, &format!("/ports/{port}/signed-preview-url?expiresInSeconds={ttl_s}"));
            let signed: Link = Client::new(&api)?.get(&path).await?;
            print_line(&signed.url);
            open::suggest_for(&signed.url, &sandbox, port);
        }
        SandboxCommand::Start(args) => lifecycle::run(&args, Transition::Start).await?,
        SandboxCommand::Stop(args) => lifecycle::run(&args, Transition::Stop).await?,
        SandboxCommand::Pause(args) => lifecycle::run(&args, Transition::Pause).await?,
        SandboxCommand::Archive(args) => lifecycle::run(&args, Transition::Archive).await?,
        SandboxCommand::Delete { selection, yes } => {
            lifecycle::run(&selection, Transition::Delete { is_confirmed: yes }).await?;
        }
        SandboxCommand::Resize(args) => changes::resize(args).await?,
        SandboxCommand::Label(args) => changes::label(args).await?,
        SandboxCommand::Snapshot(args) => changes::snapshot(args).await?,
        SandboxCommand::Fork(args) => fork::run(args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn execute(args: ExecArgs) -> Result<ExitCode> {
    let command =
        RemoteCommand::new(&args.command, sandbox_create::read_env(&args.environment)?, &args.process)?;
    let client = Client::new(&args.api)?;
    if let Some(options) = ssh::options(args.stdio) {
        let config = SshConfig::prepare(&client, &args.sandbox).await?;
        return config.exec("ssh", options, &[HOST, &command.for_ssh(&client, &args.sandbox).await?]);
    }
    let streams = if args.separate_stderr { Streams::Separate } else { Streams::Merged };
    let toolbox = toolbox_url(&client, &args.sandbox, "").await?;
    interrupt::with_cleanup(async |cancel| exec::run(&client, &toolbox, &command, streams, cancel).await)
        .await
}

pub(super) fn path(sandbox: &str, suffix: &str) -> String {
    format!("/sandbox/{}{suffix}", percent::encode(sandbox))
}

async fn list(client: &Client, query: &str, output: Option<Output>) -> Result<()> {
    let (mut items, mut documents, wants_view) = (Vec::new(), Vec::new(), terminal::wants_view(output));
    let unreachable_regions = for_each_sandbox(client, query, |item| {
        if wants_view || output.is_some() {
            items.push(item.typed);
            documents.push(item.json);
        } else {
            let Sandbox { id, state, target, name, .. } = item.typed;
            print_line(format_args!("{id}  {state:<10} {target:<8} {name}"));
        }
        Ok(())
    })
    .await?;
    if wants_view && items.is_empty() && !query.is_empty() {
        print_line("No sandboxes match.");
    } else if wants_view {
        views::sandboxes::list(&items);
    } else if let Some(output) = output {
        let rows = items.into_iter().map(|item| [item.id, item.state.to_string(), item.target, item.name]);
        show(output, &documents, || Table::new(["ID", "STATE", "REGION", "NAME"], rows))?;
    }
    partial::warnings(&unreachable_regions, "sandboxes").for_each(terminal::warn);
    Ok(())
}

/// Calls `callback` for every sandbox that matches `filter`, in the API's order. Returns the regions that are
/// missing from any page.
pub async fn for_each_sandbox(
    client: &Client,
    filter: &str,
    mut callback: impl FnMut(Received<Sandbox>) -> Result<()>,
) -> Result<BTreeSet<String>> {
    let (mut cursor, mut unreachable_regions) = (String::new(), BTreeSet::new());
    loop {
        let (page, regions) = client.get_list(&format!("/sandbox?limit=200{filter}{cursor}")).await?;
        unreachable_regions.extend(regions);
        let page: Page<Received<Sandbox>> = parse(page)?;
        page.items.into_iter().try_for_each(&mut callback)?;
        match page.next_cursor.as_deref() {
            Some(next) => cursor = format!("&cursor={}", percent::encode(next)),
            None => return Ok(unreachable_regions),
        }
    }
}

/// An entry in the output of `atoll sandbox ports`.
#[derive(Serialize)]
struct Port {
    port: u64,
    url: String,
}

#[derive(Deserialize)]
struct ListeningPorts {
    ports: Vec<u64>,
}

async fn ports(client: &Client, sandbox: &str, output: Option<Output>) -> Result<()> {
    let url = toolbox_url(client, sandbox, "/port").await?;
    let listening: ListeningPorts = parse(client.send_to(Method::GET, &url, None).await?)?;
    let mut ports = Vec::new();
    for port in listening.ports {
        let preview = path(sandbox, &format!("/ports/{port}/preview-url"));
        let Link { url } = client.get(&preview).await?;
        ports.push(Port { port, url });
    }
    if terminal::wants_view(output) {
        if ports.is_empty() {
            print_line("No listening ports. Start a server in the sandbox to get a preview URL.");
            return Ok(());
        }
        ports.sort_by_key(|port| port.port);
    }
    let rows = ports.iter().map(|port| [port.port.to_string(), port.url.clone()]);
    show(output.unwrap_or(Output::Table), &ports, || Table::new(["PORT", "ADDRESS"], rows))
}

/// Fetches a sandbox, and fails if it must be started before it accepts connections.
pub(super) async fn find_running(client: &Client, sandbox: &str) -> Result<Sandbox> {
    let info: Sandbox = client.get(&path(sandbox, "")).await?;
    let state = &info.state;
    if state.is_any(&[Stopped, Paused, Archived]) && wakes_on_request(&info.labels) != Ok(true) {
        let name = terminal::quote(sandbox);
        return Err(
            client.error(format!("the sandbox is {state}; start it with `atoll sandbox start {name}`"))
        );
    }
    Ok(info)
}

pub(super) async fn toolbox_url(client: &Client, sandbox: &str, suffix: &str) -> Result<String> {
    let info = find_running(client, sandbox).await?;
    Ok(format!("{}/{}{suffix}", info.toolbox_proxy_url, info.id))
}

/// Copies files with scp. One of `from` and `to` is `SANDBOX:PATH`, and the other is a local path.
async fn copy(client: &Client, from: &str, to: &str) -> Result<ExitCode> {
    let split = |side: &str| side.split_once(':').map(|(name, path)| (name.to_owned(), path.to_owned()));
    // On Windows, this includes `C:\dir`.
    let has_root = |path: &str| std::path::Path::new(path).has_root();
    let is_local = |side: &str| has_root(side) || side.starts_with('.') || !side.contains(':');
    let (sandbox, is_upload) = match (is_local(from), is_local(to)) {
        (true, false) => (to, true),
        (false, true) => (from, false),
        _ => bail!("one path must be SANDBOX:PATH, and the other must be local"),
    };
    let (name, path) = split(sandbox).context("expected SANDBOX:PATH")?;
    let ssh = SshConfig::prepare(client, &name).await?;
    let remote = format!("{HOST}:{path}");
    // Without the `./` prefix, scp would parse a local path with a colon as `HOST:PATH`.
    let local = |path: &str| if has_root(path) { path.to_owned() } else { format!("./{path}") };
    let (from, to) = if is_upload { (local(from), remote) } else { (remote, local(to)) };
    ssh.exec("scp", &["-r", "-q"], &[&from, &to])
}
