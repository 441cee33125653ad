//! `atoll top`: shows the resource usage of running sandboxes. It refreshes on a terminal until `q` is pressed,
//! and prints once otherwise.

use std::cmp::Ordering;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_api::percent;
use atoll_api_rest::MetricsResponse;
use atoll_portable::signals;
use console::Term;
use futures_util::StreamExt;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::for_each_sandbox;
use super::node_names::NodeNames;
use crate::args::{Output, ShowArgs, TopArgs, TopSort};
use crate::client::responses::Sandbox;
use crate::client::{Client, partial};
use crate::output::{Table, format_size, sanitize, show};
use crate::progress::with_spinner;
use crate::terminal;
#[cfg(unix)]
use crate::terminal::keyboard::QuitKey;

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// CPU usage is measured since the previous request, so the first reading needs two samples.
const FIRST_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_REQUESTS: usize = 32;

/// Escape sequences that enter and leave the alternate screen, and hide and show the cursor.
const ENTER_ALT_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_ALT_SCREEN: &str = "\x1b[?25h\x1b[?1049l";
/// Moves the cursor to the top left corner.
const HOME: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[K";
const CLEAR_BELOW: &str = "\x1b[J";

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Usage {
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
    node: String,
}

struct Sample {
    usages: Vec<Usage>,
    /// One line for each unreachable region.
    warnings: Vec<String>,
}

impl Sample {
    /// Puts the warnings first, because the end of a long table is cut off.
    fn screen_text(&self) -> String {
        let mut lines = self.warnings.clone();
        if !self.usages.is_empty() {
            lines.push(table_with_nodes(&self.usages).to_string());
        } else if lines.is_empty() {
            lines.push("No running sandboxes. Create one with `atoll sandbox create NAME`.".to_owned());
        }
        lines.join("\n")
    }
}

pub async fn run(args: TopArgs) -> Result<()> {
    let TopArgs { sandboxes, sort, show: ShowArgs { output, api } } = args;
    let client = Client::new(&api)?;
    let nodes = NodeNames::fetch(&client).await;
    let sample = async || {
        let mut sample = fetch_all(&client, &nodes, &sandboxes).await?;
        sample.usages.sort_by(|a, b| compare(sort, a, b));
        anyhow::Ok(sample)
    };
    if output.is_none() && io::stdout().is_terminal() {
        return watch(signals::stop_requested()?, sample).await;
    }
    let sampled = with_spinner("collecting metrics", async {
        sample().await?;
        tokio::time::sleep(FIRST_SAMPLE_INTERVAL).await;
        sample().await
    });
    let Sample { usages, warnings } = sampled.await?;
    warnings.iter().for_each(terminal::warn);
    show(output.unwrap_or(Output::Table), &usages, || {
        if io::stdout().is_terminal() { table_with_nodes(&usages) } else { table(&usages) }
    })
}

async fn watch(stop: CancellationToken, sample: impl AsyncFn() -> Result<Sample>) -> Result<()> {
    // Sample before entering the alternate screen, so that an initial error stays visible.
    sample().await?;
    let _screen = Screen::enter()?;
    #[cfg(unix)]
    let quit_key = QuitKey::listen(stop.clone());
    #[cfg(windows)]
    let quit_key = None::<()>;
    let help = format!("Press {} to quit.", if quit_key.is_some() { "q" } else { "Ctrl-C" });
    draw(vec![format!("Collecting metrics. {help}")])?;
    let mut wait = FIRST_SAMPLE_INTERVAL;
    loop {
        let next = async {
            tokio::time::sleep(wait).await;
            sample().await
        };
        let sampled = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            sampled = next => sampled,
        };
        // Show errors and keep polling, since the node may be only briefly unavailable.
        let text = match sampled {
            Ok(sample) => sample.screen_text(),
            Err(error) => format!("{error:#}"),
        };
        draw([help.as_str(), ""].into_iter().chain(text.lines()).map(str::to_owned).collect())?;
        wait = REFRESH_INTERVAL;
    }
}

struct Screen;

impl Screen {
    fn enter() -> Result<Screen> {
        // This query also makes the console interpret escape sequences.
        #[cfg(windows)]
        Term::stdout().features().colors_supported();
        io::stdout().write_all(ENTER_ALT_SCREEN.as_bytes()).context("use the terminal")?;
        Ok(Screen)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = io::stdout().write_all(LEAVE_ALT_SCREEN.as_bytes()).and_then(|()| io::stdout().flush());
    }
}

fn draw(lines: Vec<String>) -> Result<()> {
    let (rows, columns) = Term::stdout().size();
    let (width, height) = (usize::from(columns), usize::from(rows));
    let screen = format!("{HOME}{}{CLEAR_BELOW}", fit_to_screen(lines, width, height).join("\r\n"));
    io::stdout().write_all(screen.as_bytes()).and_then(|()| io::stdout().flush()).context("draw")
}

/// Truncates `lines` to the terminal size, with a final line that counts the omitted ones.
fn fit_to_screen(mut lines: Vec<String>, width: usize, height: usize) -> Vec<String> {
    if lines.len() > height {
        let omitted = lines.len() + 1 - height;
        lines.truncate(height.saturating_sub(1));
        lines.push(format!("… and {omitted} more"));
    }
    let truncate = |line: String| sanitize(&line).chars().take(width).collect::<String>() + CLEAR_LINE;
    lines.into_iter().map(truncate).collect()
}

