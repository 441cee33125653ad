//! Finds the commands and links that the product's messages mention, by reading its source files.

use std::fs;
use std::path::Path;

/// Directories without product code.
const SKIPPED: [&str; 7] = ["target", "node_modules", "dist", "vendor", "tests", "chaos-tests", "bench"];

/// The text before a command and the characters that end it: in backticks, as a line to copy, or in the dashboard.
const COMMAND_CONTEXTS: [(&str, &[char]); 5] = [
    ("`", &['`']),
    ("sudo ", &['`', '"', '\n']),
    (": ", &['"', '\n']),
    ("  ", &['"', '\n']),
    ("<Code>", &['<']),
];

pub struct Mention {
    pub file: String,
    pub text: String,
}

/// Returns each `atoll` command. Placeholders such as `{name}` are still in place.
pub fn commands() -> Vec<Mention> {
    mentions(|source| {
        let found = source.match_indices("atoll ").filter_map(|(start, _)| {
            let (_, ends) = COMMAND_CONTEXTS.iter().find(|(before, _)| source[..start].ends_with(before))?;
            source[start..].split(*ends).next()?.split("\\n").next()
        });
        found.map(str::to_owned).collect()
    })
}

/// Returns each absolute path that starts with `prefix`, except in the URLs of other hosts.
pub fn links(prefix: &str) -> Vec<Mention> {
    mentions(|source| {
        let starts = source.match_indices(prefix).map(|(start, _)| start);
        let absolute = starts.filter(|start| source[..*start].ends_with([' ', '"', '`', '\'', '(', '}']));
        let is_end = |c: char| !c.is_ascii_alphanumeric() && !"/-_.#".contains(c);
        let links = absolute.filter_map(|start| source[start..].split(is_end).next());
        links.map(|link| link.trim_end_matches('.').to_owned()).collect()
    })
}

fn mentions(find: impl Fn(&str) -> Vec<String>) -> Vec<Mention> {
    let mut pending = vec![Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()];
    let mut found = Vec::new();
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            if entry.file_type().unwrap().is_dir() {
                pending.extend((!name.starts_with('.') && !SKIPPED.contains(&name.as_str())).then_some(path));
            } else if name != "tests.rs" && [".rs", ".tsx"].iter().any(|end| name.ends_with(end)) {
                let texts = find(&product_code(&fs::read_to_string(&path).unwrap()));
                found
                    .extend(texts.into_iter().map(|text| Mention { file: path.display().to_string(), text }));
            }
        }
    }
    found
}

/// Removes unit tests and comments, and joins the lines of string literals. Keeps doc comments, which may be help texts.
fn product_code(source: &str) -> String {
    let source = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let mut code = String::new();
    for line in source.lines().map(str::trim_start) {
        let line = line.strip_prefix("///").unwrap_or(if line.starts_with("//") { "" } else { line });
        match line.strip_suffix('\\') {
            Some(continued) => code.push_str(continued),
            None => code.extend([line, "\n"]),
        }
    }
    code
}
