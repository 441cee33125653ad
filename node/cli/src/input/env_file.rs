//! Parses `.env` files. Unlike the dotenv crates, the parser never expands `$NAME`, which would let a file from
//! an untrusted repository copy local credentials into a sandbox. Errors never contain values.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use atoll_api::text::normalize_newlines;

pub fn read(path: &Path) -> Result<BTreeMap<String, String>> {
    parse(&super::read_text(path)?).with_context(|| path.display().to_string())
}

fn parse(text: &str) -> Result<BTreeMap<String, String>> {
    let text = normalize_newlines(text);
    let (mut variables, mut rest) = (BTreeMap::new(), text.trim_start());
    while !rest.is_empty() {
        let offset = text.len() - rest.len();
        if rest.starts_with('#') {
            take_line(&mut rest);
        } else {
            let location = || format!("line {}", text[..offset].split('\n').count());
            let (name, value) = take_assignment(&mut rest).with_context(location)?;
            variables.insert(name, value);
        }
        rest = rest.trim_start();
    }
    Ok(variables)
}

fn take_line<'a>(rest: &mut &'a str) -> &'a str {
    let (line, after) = rest.split_once('\n').unwrap_or((rest, ""));
    *rest = after;
    line
}

fn take_assignment(rest: &mut &str) -> Result<(String, String)> {
    let (name, value) =
        rest.split_once('=').filter(|(name, _)| !name.contains('\n')).context("expected KEY=VALUE")?;
    let name = match name.split_whitespace().collect::<Vec<_>>()[..] {
        [name] | ["export", name] if name.chars().all(|c| c.is_alphanumeric() || "_.-".contains(c)) => name,
        _ => bail!("a variable's name must consist of letters, digits, '_', '.' and '-'"),
    };
    let trimmed = value.trim_start_matches(|c: char| c != '\n' && c.is_whitespace());
    let value = match trimmed.chars().next() {
        Some(quote @ ('"' | '\'')) => {
            *rest = &trimmed[1..];
            take_quoted(rest, quote)?
        }
        Some('“' | '‘' | '„') => bail!("the value starts with a typographic quote; use \" or '"),
        _ => {
            *rest = value;
            strip_comment(take_line(rest)).trim().to_owned()
        }
    };
    Ok((name.to_owned(), value))
}

/// A `#` starts a comment only after whitespace, so that URLs and passwords can contain it.
fn strip_comment(line: &str) -> &str {
    let mut prefixes = line.match_indices('#').map(|(index, _)| &line[..index]);
    prefixes.find(|prefix| prefix.ends_with(char::is_whitespace)).unwrap_or(line)
}

/// Reads up to the closing quote, which may be on a later line.
fn take_quoted(rest: &mut &str, quote: char) -> Result<String> {
    let (mut value, mut chars) = (String::new(), rest.chars());
    let mut next = || chars.next().with_context(|| format!("the closing {quote} is missing"));
    loop {
        match next()? {
            c if c == quote => break,
            '\\' if quote == '"' => match next()? {
                'n' => value.push('\n'),
                'r' => value.push('\r'),
                't' => value.push('\t'),
                c @ ('"' | '\\' | '$') => value.push(c),
                c => value.extend(['\\', c]),
            },
            c => value.push(c),
        }
    }
    *rest = chars.as_str();
    let trailing = take_line(rest).trim();
    ensure!(trailing.is_empty() || trailing.starts_with('#'), "unexpected text after the closing {quote}");
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_comments_are_removed_with_any_line_ending() {
        for (line, expected) in [
            ("A=two words ", "two words"),
            ("  export A = b # comment", "b"),
            ("A=", ""),
            ("A= # comment", ""),
            ("A=http://host/?a=b#c", "http://host/?a=b#c"),
            ("A=$HOME", "$HOME"),
            (r#"A="a # \"b\"\n\d" # comment"#, "a # \"b\"\n\\d"),
            (r"A='C:\new'", r"C:\new"),
            ("A='one\n\n# two'", "one\n\n# two"),
        ] {
            for ending in ["\n", "\r\n", "\r"] {
                let text = format!("# it's a comment\n\n{line}\nZ='1'").replace('\n', ending);
                let expected = [("A".into(), expected.into()), ("Z".into(), "1".into())];
                assert_eq!(parse(&text).unwrap(), expected.into(), "{text:?}");
            }
        }
    }

    #[test]
    fn errors_name_the_line_but_not_the_value() {
        for line in ["s3cret", "=s3cret", "A B=s3cret", "A='s3cret", "A='a' s3cret", "A=“s3cret”"] {
            let error = format!("{:#}", parse(&format!("B=1\n\n{line}\nC=2")).unwrap_err());
            assert!(error.starts_with("line 3: ") && !error.contains("s3cret"), "{error}");
        }
    }
}