fn compare(sort: TopSort, a: &Usage, b: &Usage) -> Ordering {
    let highest_first = |key: fn(&Usage) -> f64| key(b).total_cmp(&key(a));
    let ordered = match sort {
        TopSort::Cpu => highest_first(|usage| usage.cpu_used * usage.cpus),
        TopSort::Memory => highest_first(|usage| usage.memory_used_bytes),
        TopSort::Disk => highest_first(|usage| usage.disk_used_bytes),
        TopSort::Name => Ordering::Equal,
    };
    ordered.then_with(|| a.name.cmp(&b.name)).then_with(|| a.id.cmp(&b.id))
}

fn row(usage: &Usage) -> [String; 5] {
    [
        usage.name.clone(),
        usage.region.clone(),
        format!("{:.0} % of {}", usage.cpu_used, usage.cpus),
        format!("{} of {}", format_size(usage.memory_used_bytes), format_size(usage.memory_bytes)),
        format!("{} of {}", format_size(usage.disk_used_bytes), format_size(usage.disk_bytes)),
    ]
}

/// Scripts parse this table, so it cannot gain a column.
fn table(usages: &[Usage]) -> Table {
    Table::new(["SANDBOX", "REGION", "CPU", "MEMORY", "DISK"], usages.iter().map(row))
}

fn table_with_nodes(usages: &[Usage]) -> Table {
    let rows = usages.iter().map(|usage| {
        let [name, region, cpu, memory, disk] = row(usage);
        [name, region, usage.node.clone(), cpu, memory, disk]
    });
    Table::new(["SANDBOX", "REGION", "NODE", "CPU", "MEMORY", "DISK"], rows)
}

async fn fetch_all(client: &Client, nodes: &NodeNames, names: &[String]) -> Result<Sample> {
    let (mut sandboxes, mut warnings) = (Vec::new(), Vec::new());
    if names.is_empty() {
        let unreachable_regions = for_each_sandbox(client, "&states=started", |sandbox| {
            sandboxes.push(sandbox.typed);
            Ok(())
        })
        .await?;
        warnings.extend(partial::warnings(&unreachable_regions, "sandboxes"));
    }
    for sandbox in names {
        let path = format!("/sandbox/{}", percent::encode(sandbox));
        sandboxes.push(client.get(&path).await?);
    }
    let requests =
        futures_util::stream::iter(sandboxes.iter().map(|sandbox| fetch_usage(client, nodes, sandbox)));
    let usages: Vec<Option<Usage>> = requests.buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await;
    Ok(Sample { usages: usages.into_iter().flatten().collect(), warnings })
}

/// Returns `None` if the sandbox has stopped or does not respond.
async fn fetch_usage(client: &Client, nodes: &NodeNames, sandbox: &Sandbox) -> Option<Usage> {
    let (id, name) = (sandbox.id.as_str(), sandbox.name.as_str());
    let path = format!("/sandbox/{id}/telemetry/metrics");
    let MetricsResponse { series } = client.get(&path).await.ok()?;
    let value = |name: &str| {
        let series =
            series.iter().find(|series| series.metric_name.strip_prefix("daytona.sandbox.") == Some(name));
        series.and_then(|series| Some(series.data_points.last()?.value))
    };
    Some(Usage {
        id: id.to_owned(),
        name: name.to_owned(),
        region: sandbox.target.clone(),
        cpu_used: value("cpu.utilization")?,
        cpus: value("cpu.limit")?,
        memory_used_bytes: value("memory.usage")?,
        memory_bytes: value("memory.limit")?,
        disk_used_bytes: value("filesystem.usage")?,
        disk_bytes: value("filesystem.total")?,
        node: nodes.of(sandbox).unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_usage(name: &str, cpu_used: f64, memory_used_bytes: f64) -> Usage {
        Usage {
            id: name.into(),
            name: name.into(),
            region: "eu".into(),
            cpu_used,
            cpus: 2.0,
            memory_used_bytes,
            memory_bytes: 1e9,
            disk_used_bytes: 0.0,
            disk_bytes: 1e9,
            node: "n1".into(),
        }
    }

    #[test]
    fn usage_sorts_in_descending_order() {
        let order = |sort| {
            let mut usages =
                vec![test_usage("b", 1.0, 1.0), test_usage("a", 1.0, 2.0), test_usage("c", 9.0, 0.0)];
            usages.sort_by(|a, b| compare(sort, a, b));
            usages.into_iter().map(|usage| usage.name).collect::<String>()
        };

        assert_eq!(
            [TopSort::Cpu, TopSort::Memory, TopSort::Disk, TopSort::Name].map(order),
            ["cab", "abc", "abc", "abc"]
        );
    }

    #[test]
    fn small_terminal_shows_omitted_line_count() {
        let lines = |count: usize| (0..count).map(|line| format!("line {line}")).collect::<Vec<_>>();

        assert_eq!(fit_to_screen(lines(3), 4, 3), ["line\x1b[K"; 3]);
        assert_eq!(fit_to_screen(lines(5), 20, 3)[2], "… and 3 more\x1b[K");
    }

    #[test]
    fn screen_starts_with_unreachable_regions() {
        let text = |usages| Sample { usages, warnings: vec!["warning".to_owned()] }.screen_text();

        assert_eq!(text(Vec::new()), "warning");
        let with_table = text(vec![test_usage("web", 1.0, 1.0)]);
        assert!(
            with_table.starts_with("warning\n") && with_table.contains("web") && with_table.contains("n1"),
            "{with_table}"
        );
    }
}
