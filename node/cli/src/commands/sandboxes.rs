//! `atoll sandbox`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use atoll_api_rest::{CreateSandbox, SandboxVolume};
use atoll_common::percent::escaped;
use reqwest::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::ssh::{HOST, Way};
use crate::args::{ApiArgs, CreateArgs, Output, SandboxArgs, SandboxCommand, ShowArgs};
use crate::client::{Client, text};
use crate::output::{Table, pass_on, say, show};
use crate::progress::during;

pub async fn run(command: SandboxCommand) -> Result<ExitCode> {
    match command {
        SandboxCommand::Create(args) => create(*args).await?,
        SandboxCommand::List { json, show: ShowArgs { output, api } } => {
            list(&Client::new(&api)?, if json { Some(Output::Json) } else { output }).await?;
        }
        SandboxCommand::Info { sandbox, show: ShowArgs { output, api } } => {
            let found = Client::new(&api)?.send(Method::GET, &path(&sandbox, ""), None).await?;
            show(output.unwrap_or(Output::Json), &found, || Table::of_fields(&found))?;
        }
        SandboxCommand::Exec { interactive, tty, sandbox, command, api } => {
            let command = shell_text(&command);
            if interactive || tty {
                let options: &[&str] = if tty { &["-tt"] } else { &[] };
                let way = Way::into(&Client::new(&api)?, &sandbox).await?;
                return way.become_program("ssh", options, &[HOST, &command]);
            }
            return exec(&api, &sandbox, &command).await;
        }
        SandboxCommand::Ssh(SandboxArgs { sandbox, api }) => {
            return Way::into(&Client::new(&api)?, &sandbox).await?.become_program("ssh", &[], &[HOST]);
        }
        SandboxCommand::Cp { from, to, api } => return copy(&Client::new(&api)?, &from, &to).await,
        SandboxCommand::Logs(SandboxArgs { sandbox, api }) => {
            let client = Client::new(&api)?;
            let url = toolbox(&client, &sandbox, "/process/session/entrypoint/logs").await?;
            pass_on(&client.text_of(&url).await?);
        }
        SandboxCommand::Ports { sandbox, show: ShowArgs { output, api } } => {
            ports(&Client::new(&api)?, &sandbox, output).await?;
        }
        SandboxCommand::Url { sandbox, port, ttl_s, api } => {
            let path = path(&sandbox, &format!("/ports/{port}/signed-preview-url?expiresInSeconds={ttl_s}"));
            let signed = Client::new(&api)?.send(Method::GET, &path, None).await?;
            say(text(&signed, "url")?);
        }
        SandboxCommand::Start(args) => change(&args, Method::POST, "/start").await?,
        SandboxCommand::Stop(args) => change(&args, Method::POST, "/stop").await?,
        SandboxCommand::Pause(args) => change(&args, Method::POST, "/pause").await?,
        SandboxCommand::Archive(args) => change(&args, Method::POST, "/archive").await?,
        SandboxCommand::Delete(args) => change(&args, Method::DELETE, "").await?,
        SandboxCommand::Fork { sandbox, name, api } => {
            let body = json!({ "name": name });
            let (client, path) = (Client::new(&api)?, path(&sandbox, "/fork"));
            let fork = during("copying the disk", client.send(Method::POST, &path, Some(body))).await?;
            say(text(&fork, "id")?);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn path(sandbox: &str, rest: &str) -> String {
    format!("/sandbox/{}{rest}", escaped(sandbox.as_bytes()))
}

async fn create(args: CreateArgs) -> Result<()> {
    let (client, body) = (Client::new(&args.api)?, body_of(&args)?);
    let sandbox = during("creating the sandbox", client.send(Method::POST, "/sandbox", Some(body))).await?;
    say(text(&sandbox, "id")?);
    if let Some(reason) = sandbox["errorReason"].as_str() {
        bail!("the sandbox is in state {}: {reason}", text(&sandbox, "state")?);
    }
    Ok(())
}

fn body_of(args: &CreateArgs) -> Result<Value> {
    let CreateArgs { name, snapshot, target, env, labels, volumes, secrets, .. } = args;
    let secrets = pairs(secrets)?;
    let asked = CreateSandbox {
        name: name.clone(),
        snapshot: snapshot.clone(),
        target: target.clone(),
        env: Some(pairs(env)?),
        labels: Some(pairs(labels)?),
        volumes: Some(volumes.iter().map(|volume| mount(volume)).collect::<Result<_>>()?),
        secrets: (!secrets.is_empty()).then(|| vec![secrets]),
        cpu: args.cpu.map(i64::from),
        memory: args.memory.map(i64::from),
        disk: args.disk.map(i64::from),
        auto_stop_interval: args.auto_stop.map(i64::from),
        public: args.public.then_some(true),
        ..CreateSandbox::default()
    };
    Ok(serde_json::to_value(asked)?)
}

fn mount(volume: &str) -> Result<SandboxVolume> {
    let (given, read_only) = match volume.strip_suffix(":ro") {
        Some(given) => (given, Some(true)),
        None => (volume, None),
    };
    let (name, path) = given.split_once(':').with_context(|| format!("{volume}: expected VOLUME:/PATH"))?;
    Ok(SandboxVolume { volume_id: name.to_owned(), mount_path: path.to_owned(), subpath: None, read_only })
}

async fn list(client: &Client, output: Option<Output>) -> Result<()> {
    let mut all = Vec::new();
    let fields = ["id", "state", "target", "name"];
    each(client, "", |item| {
        match output {
            Some(_) => all.push(item),
            None => {
                let [id, state, target, name] = fields.map(|field| text(&item, field));
                say(format_args!("{}  {:<10} {:<8} {}", id?, state?, target?, name?));
            }
        }
        Ok(())
    })
    .await?;
    if let Some(output) = output {
        let cell = |item: &Value, field| item[field].as_str().unwrap_or_default().to_owned();
        let rows = all.iter().map(|item| fields.map(|field| cell(item, field)));
        show(output, &all, || Table::new(["ID", "STATE", "REGION", "NAME"], rows))?;
    }
    Ok(())
}

/// Calls `callback` for every sandbox that matches `filter`, in the API's order.
pub async fn each(client: &Client, filter: &str, mut take: impl FnMut(Value) -> Result<()>) -> Result<()> {
    let mut cursor = String::new();
    loop {
        let mut page = client.send(Method::GET, &format!("/sandbox?limit=200{filter}{cursor}"), None).await?;
        let Value::Array(items) = page["items"].take() else { bail!("response has no items") };
        items.into_iter().try_for_each(&mut take)?;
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
    let url = toolbox(client, sandbox, "/port").await?;
    let answer = client.send_to(Method::GET, &url, None).await?;
    let mut ports = Vec::new();
    for port in answer["ports"].as_array().into_iter().flatten().filter_map(Value::as_u64) {
        let preview = path(sandbox, &format!("/ports/{port}/preview-url"));
        let preview = client.send(Method::GET, &preview, None).await?;
        ports.push(Port { port, url: text(&preview, "url")?.to_owned() });
    }
    let rows = ports.iter().map(|port| [port.port.to_string(), port.url.clone()]);
    show(output.unwrap_or(Output::Table), &ports, || Table::new(["PORT", "ADDRESS"], rows))
}

async fn exec(api: &ApiArgs, sandbox: &str, command: &str) -> Result<ExitCode> {
    // The command may run for any length of time.
    let client = Client::without_deadline(api)?;
    let url = toolbox(&client, sandbox, "/process/execute").await?;
    let answer = client.send_to(Method::POST, &url, Some(json!({ "command": command }))).await?;
    pass_on(answer["result"].as_str().unwrap_or_default());
    if answer["truncated"] == true {
        eprintln!(
            "atoll: {} bytes in the middle were omitted; use exec -i for the full output",
            answer["omittedBytes"]
        );
    }
    let code = answer["exitCode"].as_i64().unwrap_or(1);
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

async fn toolbox(client: &Client, sandbox: &str, rest: &str) -> Result<String> {
    let found = client.send(Method::GET, &path(sandbox, ""), None).await?;
    Ok(format!("{}/{}{rest}", text(&found, "toolboxProxyUrl")?, text(&found, "id")?))
}

async fn change(args: &SandboxArgs, method: Method, rest: &str) -> Result<()> {
    let (client, path) = (Client::new(&args.api)?, path(&args.sandbox, rest));
    let sandbox = during("waiting for the sandbox", client.send(method, &path, None)).await?;
    say(format_args!("{}  {}", text(&sandbox, "id")?, text(&sandbox, "state")?));
    Ok(())
}

/// Copies files with scp. One of `from` and `to` is `SANDBOX:PATH`, and the other is a local path.
async fn copy(client: &Client, from: &str, to: &str) -> Result<ExitCode> {
    let split = |side: &str| side.split_once(':').map(|(name, path)| (name.to_owned(), path.to_owned()));
    let is_here = |side: &str| side.starts_with(['/', '.']) || !side.contains(':');
    let (sandbox, is_up) = match (is_here(from), is_here(to)) {
        (true, false) => (to, true),
        (false, true) => (from, false),
        _ => bail!("one path must be SANDBOX:PATH, and the other must be local"),
    };
    let (name, path) = split(sandbox).context("expected SANDBOX:PATH")?;
    let way = Way::into(client, &name).await?;
    let there = format!("{HOST}:{path}");
    // Without the `./` prefix, scp would parse a local path with a colon as `HOST:PATH`.
    let here = |path: &str| if path.starts_with('/') { path.to_owned() } else { format!("./{path}") };
    let (from, to) = if is_up { (here(from), there) } else { (there, here(to)) };
    way.become_program("scp", &["-r", "-q"], &[&from, &to])
}

/// Builds a shell command. A single argument is used as is. Multiple arguments are quoted, so that the shell
/// preserves them.
fn shell_text(words: &[String]) -> String {
    match words {
        [text] => text.clone(),
        words => words
            .iter()
            .map(|word| format!("'{}'", word.replace('\'', r"'\''")))
            .collect::<Vec<_>>()
            .join(" "),
    }
}

fn pairs(arguments: &[String]) -> Result<BTreeMap<String, String>> {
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

    fn words(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn one_word_is_shell_text() {
        assert_eq!(shell_text(&words(&["echo $HOME && ls"])), "echo $HOME && ls");
    }

    #[test]
    fn several_words_keep_their_boundaries() {
        assert_eq!(shell_text(&words(&["sh", "-c", "exit 7"])), "'sh' '-c' 'exit 7'");
        assert_eq!(shell_text(&words(&["echo", "it's"])), r"'echo' 'it'\''s'");
    }

    #[test]
    fn a_volume_has_a_name_a_place_and_perhaps_a_lock() {
        let read =
            |text: &str| mount(text).map(|volume| (volume.volume_id, volume.mount_path, volume.read_only));
        assert_eq!(read("data:/mnt/data").unwrap(), ("data".into(), "/mnt/data".into(), None));
        assert_eq!(read("data:/mnt:ro").unwrap(), ("data".into(), "/mnt".into(), Some(true)));
        assert!(read("data").is_err());
    }
}
