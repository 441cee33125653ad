//! Paths and wildcards of COPY's sources, and `.dockerignore`.

use globset::{Candidate, GlobBuilder, GlobMatcher};

use atoll_api::text::{decode, normalize_newlines};

/// Wildcards as in Go's `filepath.Match`: `*` and `?` do not match a slash.
#[derive(Debug)]
pub struct Pattern(GlobMatcher);

impl Pattern {
    /// Parses a COPY source. Returns `None` if it has no wildcard.
    pub fn from_source(source: &str) -> Option<Result<Pattern, String>> {
        // Here `**` means the same as `*`.
        has_wildcard(source).then(|| Pattern::new(&source.replace("**", "*")))
    }

    /// Parses a rule, in which `**` matches any number of directories even if a name follows it.
    fn from_rule(rule: &str) -> Result<Pattern, String> {
        // Docker compares the end of the path if the rule has no other wildcard.
        if let Some(suffix) =
            rule.strip_prefix("**").filter(|rest| !rest.starts_with('/') && !has_wildcard(rest))
        {
            return Pattern::new(&format!("**/*{suffix}"));
        }
        let separate = |name: &str| match name.strip_prefix("**") {
            Some(rest) if !rest.is_empty() => format!("**/{rest}"),
            _ => name.to_owned(),
        };
        Pattern::new(&rule.split('/').map(separate).collect::<Vec<_>>().join("/"))
    }

    fn new(text: &str) -> Result<Pattern, String> {
        // Go treats braces as ordinary characters.
        let text = text.replace('{', "[{]").replace('}', "[}]");
        GlobBuilder::new(&text)
            .literal_separator(true)
            .backslash_escape(true)
            .build()
            .map(|glob| Pattern(glob.compile_matcher()))
            .map_err(|error| format!("the pattern {text} is broken: {}", error.kind()))
    }

    pub fn matches(&self, path: &[u8]) -> bool {
        !path.is_empty() && self.0.is_match_candidate(&Candidate::from_bytes(path))
    }
}

pub fn has_wildcard(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

pub const IGNORE_FILE: &str = ".dockerignore";
pub const IGNORE_BYTES_MAX: u64 = 1 << 20;
const IGNORE_LINES_MAX: usize = 10_000;

/// Rules for files to leave out, as in `.dockerignore`. The last matching rule wins.
#[derive(Debug)]
pub struct Ignore(Vec<(Pattern, RuleKind)>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RuleKind {
    Exclude,
    Include,
}

impl Ignore {
    /// Parses the contents of an ignore file.
    pub fn from_bytes(bytes: &[u8]) -> Result<Ignore, String> {
        if bytes.len() as u64 > IGNORE_BYTES_MAX {
            return Err(format!("the file exceeds {IGNORE_BYTES_MAX} bytes; use wildcards to shorten it"));
        }
        Ignore::parse(&decode(bytes)?)
    }

    pub fn parse(text: &str) -> Result<Ignore, String> {
        let text = normalize_newlines(text);
        if text.lines().count() > IGNORE_LINES_MAX {
            return Err(format!(
                "there are more than {IGNORE_LINES_MAX} lines; use wildcards to combine them"
            ));
        }
        // Concatenated files can have a byte order mark on any line.
        let lines = text.lines().map(|line| line.trim_start_matches('\u{feff}').trim());
        Ignore::from_rules(lines.filter(|line| !line.starts_with('#')))
    }

    pub fn from_rules<'a>(lines: impl IntoIterator<Item = &'a str>) -> Result<Ignore, String> {
        let mut rules = Vec::new();
        for line in lines {
            let (kind, pattern) = match line.strip_prefix('!') {
                Some(pattern) => (RuleKind::Include, pattern.trim()),
                None => (RuleKind::Exclude, line),
            };
            let is_outside = pattern.starts_with("../");
            let pattern = clean(pattern);
            if !pattern.is_empty() && !is_outside {
                rules.push((Pattern::from_rule(&pattern)?, kind));
            }
        }
        Ok(Ignore(rules))
    }

    /// Returns whether any `!` rule could re-include a file in an ignored directory.
    pub fn has_exceptions(&self) -> bool {
        self.0.iter().any(|(_, kind)| *kind == RuleKind::Include)
    }

    /// Returns whether `path` is ignored. A rule that matches a directory also applies to its contents.
    pub fn is_ignored(&self, path: &[u8]) -> bool {
        let ends = (0..path.len()).filter(|at| path[*at] == b'/').chain([path.len()]);
        let with_parents: Vec<&[u8]> = ends.map(|end| &path[..end]).collect();
        let mut ignored = false;
        for (pattern, kind) in &self.0 {
            if with_parents.iter().any(|path| pattern.matches(path)) {
                ignored = *kind == RuleKind::Exclude;
            }
        }
        ignored
    }
}

/// Removes leading, trailing and double slashes, `.` and `..`. The result never escapes the root.
pub fn clean(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_stop_at_slash_and_braces_are_literal() {
        let matches = |pattern: &str, path: &str| {
            Pattern::from_source(pattern).unwrap().unwrap().matches(path.as_bytes())
        };

        assert!(matches("src/*.py", "src/a.py"));
        assert!(!matches("src/*.py", "src/b/a.py"));
        assert!(!matches("*", "a/b"));
        assert!(matches("a?[b-d]", "axc"));
        assert!(matches("**/x", "y/x"));
        assert!(!matches("**/x", "x"));
        assert!(matches("{a}*", "{a}1"));
        assert!(!matches("{a,b}*", "a1"));
        assert!(Pattern::from_source("plain/name").is_none());
        assert!(Pattern::from_source("a[").unwrap().is_err());
    }

    #[test]
    fn ignore_rules_apply_with_any_line_ending() {
        for text in ["# a\r.env\rb\r", "# a\r\n.env\r\nb", "# a\n.env\rb\n", "\u{feff}.env\n\u{feff}b\n"] {
            let ignore = Ignore::from_bytes(text.as_bytes()).unwrap();
            assert!(ignore.is_ignored(b".env") && ignore.is_ignored(b"b"), "{text:?}");
        }
    }

    #[test]
    fn oversized_ignore_file_is_rejected_instead_of_truncated() {
        for padding in ["\n".repeat(IGNORE_LINES_MAX), " ".repeat(IGNORE_BYTES_MAX as usize)] {
            assert!(Ignore::from_bytes((padding + ".env").as_bytes()).is_err());
        }
    }

    #[test]
    fn last_matching_ignore_rule_wins() {
        let ignore = Ignore::parse("# no\n*.log\n/build/\n**/cache\n!keep.log\n!build/keep\n").unwrap();
        let ignored = |path: &str| ignore.is_ignored(path.as_bytes());

        assert!(ignored("a.log"));
        assert!(!ignored("x/a.log"));
        assert!(!ignored("keep.log"));
        assert!(ignored("build/x") && ignored("build"));
        assert!(!ignored("build/keep"));
        assert!(ignored("a/b/cache/c"));
        assert!(ignored("cache"));
    }
}
