//! The sources of a support bundle. None of them reads the node's keys, its Raft state or a sandbox's files.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_common::config::Settings;
use futures_util::future::join_all;
use reqwest::Method;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

use crate::args::{self, ApiArgs, SupportBundleArgs};
use crate::client::Client;
use crate::client::address::root;
use crate::client::config::ClientConfig;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(120);
const API_TIMEOUT: Duration = Duration::from_secs(30);
const JOURNAL_LINES_MAX: &str = "--lines=20000";
/// Only the end of a longer log is kept.
const LOG_BYTES_MAX: usize = 8 * 1024 * 1024;
const SECRET_FILE_SETTINGS: [&str; 4] =
    ["eab_key_file", "password_file", "secret_key_file", "client_secret_file"];
const SECRET_FILE_BYTES_MAX: u64 = 4096;

const SYSTEM_COMMANDS: &[&[&str]] = &[
    &["uname", "-a"],
    &["cat", "/etc/os-release"],
    &["nproc"],
    &["cat", "/proc/loadavg", "/proc/uptime", "/proc/meminfo", "/proc/swaps"],
    &["df", "--local", "--print-type", "--human-readable", "--exclude-type=overlay"],
    &["ip", "-brief", "address"],
    &["ip", "route"],
    &["timedatectl"],
    &["systemctl", "is-active", "atoll-node", "atoll-runner"],
    &["nft", "--version"],
    &["rclone", "version"],
];
const API_PATHS: [(&str, &str); 5] = [
    ("status.json", "/api/cluster"),
    ("replication.json", "/api/cluster/replication"),
    ("diagnostics.json", "/api/cluster/diagnostics"),
    ("health.json", "/api/health/ready"),
    ("metrics.txt", "/metrics"),
];

pub struct Source {
    /// The path in the archive.
    pub name: String,
    pub contents: Result<String>,
}

impl Source {
    fn new(name: impl Into<String>, contents: Result<String>) -> Source {
        Source { name: name.into(), contents }
    }
}

pub async fn collect(args: &SupportBundleArgs, config: Option<&Path>) -> Vec<Source> {
    let mut sources = vec![Source::new("version.txt", Ok(args::command().render_version()))];
    // Logs come first, so that they do not end with the effects of this command.
    if config.is_some() {
        sources.extend(journals(args.hours).await);
    }
    for (index, path) in args.log_files.iter().enumerate() {
        let log = read_log(path).with_context(|| format!("read {}", path.display()));
        sources.push(Source::new(format!("logs/file-{}.log", index + 1), log));
    }
    let node = async {
        let Some(path) = config else { return Vec::new() };
        vec![Source::new("node.toml", configuration(path)), Source::new("doctor.txt", doctor(path).await)]
    };
    let (system, node, cluster) = tokio::join!(system(), node, cluster(&args.api));
    sources.push(Source::new("system.txt", Ok(system)));
    sources.into_iter().chain(node).chain(cluster).collect()
}

/// Returns the secrets that have no recognizable form: the API key in use, and the passwords in the files that the
/// configuration names.
pub fn known_secrets(api: &ApiArgs, config: Option<&Path>) -> Vec<String> {
    let mut secrets = Vec::from_iter(ClientConfig::resolve(api).ok().and_then(|config| config.key));
    let Some(path) = config else { return secrets };
    // The file's text is searched too, because it may not parse.
    let settings =
        std::fs::read_to_string(path).unwrap_or_default() + &configuration(path).unwrap_or_default();
    secrets.extend(values_of("access_key_id", &settings).map(str::to_owned));
    for path in SECRET_FILE_SETTINGS.into_iter().flat_map(|name| values_of(name, &settings)) {
        let mut secret = String::new();
        let _ =
            File::open(path).and_then(|file| file.take(SECRET_FILE_BYTES_MAX).read_to_string(&mut secret));
        secrets.push(secret.trim().to_owned());
    }
    secrets
}

/// Finds each `name = "VALUE"` in TOML text.
fn values_of<'a>(name: &'a str, settings: &'a str) -> impl Iterator<Item = &'a str> {
    let assigned = settings.split(name).skip(1).filter_map(|rest| rest.trim_start().strip_prefix('='));
    assigned.filter_map(|rest| rest.split(['"', '\'']).nth(1))
}

/// Returns the effective settings instead of the file, whose comments may contain anything.
fn configuration(path: &Path) -> Result<String> {
    let settings = Settings::load(path)?;
    Ok(match settings.resolve() {
        Ok(config) => Settings::from_config(&config)?.to_string(),
        Err(_) => format!("# These settings are invalid; see doctor.txt.\n{settings}"),
    })
}

