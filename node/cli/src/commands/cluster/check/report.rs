//! The results of a check, and their output.

use std::fmt::{self, Display};
use std::io::{self, IsTerminal};
use std::time::Duration;

use anyhow::Result;
use atoll_api_rest::{ClusterNode, NodeHealth, Timestamp};
use console::{Term, style};
use serde::Serialize;

use crate::args::Output;
use crate::output::{Table, print_line, print_styled, sanitize, show};
use crate::terminal::{self, Cell, count};

const NODE_HEADINGS: [&str; 10] =
    ["NODE", "REGION", "CREATE", "EXEC", "PREVIEW", "SSH", "REPLICA", "VIA", "CLOCK", "CERT"];
const LINK_HEADINGS: [&str; 4] = ["FROM", "TO", "RTT", "PATH MTU"];
const FAILED: &str = "FAILED";
const ABSENT: &str = "-";
/// The width of a problem's label and the space after it.
const LABEL_WIDTH: usize = 9;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub nodes: Vec<NodeRow>,
    pub links: Vec<LinkRow>,
    pub problems: Vec<Problem>,
    duration_ms: u64,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeRow {
    pub name: String,
    pub region: String,
    pub health: NodeHealth,
    pub release: Option<String>,
    pub create: Step,
    pub exec: Step,
    pub preview: Step,
    pub ssh: Step,
    pub replica: Step,
    /// The node that received the preview and SSH connections. `None` stands for the cluster's own addresses.
    pub via: Option<String>,
    /// How far the clock is ahead of the cluster's median.
    pub clock_offset_ms: Option<i64>,
    pub certificate_expires_at: Option<Timestamp>,
    #[serde(skip)]
    pub certificate_days: Option<u64>,
}

impl NodeRow {
    pub fn new(node: &ClusterNode) -> NodeRow {
        let (name, region, health) = (node.name.clone(), node.region.clone(), node.health);
        NodeRow { name, region, health, ..NodeRow::default() }
    }

    fn cells(&self) -> [String; 10] {
        let create = match self.create {
            Step::Skipped if self.health != NodeHealth::Ready => self.health.to_string(),
            step => step.to_string(),
        };
        [
            self.name.clone(),
            self.region.clone(),
            create,
            self.exec.to_string(),
            self.preview.to_string(),
            self.ssh.to_string(),
            self.replica.to_string(),
            or_absent(self.via.clone()),
            or_absent(self.clock_offset_ms.map(|ms| {
                let sign = if ms < 0 { '-' } else { '+' };
                format!("{sign}{}", format_ms(ms.unsigned_abs()))
            })),
            or_absent(self.certificate_days.map(|days| format!("{days}d"))),
        ]
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(tag = "result", rename_all = "lowercase")]
pub enum Step {
    Passed {
        ms: u64,
    },
    Failed,
    #[default]
    Skipped,
}

impl Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Passed { ms } => f.write_str(&format_ms(*ms)),
            Step::Failed => f.write_str(FAILED),
            Step::Skipped => f.write_str(ABSENT),
        }
    }
}

/// The worst values of the links from the nodes of one region to those of the same or another region.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LinkRow {
    pub from: String,
    pub to: String,
    pub failed: bool,
    pub round_trip_micros: Option<u64>,
    pub path_mtu: Option<u16>,
}

impl LinkRow {
    fn cells(&self) -> [String; 4] {
        let round_trip = self.round_trip_micros.map(|micros| format!("{:.1}ms", micros as f64 / 1000.0));
        let round_trip = if self.failed { FAILED.to_owned() } else { or_absent(round_trip) };
        [self.from.clone(), self.to.clone(), round_trip, or_absent(self.path_mtu.map(|mtu| mtu.to_string()))]
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Failure,
    /// Does not change the exit status.
    Warning,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    pub severity: Severity,
    pub message: String,
    pub remedy: String,
}

impl Problem {
    pub fn failure(message: impl Into<String>, remedy: impl Into<String>) -> Problem {
        Problem { severity: Severity::Failure, message: message.into(), remedy: remedy.into() }
    }

    pub fn warning(message: impl Into<String>, remedy: impl Into<String>) -> Problem {
        Problem { severity: Severity::Warning, ..Problem::failure(message, remedy) }
    }

    fn label(&self) -> &'static str {
        match self.severity {
            Severity::Failure => "failure",
            Severity::Warning => "warning",
        }
    }
}

