//! Reads user input: text files, stdin and prompts.

pub mod env_file;
pub mod rule_file;

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use console::Term;

const MAX_TEXT_BYTES: u64 = 16 << 20;

/// Reads a UTF-8 or UTF-16 file, without its byte order mark.
pub fn read_text(path: &Path) -> Result<String> {
    File::open(path).map_err(Into::into).and_then(decode).with_context(|| format!("read {}", path.display()))
}

/// Like [`read_text`], but `-` stands for stdin.
pub fn read_text_or_stdin(path: &Path) -> Result<String> {
    if path == Path::new("-") { decode(io::stdin()).context("read stdin") } else { read_text(path) }
}

/// Reads a file, or stdin for `-`, without decoding it.
pub fn read_bytes_or_stdin(path: &Path) -> Result<Vec<u8>> {
    if path == Path::new("-") {
        return read_limited(io::stdin()).context("read stdin");
    }
    File::open(path)
        .map_err(Into::into)
        .and_then(read_limited)
        .with_context(|| format!("read {}", path.display()))
}

fn decode(source: impl Read) -> Result<String> {
    atoll_api::text::decode(&read_limited(source)?).map_err(anyhow::Error::msg)
}

fn read_limited(source: impl Read) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(MAX_TEXT_BYTES + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= MAX_TEXT_BYTES, "the text exceeds {} MiB", MAX_TEXT_BYTES >> 20);
    Ok(bytes)
}

pub fn can_prompt() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

pub fn prompt(label: &str, default: &str) -> Result<String> {
    eprint!("{label} [{default}]: ");
    let answer = io::stdin().lines().next().context("the prompt was cancelled")??;
    Ok(if answer.trim().is_empty() { default.to_owned() } else { answer })
}

/// Asks a question until the answer is yes or no. An empty answer selects `default`.
pub fn confirm(question: &str, default: bool) -> Result<bool> {
    let choices = if default { "Y/n" } else { "y/N" };
    loop {
        match prompt(question, choices)?.trim() {
            answer if answer == choices => return Ok(default),
            answer => match answer.to_lowercase().as_str() {
                "y" | "yes" => return Ok(true),
                "n" | "no" => return Ok(false),
                _ => {}
            },
        }
    }
}

/// Reads a secret from a hidden prompt or from stdin. An argument would be visible in the process list and the
/// shell's history.
pub fn read_secret(name: &str) -> Result<String> {
    let text = if can_prompt() {
        eprint!("Enter the {name} (one line, hidden): ");
        Term::stderr().read_secure_line().map_err(Into::into)
    } else {
        decode(io::stdin())
    };
    let text = text.with_context(|| format!("read the {name}"))?;
    // Strip the line ending that `echo` and editors add.
    let value = ["\r\n", "\n", "\r"].iter().find_map(|ending| text.strip_suffix(ending)).unwrap_or(&text);
    ensure!(!value.is_empty(), "the {name} is empty; enter it at the prompt or pass it on stdin");
    Ok(value.to_owned())
}
