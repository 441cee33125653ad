//! `atoll cluster backup-schedule set | status | disable`.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use atoll_api::backups::{BackupOutcome, BackupSecrets, BackupSettings};
use atoll_api_rest::{BackupAttempt, BackupSchedule, SetBackupSchedule};
use reqwest::Method;

use super::passphrase;
use super::repository::locate;
use crate::args::{BackupScheduleCommand, Output, SetBackupScheduleArgs, ShowArgs};
use crate::client::{Client, LONG_TIMEOUT};
use crate::output::{Table, print_line, show, state_name};
use crate::progress::with_spinner;
use crate::terminal;

const PATH: &str = "/cluster/backup-schedule";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(command: BackupScheduleCommand) -> Result<()> {
    match command {
        BackupScheduleCommand::Set(args) => set(&args).await,
        BackupScheduleCommand::Status(args) => status(args).await,
        BackupScheduleCommand::Disable(api) => {
            Client::new(&api)?.send(Method::DELETE, PATH, None).await?;
            print_line("No backups are scheduled now. The stored backups are unchanged.");
            Ok(())
        }
    }
}

async fn set(args: &SetBackupScheduleArgs) -> Result<()> {
    let (destination, secret_access_key) = locate(&args.destination, &args.bucket)?;
    let request = SetBackupSchedule {
        settings: BackupSettings { destination, interval_minutes: args.every, keep: args.keep },
        secrets: BackupSecrets { passphrase: passphrase(&args.passphrase_file)?, secret_access_key },
    };
    let client = Client::new(&args.api)?;
    client.send(Method::PUT, PATH, Some(serde_json::to_value(request)?)).await?;
    print_line("Backups are scheduled. Keep a copy of the passphrase outside the cluster.");
    if args.no_wait {
        return Ok(());
    }
    let first = async { tokio::time::timeout(LONG_TIMEOUT, finished_attempt(&client)).await? };
    let BackupAttempt { node, problem, .. } = with_spinner("Writing the first backup", first)
        .await
        .context("the first backup's result is unknown; see `atoll cluster backup-schedule status`")?;
    if let Some(problem) = problem {
        bail!("the schedule is saved, but its first backup had a problem on {node}: {problem}");
    }
    print_line(format_args!("{node} has written the first backup to {}.", args.destination));
    Ok(())
}

async fn finished_attempt(client: &Client) -> Result<BackupAttempt> {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let attempt = fetch(client).await?.last_attempt;
        if let Some(attempt) = attempt.filter(|attempt| attempt.outcome != BackupOutcome::Started) {
            return Ok(attempt);
        }
    }
}

async fn fetch(client: &Client) -> Result<BackupSchedule> {
    serde_json::from_value(client.send(Method::GET, PATH, None).await?).context("parse the schedule")
}

async fn status(ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let schedule = fetch(&Client::new(&api)?).await?;
    let BackupSchedule { settings, health, last_attempt } = &schedule;
    let attempt = match last_attempt {
        _ if health.paused => "paused after a restore".to_owned(),
        Some(BackupAttempt { node, started_at, outcome, .. }) => {
            format!("{} on {node}, {}", state_name(outcome), terminal::time_or_never(Some(*started_at)))
        }
        None => "none".to_owned(),
    };
    let row = [
        settings.destination.url.clone(),
        terminal::count(settings.interval_minutes.into(), "minute"),
        settings.keep.to_string(),
        terminal::time_or_never(health.last_success_at),
        attempt,
    ];
    show(output.unwrap_or(Output::Table), &schedule, || {
        Table::new(["DESTINATION", "EVERY", "KEEP", "LAST SUCCESS", "LAST ATTEMPT"], std::iter::once(row))
    })?;
    last_attempt.iter().flat_map(|attempt| &attempt.problem).for_each(terminal::warn);
    Ok(())
}