impl Report {
    pub fn new(mut nodes: Vec<NodeRow>, problems: Vec<Problem>) -> Report {
        nodes.sort_by(|a, b| (&a.region, &a.name).cmp(&(&b.region, &b.name)));
        let mut report = Report { nodes, links: Vec::new(), problems: Vec::new(), duration_ms: 0 };
        problems.into_iter().for_each(|problem| report.add(problem));
        report
    }

    /// Ignores a message that the report already has.
    pub fn add(&mut self, problem: Problem) {
        if self.problems.iter().all(|known| known.message != problem.message) {
            self.problems.push(problem);
        }
    }

    pub fn finish(mut self, duration: Duration) -> Report {
        if !self.has_failures() && self.nodes.iter().all(|node| node.create == Step::Skipped) {
            self.add(Problem::failure(
                "No sandbox was tested",
                "Uncordon a node with `atoll node uncordon NODE`.",
            ));
        }
        self.problems.sort_by_key(|problem| problem.severity);
        Report { duration_ms: duration.as_millis() as u64, ..self }
    }

    pub fn has_failures(&self) -> bool {
        self.count(Severity::Failure) > 0
    }

    fn count(&self, severity: Severity) -> u64 {
        self.problems.iter().filter(|problem| problem.severity == severity).count() as u64
    }

    pub fn print(&self, output: Option<Output>) -> Result<()> {
        if let Some(output @ (Output::Json | Output::Yaml)) = output {
            return show(output, self, || Table::new(NODE_HEADINGS, self.nodes.iter().map(NodeRow::cells)));
        }
        print_table(NODE_HEADINGS, self.nodes.iter().map(NodeRow::cells));
        if !self.links.is_empty() {
            print_table(LINK_HEADINGS, self.links.iter().map(LinkRow::cells));
        }
        self.problems.iter().for_each(print_problem);
        let tested = self.nodes.iter().filter(|node| node.create != Step::Skipped).count();
        print_line(format_args!(
            "Tested {tested} of {} in {}: {}, {}.",
            count(self.nodes.len() as u64, "node"),
            format_ms(self.duration_ms),
            count(self.count(Severity::Failure), "failure"),
            count(self.count(Severity::Warning), "warning"),
        ));
        Ok(())
    }
}

fn print_table<const COLUMNS: usize>(
    headings: [&str; COLUMNS],
    rows: impl Iterator<Item = [String; COLUMNS]>,
) {
    if io::stdout().is_terminal() {
        let cell = |text: String| match text.as_str() {
            FAILED | "down" | "unknown" => Cell::error(text),
            ABSENT | "cordoned" => Cell::dim(text),
            _ => Cell::new(text),
        };
        terminal::Table::new(headings, rows.map(|row| row.map(cell))).print();
    } else {
        print_line(Table::new(headings, rows));
    }
    print_line("");
}

fn print_problem(problem: &Problem) {
    let width = Term::stdout().size_checked().map_or(usize::MAX, |(_, width)| usize::from(width));
    let indent = |text: &str| {
        wrap(&sanitize(text), width.saturating_sub(LABEL_WIDTH)).join(&format!("\n{:LABEL_WIDTH$}", ""))
    };
    let label = style(format!("{:LABEL_WIDTH$}", problem.label()));
    let label = if problem.severity == Severity::Failure { label.red() } else { label.yellow() };
    let remedy = style(format!("{:LABEL_WIDTH$}", "remedy")).dim();
    print_styled(&format!("{label}{}\n{remedy}{}\n\n", indent(&problem.message), indent(&problem.remedy)));
}

fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < width => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

pub fn format_ms(ms: u64) -> String {
    if ms < 1000 { format!("{ms}ms") } else { format!("{:.1}s", ms as f64 / 1000.0) }
}

fn or_absent(text: Option<String>) -> String {
    text.unwrap_or_else(|| ABSENT.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_that_tested_no_sandbox_fails() {
        let report = |create| {
            let row = NodeRow { create, ..NodeRow::default() };
            Report::new(vec![row], vec![Problem::warning("a", "b")]).finish(Duration::ZERO)
        };

        assert!(report(Step::Skipped).has_failures());
        assert!(!report(Step::Passed { ms: 1 }).has_failures());
    }

    #[test]
    fn text_wraps_between_words() {
        assert_eq!(wrap("one two three\nfourteen", 7), ["one two", "three", "fourteen"]);
    }
}
