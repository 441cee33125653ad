//! `atoll top`: shows the resource usage of running sandboxes. It refreshes until interrupted on a terminal,
//! and prints once otherwise.

use std::cmp::Ordering;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_api_rest::MetricsResponse;
use atoll_common::percent::escaped;
use atoll_process::signals;
use futures_util::StreamExt;
use reqwest::Method;
use rustix::termios::tcgetwinsize;
use serde::Serialize;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::sandboxes::each;
use crate::args::{Output, ShowArgs, TopArgs, TopSort};
use crate::client::{Client, text};
use crate::output::{Table, harmless, show, size};
use crate::progress::during;

const EVERY: Duration = Duration::from_secs(2);
/// CPU usage is measured since the previous request, so the first reading needs two samples.
const FIRST_SPAN: Duration = Duration::from_secs(1);
const ASKED_AT_ONCE: usize = 32;

/// Escape sequences that enter and leave the alternate screen, and hide and show the cursor.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
/// Moves the cursor to the top left corner.
const HOME: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[K";
const CLEAR_BELOW: &str = "\x1b[J";

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Use {
    id: String,
    name: String,
    region: String,
    /// CPU usage as a percentage of the sandbox's CPUs.
    cpu_used: f64,
    cpus: f64,
    memory_used_bytes: f64,
    memory_bytes: f64,
    disk_used_bytes: f64,
    disk_bytes: f64,
}

pub async fn run(args: TopArgs) -> Result<()> {
    let TopArgs { sandboxes, sort, show: ShowArgs { output, api } } = args;
    let client = Client::new(&api)?;
    let look = async || {
        let mut all = ask(&client, &sandboxes).await?;
        all.sort_by(|a, b| compare(sort, a, b));
        anyhow::Ok(all)
    };
    if output.is_none() && io::stdout().is_terminal() {
        return until(signals::stop_requested()?, look).await;
    }
    let all = during("collecting metrics", async {
        look().await?;
        tokio::time::sleep(FIRST_SPAN).await;
        look().await
    });
    let all = all.await?;
    show(output.unwrap_or(Output::Table), &all, || table(&all))
}

async fn until(stop: CancellationToken, look: impl AsyncFn() -> Result<Vec<Use>>) -> Result<()> {
    // Sample before entering the alternate screen, so that an initial error stays visible.
    look().await?;
    let _screen = Screen::enter()?;
    let mut wait = FIRST_SPAN;
    loop {
        let next = async {
            tokio::time::sleep(wait).await;
            look().await
        };
        let all = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            all = next => all,
        };
        // Show errors and keep polling, since the node may be only briefly unavailable.
        let lines = match all {
            Ok(all) => table(&all).lines().collect(),
            Err(error) => vec![format!("{error:#}")],
        };
        draw(lines)?;
        wait = EVERY;
    }
}

struct Screen;

impl Screen {
    fn enter() -> Result<Screen> {
        io::stdout().write_all(ENTER.as_bytes()).context("use the terminal")?;
        Ok(Screen)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = io::stdout().write_all(LEAVE.as_bytes()).and_then(|()| io::stdout().flush());
    }
}

fn draw(lines: Vec<String>) -> Result<()> {
    let (width, height) = match tcgetwinsize(io::stdout()) {
        Ok(size) if size.ws_row > 0 => (usize::from(size.ws_col), usize::from(size.ws_row)),
        _ => (80, 24),
    };
    let screen = format!("{HOME}{}{CLEAR_BELOW}", fitted(lines, width, height).join("\r\n"));
    io::stdout().write_all(screen.as_bytes()).and_then(|()| io::stdout().flush()).context("draw")
}

/// Truncates `lines` to the terminal size, with a final line that counts the omitted ones.
fn fitted(mut lines: Vec<String>, width: usize, height: usize) -> Vec<String> {
    if lines.len() > height {
        let left = lines.len() + 1 - height;
        lines.truncate(height.saturating_sub(1));
        lines.push(format!("… and {left} more"));
    }
    let cut = |line: String| harmless(&line).chars().take(width).collect::<String>() + CLEAR_LINE;
    lines.into_iter().map(cut).collect()
}