async fn doctor(config: &Path) -> Result<String> {
    // The error for a syntax error quotes the line.
    ensure!(Settings::load(config).is_ok(), "the configuration cannot be read");
    let mut doctor = Command::new(std::env::current_exe()?);
    doctor.arg("doctor").arg("--config").arg(config);
    output(&mut doctor, DOCTOR_TIMEOUT).await
}

async fn system() -> String {
    let sections = SYSTEM_COMMANDS.iter().map(|words| async move {
        let text = output(Command::new(words[0]).args(&words[1..]), COMMAND_TIMEOUT).await;
        format!("$ {}\n{}\n", words.join(" "), text.unwrap_or_else(|error| format!("{error:#}\n")))
    });
    join_all(sections).await.concat()
}

async fn journals(hours: u32) -> Vec<Source> {
    let journals: [(&str, &[&str]); 3] = [
        ("logs/node.log", &["--unit=atoll-node"]),
        ("logs/runner.log", &["--unit=atoll-runner", "--unit=atoll-sandboxes"]),
        ("logs/kernel.log", &["_TRANSPORT=kernel", "--priority=warning"]),
    ];
    let mut sources = Vec::new();
    for (name, filter) in journals {
        let mut journalctl = Command::new("journalctl");
        // With `--since`, only `--reverse` makes every version of journalctl select the newest lines.
        journalctl.args([
            "--no-pager",
            "--utc",
            "--output=short-iso-precise",
            "--reverse",
            JOURNAL_LINES_MAX,
        ]);
        journalctl.arg(format!("--since=-{hours}h")).args(filter);
        let log = output(&mut journalctl, COMMAND_TIMEOUT).await.context("run journalctl (see --log-file)");
        let in_order = |log: String| log.lines().rev().flat_map(|line| [line, "\n"]).collect::<String>();
        sources.push(Source::new(name, log.and_then(|log| tail(in_order(log).as_bytes()))));
    }
    sources
}

/// Returns both output streams, whatever the exit status.
async fn output(command: &mut Command, limit: Duration) -> Result<String> {
    let output = timeout(limit, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let output = output.with_context(|| format!("no result within {} s", limit.as_secs()))??;
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn read_log(path: &Path) -> Result<String> {
    let mut file = File::open(path)?;
    // This fails for pipes and short files, which are read from the start.
    let _ = file.seek(SeekFrom::End(-(LOG_BYTES_MAX as i64) - 1));
    tail(file)
}

/// Returns the last complete lines. A partial line could start in the middle of a secret, which hides its form.
fn tail(mut reader: impl Read) -> Result<String> {
    let (mut bytes, mut is_cut) = (Vec::new(), false);
    while reader.by_ref().take(LOG_BYTES_MAX as u64).read_to_end(&mut bytes)? > 0 {
        let excess = bytes.len().saturating_sub(LOG_BYTES_MAX);
        is_cut |= excess > 0;
        bytes.drain(..excess);
    }
    let text = String::from_utf8_lossy(&bytes);
    Ok(if is_cut { text.split_once('\n').map_or("", |(_, rest)| rest).to_owned() } else { text.into_owned() })
}

async fn cluster(api: &ApiArgs) -> Vec<Source> {
    let client = match Client::new(api) {
        Ok(client) => client,
        Err(error) => return vec![Source::new("cluster/status.json", Err(error))],
    };
    let client = &client;
    let sources = API_PATHS.into_iter().map(|(name, path)| async move {
        let contents =
            timeout(API_TIMEOUT, fetch(client, path)).await.context("the node did not respond in time");
        Source::new(format!("cluster/{name}"), contents.and_then(|contents| contents))
    });
    join_all(sources).await
}

/// Also returns error responses, because they say what is wrong.
async fn fetch(client: &Client, path: &str) -> Result<String> {
    let url = format!("{}{path}", root(&client.url("")));
    let text = client.execute(client.request(Method::GET, &url), &url).await?.text().await?;
    Ok(serde_json::from_str::<Value>(&text).map_or(text, |json| format!("{json:#}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_log_keeps_its_last_complete_lines() {
        let log = format!("{}\nlast\n", "x".repeat(LOG_BYTES_MAX));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, &log).unwrap();

        assert_eq!(tail(log.as_bytes()).unwrap(), "last\n");
        assert_eq!(read_log(file.path()).unwrap(), "last\n");
        assert_eq!(tail(&b"first\nlast\n"[..]).unwrap(), "first\nlast\n");
    }

    #[test]
    fn secret_files_are_found_in_text_that_does_not_parse() {
        let text = "oops\npassword_file = \"/a\"\nx = { password_file='/b' }\n# password_file is \"c\"";

        assert_eq!(values_of("password_file", text).collect::<Vec<_>>(), ["/a", "/b"]);
    }
}
