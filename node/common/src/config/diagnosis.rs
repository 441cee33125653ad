//! Adds the line number to a configuration error, and suggests a replacement for an unknown setting.
//!
//! The layers are merged before they are validated, so the error itself has no position.

use std::path::Path;

use anyhow::{Error, anyhow};
use toml::de::DeTable;

use super::Settings;
use super::schema::SCHEMA;

/// The lowest normalized Damerau-Levenshtein similarity at which a name is suggested.
const SIMILARITY_MIN: f64 = 0.6;

/// Explains an error from resolving the settings in the file at `path`.
pub fn explain_error(path: &Path, error: Error) -> Error {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    explain(path, &text, &Settings::from_environment().unwrap_or_default(), error)
}

fn explain(path: &Path, text: &str, environment: &Settings, error: Error) -> Error {
    let path = path.display();
    let mut keys = DeTable::parse(text).map(|table| list_keys(table.get_ref(), "", text)).unwrap_or_default();
    keys.sort_by_key(|(_, line)| *line);
    if let Some((key, line)) = keys.iter().find(|(key, _)| !is_known(key)) {
        return anyhow!("check {path}, line {line}: unknown setting `{key}`; {}", suggest(key));
    }
    let message = format!("{error:#}");
    let subject = subject(&message);
    let closest = keys.iter().filter(|(key, _)| is_within(&subject, key)).max_by_key(|(key, _)| key.len());
    if environment.get(&subject).is_some_and(|value| !value.is_table()) {
        error.context(format!("check the environment variable that overrides {subject} in {path}"))
    } else if let Some((_, line)) = closest {
        error.context(format!("check {path}, line {line}"))
    } else {
        error.context(format!("check {path}"))
    }
}

/// Returns the dotted key and the line of each table and value. A table precedes its contents.
fn list_keys(table: &DeTable<'_>, prefix: &str, text: &str) -> Vec<(String, usize)> {
    let mut keys = Vec::new();
    for (name, value) in table.iter() {
        let key = format!("{prefix}{}", name.get_ref());
        let line = 1 + text.bytes().take(name.span().start).filter(|byte| *byte == b'\n').count();
        keys.push((key.clone(), line));
        if let Some(inner) = value.get_ref().as_table() {
            keys.extend(list_keys(inner, &format!("{key}."), text));
        }
    }
    keys
}

/// Returns the key that a message is about. A type error ends with its key, and a validation error starts with it,
/// as in `runtime.parked must` or `bucket: endpoint must`.
fn subject(message: &str) -> String {
    let start = message.rsplit_once("\nin `").map_or(message, |(_, key)| key);
    let dotted = start.replace(": ", ".").replace(['"', '`'], "");
    dotted.split_whitespace().next().unwrap_or_default().to_owned()
}

fn is_within(key: &str, ancestor: &str) -> bool {
    key.strip_prefix(ancestor).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn is_known(key: &str) -> bool {
    SCHEMA.iter().any(|(known, _)| is_within(known, key) || is_within(key, known))
}

/// Searches all tables, because a line that is appended to the file lands in its last table.
fn suggest(key: &str) -> String {
    let (table, name) = split(key);
    let settings = SCHEMA.iter().map(|(known, _)| split(known));
    let tables = SCHEMA.iter().map(|(known, _)| ("", split(known).0));
    let best = settings
        .chain(tables)
        .map(|(home, known)| (strsim::normalized_damerau_levenshtein(name, known), home, known))
        .filter(|(similarity, ..)| *similarity >= SIMILARITY_MIN)
        .max_by_key(|(similarity, home, _)| ((*similarity * 100.0) as u32, *home == table));
    match best {
        Some((_, home, known)) if home == table => format!("did you mean `{known}`?"),
        Some((_, "", known)) => format!("did you mean `{known}`, above the first table?"),
        Some((_, home, known)) => format!("did you mean `{known}` in [{home}]?"),
        None => "remove it, or see the configuration reference in the manual".to_owned(),
    }
}

/// Returns the table, which is empty at the top level, and the name.
fn split(key: &str) -> (&str, &str) {
    key.rsplit_once('.').unwrap_or(("", key))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIX_LINES: &str =
        "name = 'n1'\nregion = 'eu'\ndata_dir = '/nonexistent'\n[listen]\nssh = '[::]:1'\nmesh = '[::]:2'\n";

    fn message(appended: &str, environment: Settings) -> String {
        let text = format!("{SIX_LINES}{appended}");
        let error =
            text.parse::<Settings>().unwrap().overridden_by(environment.clone()).resolve().unwrap_err();
        format!("{:#}", explain(Path::new("node.toml"), &text, &environment, error))
    }

    #[test]
    fn errors_have_a_line_number_and_a_suggestion() {
        for (appended, line, advice) in [
            ("[timing]\nnode_down_after = 3", 8, "did you mean `node_down_after_ms`?"),
            ("[timming]\nnode_down_after_ms = 3", 7, "did you mean `timing`?"),
            ("preview_domain = 'a'", 7, "did you mean `preview_domain`, above the first table?"),
            ("parked = 3", 7, "did you mean `parked` in [runtime]?"),
            ("xyzzy = 3", 7, "remove it"),
            ("[runtime]\n\nparked = 'many'", 9, "expected"),
            ("[runtime]\nparked = 999", 8, "at most 256"),
            ("[advertise]\nhttps = 'https://n1.example.org/api'", 8, "must not have a path"),
            ("[bucket]\nname = 'copies'", 7, "missing field"),
        ] {
            let message = message(appended, Settings::default());
            let start = format!("check node.toml, line {line}: ");
            assert!(message.starts_with(&start) && message.contains(advice), "{message}");
        }
    }

    #[test]
    fn an_overridden_line_is_not_blamed() {
        let message = message("[runtime]\nparked = 1", "runtime.parked = 999".parse().unwrap());

        assert!(message.starts_with("check the environment variable"), "{message}");
    }
}
