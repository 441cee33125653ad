//! `atoll checkpoint diff`. The sandbox chooses the names and contents of its files, so both are untrusted.

use std::io::{self, IsTerminal};

use anyhow::{Context, Result};
use atoll_api::percent;
use atoll_api_rest::{CheckpointDiff, FileChange, FileChangeKind, FileType, PatchOmitted, SandboxDiff};
use console::Style;
use reqwest::Method;
use serde::Serialize;

use crate::args::{DiffArgs, Output};
use crate::client::{Client, Received};
use crate::commands::sandboxes;
use crate::output::{Table, print_styled, show, state_name};
use crate::progress::with_spinner;
use crate::terminal;

/// The most changes that the API returns.
const LIMIT: usize = 10_000;
const NOT_A_DIFF: &str = "the response is not a diff";

pub async fn run(args: DiffArgs) -> Result<()> {
    let mut suffix = format!("/diff?limit={LIMIT}{}", if args.patch { "&patch=true" } else { "" });
    for (name, value) in [("from", &args.from), ("path", &args.path)] {
        suffix.extend(value.iter().map(|value| format!("&{name}={}", percent::encode(value))));
    }
    let path = match &args.checkpoint {
        Some(checkpoint) => super::path(&args.sandbox, checkpoint, &suffix)?,
        None => sandboxes::path(&args.sandbox, &suffix),
    };
    let client = Client::new(&args.show.api)?;
    let response = with_spinner("comparing", client.send(Method::GET, &path, None)).await?;
    if args.checkpoint.is_some() {
        let diff: Received<CheckpointDiff> = serde_json::from_value(response).context(NOT_A_DIFF)?;
        print(&args, &diff, &diff.changes, diff.total)
    } else {
        let diff: Received<SandboxDiff> = serde_json::from_value(response).context(NOT_A_DIFF)?;
        print(&args, &diff, &diff.changes, diff.total)
    }
}

fn print(args: &DiffArgs, diff: &impl Serialize, changes: &[FileChange], total: u64) -> Result<()> {
    let is_terminal = io::stdout().is_terminal();
    if args.patch && args.show.output.is_none() {
        for patch in changes.iter().map(format_patch) {
            print_styled(&if is_terminal { for_terminal(&patch) } else { patch });
        }
    } else {
        let rows = changes.iter().map(|file| {
            let path = if is_terminal { escape(&file.path) } else { file.path.clone() };
            [state_name(file.change), state_name(file.file_type), file.size.to_string(), path]
        });
        let table = || Table::new(["CHANGE", "TYPE", "BYTES", "PATH"], rows);
        show(args.show.output.unwrap_or(Output::Table), diff, table)?;
    }
    if total > changes.len() as u64 {
        terminal::warn(format_args!("showing {} of {total} changes; narrow them with --path", changes.len()));
    }
    let omitted =
        changes.iter().filter(|file| file.patch_omitted == Some(PatchOmitted::LimitReached)).count();
    if omitted > 0 {
        let files = terminal::count(omitted as u64, "file");
        terminal::warn(format_args!("the diff is too large to include {files}; narrow it with --path"));
    }
    Ok(())
}

/// Formats one change as a unified diff, or as a comment if no lines can be shown.
fn format_patch(file: &FileChange) -> String {
    let note = match (file.patch.as_deref(), file.patch_omitted) {
        (_, Some(PatchOmitted::Binary)) => " (binary)",
        (_, Some(PatchOmitted::TooLarge)) => " (larger than 1 MiB)",
        (_, Some(PatchOmitted::LimitReached)) => " (the diff is too large)",
        (Some(""), None) if file.change == FileChangeKind::Modified => " (same content)",
        _ => "",
    };
    let (change, file_type) = (state_name(file.change), state_name(file.file_type));
    let comment = format!("# {change} {file_type} {}{note}\n", quote(&file.path));
    let Some(hunks) = file.patch.as_deref().filter(|hunks| !hunks.is_empty()) else { return comment };
    let name = |prefix: &str, missing_if: FileChangeKind| match file.change == missing_if {
        true => "/dev/null".to_owned(),
        false => quote(&format!("{prefix}{}", file.path)),
    };
    let (old, new) = (name("a", FileChangeKind::Added), name("b", FileChangeKind::Deleted));
    let comment = if file.file_type == FileType::File { "" } else { comment.as_str() };
    format!("{comment}--- {old}\n+++ {new}\n{hunks}")
}

/// Quotes an unusual name as Git does, so that it cannot pose as another line of the diff.
fn quote(name: &str) -> String {
    let is_special = |c: char| is_hidden(c) || matches!(c, '"' | '\\');
    if !name.contains(is_special) && !name.contains(' ') {
        return name.to_owned();
    }
    let escaped = name.chars().map(|c| match is_special(c) {
        true => c.to_string().bytes().map(|byte| format!("\\{byte:03o}")).collect::<String>(),
        false => c.to_string(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

fn for_terminal(patch: &str) -> String {
    let lines = patch.split_terminator('\n').map(|line| {
        let style = match line.chars().next() {
            Some('+') => Style::new().green(),
            Some('-') => Style::new().red(),
            Some('@') => Style::new().cyan(),
            Some('#') => Style::new().bold(),
            _ => Style::new(),
        };
        let text = line.split('\t').map(escape).collect::<Vec<_>>().join("\t");
        style.apply_to(text).to_string() + "\n"
    });
    lines.collect()
}

/// Returns whether a character controls the terminal, is invisible, or reorders the text around it.
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}' | '\u{e0000}'..='\u{e007f}')
}

fn escape(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut escaped, c| {
        match is_hidden(c) {
            true => escaped.extend(c.escape_default()),
            false => escaped.push(c),
        }
        escaped
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn added(path: &str, patch: Option<&str>, patch_omitted: Option<PatchOmitted>) -> FileChange {
        FileChange {
            path: path.to_owned(),
            change: FileChangeKind::Added,
            file_type: FileType::File,
            size: 1,
            patch: patch.map(str::to_owned),
            patch_omitted,
        }
    }

    #[test]
    fn a_file_name_cannot_add_lines_to_the_diff() {
        let text = added("/x\n+++ b/y", Some("@@ -0,0 +1 @@\n+a\n"), None);
        assert_eq!(format_patch(&text), "--- /dev/null\n+++ \"b/x\\012+++ b/y\"\n@@ -0,0 +1 @@\n+a\n");
        let binary = added("/\x1b[2J", None, Some(PatchOmitted::Binary));
        assert_eq!(format_patch(&binary), "# added file \"/\\033[2J\" (binary)\n");
    }

    #[test]
    fn contents_cannot_control_the_terminal_or_reorder_text() {
        let shown = for_terminal("+a\x1b[8m\tb\r\u{202e}é\n");
        assert_eq!(console::strip_ansi_codes(&shown), "+a\\u{1b}[8m\tb\\r\\u{202e}é\n");
    }
}
