//! `atoll sandbox`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use atoll_api_rest::{CreateSandbox, SandboxVolume};
use atoll_common::percent::escaped;
use reqwest::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::ssh::{HOST, SshConfig};
use crate::args::{ApiArgs, CreateArgs, Output, SandboxArgs, SandboxCommand, ShowArgs};
use crate::client::{Client, str_field};
use crate::output::{Table, print_line, print_output, show};
use crate::progress::with_spinner;

pub async fn run(command: SandboxCommand) -> Result<ExitCode> {
    match command {
        SandboxCommand::Create(args) => create(*args).await?,
        SandboxCommand::List { json, show: ShowArgs { output, api } } => {
            list(&Client::new(&api)?, if json { Some(Output::Json) } else { output }).await?;
        }
        SandboxCommand::Info { sandbox, show: ShowArgs { output, api } } => {
            let info = Client::new(&api)?.send(Method::GET, &path(&sandbox, ""), None).await?;
            show(output.unwrap_or(Output::Json), &info, || Table::from_fields(&info))?;
        }
        SandboxCommand::Exec { interactive, tty, sandbox, command, api } => {
            let command = shell_command(&command);
            if interactive || tty {
                let options: &[&str] = if tty { &["-tt"] } else { &[] };
                let ssh = SshConfig::prepare(&Client::new(&api)?, &sandbox).await?;
                return ssh.exec("ssh", options, &[HOST, &command]);
            }
            return exec(&api, &sandbox, &command).await;
        }
        SandboxCommand::Ssh(SandboxArgs { sandbox, api }) => {
            return SshConfig::prepare(&Client::new(&api)?, &sandbox).await?.exec("ssh", &[], &[HOST]);
        }
        SandboxCommand::Cp { from, to, api } => return copy(&Client::new(&api)?, &from, &to).await,
        SandboxCommand::Logs(SandboxArgs { sandbox, api }) => {
            let client = Client::new(&api)?;
            let url = toolbox_url(&client, &sandbox, "/process/session/entrypoint/logs").await?;
            print_output(&client.get_text(&url).await?);
        }
        SandboxCommand::Ports { sandbox, show: ShowArgs { output, api } } => {
            ports(&Client::new(&api)?, &sandbox, output).await?;
        }
        SandboxCommand::Url { sandbox, port, ttl_s, api } => {
            let path = path(&sandbox, &format!("/ports/{port}/signed-preview-url?expiresInSeconds={ttl_s}"));
            let signed = Client::new(&api)?.send(Method::GET, &path, None).await?;
            print_line(str_field(&signed, "url")?);
        }
        SandboxCommand::Start(args) => change_state(&args, Method::POST, "/start").await?,
        SandboxCommand::Stop(args) => change_state(&args, Method::POST, "/stop").await?,
        SandboxCommand::Pause(args) => change_state(&args, Method::POST, "/pause").await?,
        SandboxCommand::Archive(args) => change_state(&args, Method::POST, "/archive").await?,
        SandboxCommand::Delete(args) => change_state(&args, Method::DELETE, "").await?,
        SandboxCommand::Fork { sandbox, name, api } => {
            let body = json!({ "name": name });
            let (client, path) = (Client::new(&api)?, path(&sandbox, "/fork"));
            let fork = with_spinner("copying the disk", client.send(Method::POST, &path, Some(body))).await?;
            print_line(str_field(&fork, "id")?);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn path(sandbox: &str, suffix: &str) -> String {
    format!("/sandbox/{}{suffix}", escaped(sandbox.as_bytes()))
}

async fn create(args: CreateArgs) -> Result<()> {
    let (client, body) = (Client::new(&args.api)?, create_body(&args)?);
    let sandbox =
        with_spinner("creating the sandbox", client.send(Method::POST, "/sandbox", Some(body))).await?;
    print_line(str_field(&sandbox, "id")?);
    if let Some(reason) = sandbox["errorReason"].as_str() {
        bail!("the sandbox is in state {}: {reason}", str_field(&sandbox, "state")?);
    }
    Ok(())
}

fn create_body(args: &CreateArgs) -> Result<Value> {
    let CreateArgs { name, snapshot, target, env, labels, volumes, secrets, .. } = args;
    let secrets = parse_pairs(secrets)?;
    let request = CreateSandbox {
        name: name.clone(),
        snapshot: snapshot.clone(),
        target: target.clone(),
        env: Some(parse_pairs(env)?),
        labels: Some(parse_pairs(labels)?),
        volumes: Some(volumes.iter().map(|volume| parse_mount(volume)).collect::<Result<_>>()?),
        secrets: (!secrets.is_empty()).then(|| vec![secrets]),
        cpu: args.cpu.map(i64::from),
        memory: args.memory.map(i64::from),
        disk: args.disk.map(i64::from),
        auto_stop_interval: args.auto_stop.map(i64::from),
        public: args.public.then_some(true),
        ..CreateSandbox::default()
    };
    Ok(serde_json::to_value(request)?)
}

fn parse_mount(volume: &str) -> Result<SandboxVolume> {
    let (spec, read_only) = match volume.strip_suffix(":ro") {
        Some(spec) => (spec, Some(true)),
        None => (volume, None),
    };
    let (name, path) = spec.split_once(':').with_context(|| format!("{volume}: expected VOLUME:/PATH"))?;
    Ok(SandboxVolume { volume_id: name.to_owned(), mount_path: path.to_owned(), subpath: None, read_only })
}

async fn list(client: &Client, output: Option<Output>) -> Result<()> {
    let mut items = Vec::new();
    let fields = ["id", "state", "target", "name"];
    for_each_sandbox(client, "", |item| {
        match output {
            Some(_) => items.push(item),
            None => {
                let [id, state, target, name] = fields.map(|field| str_field(&item, field));
                print_line(format_args!("{}  {:<10} {:<8} {}", id?, state?, target?, name?));
            }
        }
        Ok(())
    })
    .await?;
    if let Some(output) = output {
        let cell = |item: &Value, field| item[field].as_str().unwrap_or_default().to_owned();
        let rows = items.iter().map(|item| fields.map(|field| cell(item, field)));
        show(output, &items, || Table::new(["ID", "STATE", "REGION", "NAME"], rows))?;
    }
    Ok(())
}

/// Calls `callback` for every sandbox that matches `filter`, in the API's order.
pub async fn for_each_sandbox(
    client: &Client,
    filter: &str,
    mut callback: impl FnMut(Value) -> Result<()>,
) -> Result<()> {
    let mut cursor = String::new();
    loop {
        let mut page = client.send(Method::GET, &format!("/sandbox?limit=200{filter}{cursor}"), None).await?;
        let Value::Array(items) = page["items"].take() else { bail!("response has no items") };
        items.into_iter().try_for_each(&mut callback)?;
        match page["nextCursor"].as_str() {
            Some(next) => cursor = format!("&cursor={}", escaped(next.as_bytes())),
            None => return Ok(()),
        }
    }
}

/// An entry in the output of `atoll sandbox ports`.
#[derive(Serialize)]
struct Port {
    port: u64,
    url: String,
}

async fn ports(client: &Client, sandbox: &str, output: Option<Output>) -> Result<()> {
    let url = toolbox_url(client, sandbox, "/port").await?;
    let response = client.send_to(Method::GET, &url, None).await?;
    let mut ports = Vec::new();
    for port in response["ports"].as_array().into_iter().flatten().filter_map(Value::as_u64) {
        let preview = path(sandbox, &format!("/ports/{port}/preview-url"));
        let preview = client.send(Method::GET, &preview, None).await?;
        ports.push(Port { port, url: str_field(&preview, "url")?.to_owned() });
    }
    let rows = ports.iter().map(|port| [port.port.to_string(), port.url.clone()]);
    show(output.unwrap_or(Output::Table), &ports, || Table::new(["PORT", "ADDRESS"], rows))
}

async fn exec(api: &ApiArgs, sandbox: &str, command: &str) -> Result<ExitCode> {
    // The command may run for any length of time.
    let client = Client::without_timeout(api)?;
    let url = toolbox_url(&client, sandbox, "/process/execute").await?;
    let response = client.send_to(Method::POST, &url, Some(json!({ "command": command }))).await?;
    print_output(response["result"].as_str().unwrap_or_default());
    if response["truncated"] == true {
        eprintln!(
            "atoll: {} bytes in the middle were omitted; use exec -i for the full output",
            response["omittedBytes"]
        );
    }
    let code = response["exitCode"].as_i64().unwrap_or(1);
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

async fn toolbox_url(client: &Client, sandbox: &str, suffix: &str) -> Result<String> {
    let info = client.send(Method::GET, &path(sandbox, ""), None).await?;
    Ok(format!("{}/{}{suffix}", str_field(&info, "toolboxProxyUrl")?, str_field(&info, "id")?))
}

async fn change_state(args: &SandboxArgs, method: Method, suffix: &str) -> Result<()> {
    let (client, path) = (Client::new(&args.api)?, path(&args.sandbox, suffix));
    let sandbox = with_spinner("waiting for the sandbox", client.send(method, &path, None)).await?;
    print_line(format_args!("{}  {}", str_field(&sandbox, "id")?, str_field(&sandbox, "state")?));
    Ok(())
}

/// Copies files with scp. One of `from` and `to` is `SANDBOX:PATH`, and the other is a local path.
async fn copy(client: &Client, from: &str, to: &str) -> Result<ExitCode> {
    let split = |side: &str| side.split_once(':').map(|(name, path)| (name.to_owned(), path.to_owned()));
    let is_local = |side: &str| side.starts_with(['/', '.']) || !side.contains(':');
    let (sandbox, is_upload) = match (is_local(from), is_local(to)) {
        (true, false) => (to, true),
        (false, true) => (from, false),
        _ => bail!("one path must be SANDBOX:PATH, and the other must be local"),
    };
    let (name, path) = split(sandbox).context("expected SANDBOX:PATH")?;
    let ssh = SshConfig::prepare(client, &name).await?;
    let remote = format!("{HOST}:{path}");
    // Without the `./` prefix, scp would parse a local path with a colon as `HOST:PATH`.
    let local = |path: &str| if path.starts_with('/') { path.to_owned() } else { format!("./{path}") };
    let (from, to) = if is_upload { (local(from), remote) } else { (remote, local(to)) };
    ssh.exec("scp", &["-r", "-q"], &[&from, &to])
}

/// Builds a shell command. A single argument is used as is. Multiple arguments are quoted, so that the shell
/// preserves them.
fn shell_command(args: &[String]) -> String {
    match args {
        [text] => text.clone(),
        args => {
            args.iter().map(|arg| format!("'{}'", arg.replace('\'', r"'\''"))).collect::<Vec<_>>().join(" ")
        }
    }
}

fn parse_pairs(arguments: &[String]) -> Result<BTreeMap<String, String>> {
    let split = |argument: &String| {
        let (key, value) =
            argument.split_once('=').with_context(|| format!("{argument}: expected KEY=VALUE"))?;
        Ok((key.to_owned(), value.to_owned()))
    };
    arguments.iter().map(split).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_args(args: &[&str]) -> Vec<String> {
        args.iter().map(|arg| (*arg).to_owned()).collect()
    }

    #[test]
    fn single_argument_is_not_quoted() {
        assert_eq!(shell_command(&to_args(&["echo $HOME && ls"])), "echo $HOME && ls");
    }

    #[test]
    fn multiple_arguments_are_quoted() {
        assert_eq!(shell_command(&to_args(&["sh", "-c", "exit 7"])), "'sh' '-c' 'exit 7'");
        assert_eq!(shell_command(&to_args(&["echo", "it's"])), r"'echo' 'it'\''s'");
    }

    #[test]
    fn volume_argument_parses_name_path_and_read_only_flag() {
        let parse = |text: &str| {
            parse_mount(text).map(|volume| (volume.volume_id, volume.mount_path, volume.read_only))
        };
        assert_eq!(parse("data:/mnt/data").unwrap(), ("data".into(), "/mnt/data".into(), None));
        assert_eq!(parse("data:/mnt:ro").unwrap(), ("data".into(), "/mnt".into(), Some(true)));
        assert!(parse("data").is_err());
    }
}