fn compare(sort: TopSort, a: &Use, b: &Use) -> Ordering {
    let highest_first = |of: fn(&Use) -> f64| of(b).total_cmp(&of(a));
    let ordered = match sort {
        TopSort::Cpu => highest_first(|one| one.cpu_used * one.cpus),
        TopSort::Memory => highest_first(|one| one.memory_used_bytes),
        TopSort::Disk => highest_first(|one| one.disk_used_bytes),
        TopSort::Name => Ordering::Equal,
    };
    ordered.then_with(|| a.name.cmp(&b.name)).then_with(|| a.id.cmp(&b.id))
}

fn table(all: &[Use]) -> Table {
    let rows = all.iter().map(|one| {
        [
            one.name.clone(),
            one.region.clone(),
            format!("{:.0} % of {}", one.cpu_used, one.cpus),
            format!("{} of {}", size(one.memory_used_bytes), size(one.memory_bytes)),
            format!("{} of {}", size(one.disk_used_bytes), size(one.disk_bytes)),
        ]
    });
    Table::new(["SANDBOX", "REGION", "CPU", "MEMORY", "DISK"], rows)
}

async fn ask(client: &Client, wanted: &[String]) -> Result<Vec<Use>> {
    let mut found = Vec::new();
    if wanted.is_empty() {
        each(client, "&states=started", |sandbox| {
            found.push(sandbox);
            Ok(())
        })
        .await?;
    }
    for sandbox in wanted {
        let path = format!("/sandbox/{}", escaped(sandbox.as_bytes()));
        found.push(client.send(Method::GET, &path, None).await?);
    }
    let asked = futures_util::stream::iter(found.iter().map(|sandbox| use_of(client, sandbox)));
    let all: Vec<Option<Use>> = asked.buffer_unordered(ASKED_AT_ONCE).collect().await;
    Ok(all.into_iter().flatten().collect())
}

/// Returns `None` if the sandbox has stopped or does not respond.
async fn use_of(client: &Client, sandbox: &Value) -> Option<Use> {
    let (id, name) = (text(sandbox, "id").ok()?, text(sandbox, "name").ok()?);
    let path = format!("/sandbox/{id}/telemetry/metrics");
    let answer = client.send(Method::GET, &path, None).await.ok()?;
    let MetricsResponse { series } = serde_json::from_value(answer).ok()?;
    let value = |name: &str| {
        let series =
            series.iter().find(|series| series.metric_name.strip_prefix("daytona.sandbox.") == Some(name));
        series.and_then(|series| Some(series.data_points.last()?.value))
    };
    Some(Use {
        id: id.to_owned(),
        name: name.to_owned(),
        region: sandbox["target"].as_str().unwrap_or_default().to_owned(),
        cpu_used: value("cpu.utilization")?,
        cpus: value("cpu.limit")?,
        memory_used_bytes: value("memory.usage")?,
        memory_bytes: value("memory.limit")?,
        disk_used_bytes: value("filesystem.usage")?,
        disk_bytes: value("filesystem.total")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn using(name: &str, cpu_used: f64, memory_used_bytes: f64) -> Use {
        Use {
            id: name.into(),
            name: name.into(),
            region: "eu".into(),
            cpu_used,
            cpus: 2.0,
            memory_used_bytes,
            memory_bytes: 1e9,
            disk_used_bytes: 0.0,
            disk_bytes: 1e9,
        }
    }

    #[test]
    fn whoever_uses_most_comes_first() {
        let order = |sort| {
            let mut all = vec![using("b", 1.0, 1.0), using("a", 1.0, 2.0), using("c", 9.0, 0.0)];
            all.sort_by(|a, b| compare(sort, a, b));
            all.into_iter().map(|one| one.name).collect::<String>()
        };

        assert_eq!(
            [TopSort::Cpu, TopSort::Memory, TopSort::Disk, TopSort::Name].map(order),
            ["cab", "abc", "abc", "abc"]
        );
    }

    #[test]
    fn a_small_terminal_says_how_much_it_does_not_show() {
        let lines = |count: usize| (0..count).map(|line| format!("line {line}")).collect::<Vec<_>>();

        assert_eq!(fitted(lines(3), 4, 3), ["line\x1b[K"; 3]);
        assert_eq!(fitted(lines(5), 20, 3)[2], "… and 3 more\x1b[K");
    }
}
