//! Converts HEALTHCHECK to its form in an image's configuration.

use serde_json::{Value, json};

use super::flags::Flags;
use super::instruction::Command;
use super::lines::first_word;

const DURATION_FLAGS: [(&str, &str); 4] = [
    ("interval", "Interval"),
    ("timeout", "Timeout"),
    ("start-period", "StartPeriod"),
    ("start-interval", "StartInterval"),
];

pub fn parse(flags: &mut Flags, arguments: &str) -> Result<Value, String> {
    let (kind, command) = first_word(arguments);
    let test = match (kind.to_ascii_uppercase().as_str(), Command::parse(command)?) {
        ("NONE", _) if command.is_empty() => vec!["NONE".to_owned()],
        ("CMD", Command::Shell(text)) if !text.is_empty() => vec!["CMD-SHELL".to_owned(), text],
        ("CMD", Command::Exec(argv)) if !argv.is_empty() => [vec!["CMD".to_owned()], argv].concat(),
        _ => return Err("HEALTHCHECK takes NONE, or CMD and a command".into()),
    };
    let mut numbers = Vec::new();
    for (flag, field) in DURATION_FLAGS {
        if let Some(text) = flags.take(flag)? {
            let invalid = || format!("--{flag} takes a duration like 1m30s, not {text}");
            numbers.push((field, duration_ns(&text).ok_or_else(invalid)?));
        }
    }
    if let Some(text) = flags.take("retries")? {
        let retries: u16 = text.parse().map_err(|_| format!("--retries takes a number, not {text}"))?;
        numbers.push(("Retries", retries.into()));
    }
    let mut healthcheck = json!({ "Test": test });
    // Zero stands for the default.
    for (field, number) in numbers.into_iter().filter(|(_, number)| *number > 0) {
        healthcheck[field] = number.into();
    }
    Ok(healthcheck)
}

/// Parses a duration in Go's notation.
fn duration_ns(mut text: &str) -> Option<i64> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut total = 0.0;
    while !matches!(text, "" | "0") {
        let (number, rest) = text.split_at(text.find(|c| !is_numeric(c))?);
        let unit;
        (unit, text) = rest.split_at(rest.find(is_numeric).unwrap_or(rest.len()));
        let unit_ns = match unit {
            "ns" => 1.0,
            "us" | "µs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            _ => return None,
        };
        total += number.parse::<f64>().ok()? * unit_ns;
    }
    Some(f64::round(total) as i64)
}
