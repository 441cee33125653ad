//! `atoll service`: manages a sandbox's services.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use atoll_api::services::{Service, ServiceLogs, ServiceState, validate_name};
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::sandbox_create::parse_pairs;
use super::sandboxes;
use crate::args::{Output, ServiceArgs, ServiceCommand, SetServiceArgs, ShowArgs};
use crate::client::{Client, Received};
use crate::output::{Table, print_output, show, state_name};
use crate::terminal::{self, Cell};

const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait per request, after which the command checks whether waiting is still useful.
const WAIT_STEP_SECONDS: u64 = 2;
/// A command that has exited successfully this often without becoming ready is not going to stay in the foreground.
const EARLY_EXITS_MAX: u32 = 3;
const HEADINGS: [&str; 6] = ["NAME", "STATE", "PORT", "RESTARTS", "SOURCE", "COMMAND"];

pub async fn run(command: ServiceCommand) -> Result<()> {
    match command {
        ServiceCommand::Set(args) => set(*args).await,
        ServiceCommand::List { sandbox, show } => list(&sandbox, show).await,
        ServiceCommand::Logs { service, follow, timestamps } => {
            ServiceClient::new(service)?.print_logs(follow, timestamps).await
        }
        ServiceCommand::Restart { service, wait } => {
            let client = ServiceClient::new(service)?;
            client.wait_until_ready(client.send(Method::POST, "/restart", None).await?, wait).await
        }
        ServiceCommand::Delete(service) => {
            let client = ServiceClient::new(service)?;
            client.send::<Value>(Method::DELETE, "", None).await?;
            terminal::success(format_args!("Deleted service {}", client.name));
            Ok(())
        }
    }
}

async fn set(args: SetServiceArgs) -> Result<()> {
    let command = match args.command.as_slice() {
        [line] => line.clone(),
        words => shlex::try_join(words.iter().map(String::as_str))?,
    };
    let spec = json!({
        "command": command,
        "cwd": args.cwd,
        "env": parse_pairs(&args.env)?,
        "user": args.user,
        "port": args.port,
        "readyCommand": args.ready_command,
        "restart": args.restart,
    });
    let client = ServiceClient::new(args.service)?;
    client.wait_until_ready(client.send(Method::PUT, "", Some(spec)).await?, args.wait).await
}

async fn list(sandbox: &str, ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let services = Client::new(&api)?.send(Method::GET, &sandboxes::path(sandbox, "/services"), None).await?;
    let services: Received<Vec<Service>> =
        serde_json::from_value(services).context("the response is not a list of services")?;
    if !terminal::wants_view(output) {
        // The plain table has no column for errors.
        for service in &services {
            for problem in oom_kills(service).into_iter().chain(service.error.clone()) {
                terminal::warn(format_args!("{}: {problem}", service.name));
            }
        }
        return show(output.unwrap_or(Output::Table), &services, || {
            Table::new(HEADINGS, services.iter().map(row))
        });
    }
    let rows = services.iter().map(|service| {
        let [name, _, port, restarts, source, command] = row(service).map(Cell::new);
        let detail = service.error.as_ref().map_or(command, Cell::error);
        let state = state_name(service.state);
        let state = match oom_kills(service) {
            Some(kills) => Cell::error(format!("{state} ({kills})")),
            None => Cell::state(&state),
        };
        [name, state, port, restarts, source, detail]
    });
    terminal::Table::new(HEADINGS, rows)
        .print_or("No services. Add one with `atoll service set SANDBOX NAME COMMAND`.");
    Ok(())
}

fn row(service: &Service) -> [String; 6] {
    let spec = service.spec.clone().unwrap_or_default();
    [
        service.name.clone(),
        state_name(service.state),
        spec.port.map_or("-".to_owned(), |port| port.to_string()),
        service.restarts.to_string(),
        state_name(service.source),
        spec.command,
    ]
}

fn oom_kills(service: &Service) -> Option<String> {
    service.oom_kills.map(|kills| terminal::count(kills.into(), "OOM kill"))
}

fn keeps_exiting(service: &Service) -> bool {
    service.state == ServiceState::Backoff
        && service.exit_code == Some(0)
        && service.restarts >= EARLY_EXITS_MAX
}

/// An API client for one service.
struct ServiceClient {
    client: Client,
    sandbox: String,
    name: String,
}

impl ServiceClient {
    fn new(ServiceArgs { sandbox, name, api }: ServiceArgs) -> Result<ServiceClient> {
        validate_name(&name).map_err(anyhow::Error::msg)?;
        Ok(ServiceClient { client: Client::new(&api)?, sandbox, name })
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        suffix: &str,
        body: Option<Value>,
    ) -> Result<T> {
        let path = sandboxes::path(&self.sandbox, &format!("/services/{}{suffix}", self.name));
        serde_json::from_value(self.client.send(method, &path, body).await?).context("unexpected response")
    }

    async fn wait_until_ready(&self, mut service: Service, seconds: u32) -> Result<()> {
        let started = Instant::now();
        while service.state.is_pending()
            && !keeps_exiting(&service)
            && let remaining @ 1.. = u64::from(seconds).saturating_sub(started.elapsed().as_secs())
        {
            let query = format!("?wait={}", remaining.min(WAIT_STEP_SECONDS));
            service = self.send(Method::GET, &query, None).await?;
        }
        let (ServiceClient { sandbox, name, .. }, state) = (self, state_name(service.state));
        if service.state == ServiceState::Failed || seconds > 0 && service.state.is_pending() {
            let exit = service.exit_code.map(|code| match code {
                0 => "exit code 0; the command must stay in the foreground".to_owned(),
                _ => format!("exit code {code}"),
            });
            let reason = service.error.or(exit).unwrap_or(state);
            bail!("service {name} is not ready ({reason}); see `atoll service logs {sandbox} {name}`");
        }
        if let Some(error) = service.error.filter(|_| service.state == ServiceState::Exited) {
            terminal::warn(error);
        }
        terminal::success(format_args!("Service {name}: {state}"));
        Ok(())
    }

    async fn print_logs(&self, follow: bool, timestamps: bool) -> Result<()> {
        let mut offset = 0;
        loop {
            let logs: ServiceLogs = self
                .send(Method::GET, &format!("/logs?offset={offset}&timestamps={timestamps}"), None)
                .await?;
            if logs.truncated {
                eprintln!("[atoll] earlier output was discarded");
            }
            print_output(&logs.text);
            if !follow {
                return Ok(());
            }
            offset = logs.next_offset;
            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
    }
}
