//! Parses files of egress rules. They have the format in which the CLI prints a policy, and may have comments.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use atoll_api::egress::{Action, PolicyUpdate};
use atoll_api::text::normalize_newlines;

/// Returns an update that replaces the rules, and sets the default action and the log if the file has those lines.
pub fn read(path: &Path) -> Result<PolicyUpdate> {
    parse(&super::read_text_or_stdin(path)?).with_context(|| path.display().to_string())
}

fn parse(text: &str) -> Result<PolicyUpdate> {
    let mut update = PolicyUpdate::default();
    for (index, line) in normalize_newlines(text).lines().enumerate() {
        parse_line(line, &mut update).with_context(|| format!("line {}", index + 1))?;
    }
    // The empty output of a failed command must not remove a sandbox's rules.
    ensure!(update != PolicyUpdate::default(), "the file has no rules");
    update.rules.replace.get_or_insert_default();
    Ok(update)
}

fn parse_line(line: &str, update: &mut PolicyUpdate) -> Result<()> {
    // Concatenated files have a byte order mark at the start of each part.
    let words = line.trim_start_matches('\u{feff}').split_whitespace();
    let words: Vec<&str> = words.take_while(|word| !word.starts_with('#')).collect();
    match words[..] {
        [] => {}
        ["default", "allow"] => set_once(&mut update.default, Action::Allow)?,
        ["default", "deny"] => set_once(&mut update.default, Action::Deny)?,
        ["default", ..] => bail!("write `default allow` or `default deny`"),
        ["log", "on"] => set_once(&mut update.log, true)?,
        ["log", "off"] => set_once(&mut update.log, false)?,
        ["log", ..] => bail!("write `log on` or `log off`"),
        _ => update.rules.replace.get_or_insert_default().push(words.join(" ").parse()?),
    }
    Ok(())
}

fn set_once<T: Copy + PartialEq>(setting: &mut Option<T>, value: T) -> Result<()> {
    ensure!(*setting.get_or_insert(value) == value, "this setting contradicts an earlier line");
    Ok(())
}

#[cfg(test)]
mod tests {
    use atoll_api::egress::EgressPolicy;

    use super::*;

    #[test]
    fn comments_and_blank_lines_are_ignored_with_any_line_ending() {
        let text =
            "# Packages\n\n  allow\tGET  a.org/x # why\n\u{feff}include pypi\n#deny b.org\ndefault deny";
        let current = EgressPolicy::parse(&["allow old.org"], Action::Allow, true).unwrap();
        for ending in ["\n", "\r\n", "\r"] {
            let update = parse(&text.replace('\n', ending)).unwrap();
            let expected = EgressPolicy::parse(&["allow GET a.org/x", "include pypi"], Action::Deny, true);
            assert_eq!(update.apply_to(&current), expected, "{ending:?}");
        }
    }

    #[test]
    fn errors_name_the_line() {
        for line in ["a.org", "alow a.org", "allow a.org b.org", "default", "default allow", "log yes"] {
            let error = format!("{:#}", parse(&format!("default deny\r\n\r\n{line}")).unwrap_err());
            assert!(error.starts_with("line 3: "), "{error}");
        }
        assert_eq!(parse("# nothing\n").unwrap_err().to_string(), "the file has no rules");
    }
}
