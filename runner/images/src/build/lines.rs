//! Joins continuation lines and extracts here-documents, so that the parser sees one line per instruction.
//! The parser crate only recognizes a here-document as the first word of a RUN.
//!
//! Removed lines are replaced with blank lines to preserve line numbers.

use super::BuildError;
use super::word_expansion::{Quotes, split};

/// Placeholder for the `<<` of an extracted here-document.
pub const HEREDOC_MARKER: &str = "\u{1}\u{1}";

/// Size limit, well above any handwritten Dockerfile.
pub const DOCKERFILE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HereDoc {
    /// The delimiter without its quotes. For COPY, it is also the file's name.
    pub name: String,
    /// The unexpanded body, without the leading tabs that `<<-` strips.
    pub body: String,
    /// Whether variables in the body are expanded, which they are unless the delimiter is quoted.
    pub expand: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Joined {
    /// The joined text, with the original line numbers.
    pub text: String,
    /// Here-documents with the 1-based line number of their instruction.
    pub here_docs: Vec<(usize, HereDoc)>,
    pub escape: char,
}

impl Joined {
    /// Returns the 1-based line number of byte offset `at`.
    pub fn line_of(&self, at: usize) -> usize {
        1 + self.text.as_bytes()[..at.min(self.text.len())].iter().filter(|byte| **byte == b'\n').count()
    }
}

pub fn join(text: &str) -> Result<Joined, BuildError> {
    if text.len() > DOCKERFILE_BYTES_MAX {
        return Err(BuildError::at(1, format!("a Dockerfile may have {DOCKERFILE_BYTES_MAX} bytes")));
    }
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    // In a file with LF line endings, a lone CR is data, such as an argument of `tr`.
    let text = &*if text.trim_end().contains('\n') {
        text.into()
    } else {
        atoll_api::text::normalize_newlines(text)
    };
    if let Some(at) = text.find(['\u{0}', '\u{1}']) {
        let line = 1 + text[..at].matches('\n').count();
        return Err(BuildError::at(line, "a control character in the text"));
    }
    let escape = parse_escape_directive(text);
    let lines: Vec<&str> = text.split('\n').map(|line| line.strip_suffix('\r').unwrap_or(line)).collect();
    let mut joined = Joined { text: String::with_capacity(text.len()), here_docs: Vec::new(), escape };
    let mut at = 0;
    while at < lines.len() {
        let first = at;
        let mut logical = String::new();
        loop {
            let line = lines[at];
            at += 1;
            let is_first = at == first + 1;
            // Inside a continued instruction, comments and empty lines are dropped.
            if !is_first && (is_comment(line) || line.trim().is_empty()) {
                if at == lines.len() {
                    break;
                }
                continue;
            }
            let (content, continues) = match strip_continuation(line, escape) {
                Some(content) if !(is_first && is_comment(line)) => (content, true),
                _ => (line, false),
            };
            logical.push_str(content);
            if !continues || at == lines.len() {
                break;
            }
        }
        at = extract_here_docs(&mut joined, &mut logical, &lines, first, at)?;
        joined.text.push_str(rewrite_empty_entrypoint(&logical));
        joined.text.push_str(&"\n".repeat(at - first));
    }
    Ok(joined)
}

/// The parser crate rejects `ENTRYPOINT []`, so this substitutes the other form that clears the entrypoint.
fn rewrite_empty_entrypoint(line: &str) -> &str {
    let characters = line.chars().filter(|c| !c.is_whitespace()).map(|c| c.to_ascii_uppercase());
    if characters.eq("ENTRYPOINT[]".chars()) { r#"ENTRYPOINT [""]"# } else { line }
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with('#')
}

/// Strips a trailing, unescaped escape character. Returns `None` if the line has none.
fn strip_continuation(line: &str, escape: char) -> Option<&str> {
    let content = line.trim_end_matches([' ', '\t']).strip_suffix(escape)?;
    (!content.ends_with(escape)).then_some(content)
}

/// Reads the `escape` directive, the only one that changes how lines are joined.
fn parse_escape_directive(text: &str) -> char {
    for line in text.lines() {
        let Some((name, value)) = line.trim().strip_prefix('#').and_then(|rest| rest.split_once('=')) else {
            break;
        };
        match (name.trim().to_ascii_lowercase().as_str(), value.trim()) {
            ("escape", "`") => return '`',
            ("escape" | "syntax" | "check", _) => {}
            _ => break,
        }
    }
    '\\'
}

/// Reads the here-documents opened by `logical` from the following lines. Returns the index of the next line.
fn extract_here_docs(
    joined: &mut Joined,
    logical: &mut String,
    lines: &[&str],
    first: usize,
    mut at: usize,
) -> Result<usize, BuildError> {
    let trimmed = logical.trim_start();
    let keyword = trimmed.split_whitespace().next().unwrap_or_default().to_ascii_uppercase();
    if !matches!(keyword.as_str(), "RUN" | "COPY" | "ADD") || !logical.contains("<<") {
        return Ok(at);
    }
    let arguments = trimmed[keyword.len()..].trim_start();
    if arguments.starts_with('[') && arguments.trim_end().ends_with(']') {
        return Ok(at);
    }
    let Ok(words) = split(arguments, joined.escape) else { return Ok(at) };
    for word in words {
        let Some((name, chomp, expand)) = parse_here_doc_start(&word, joined.escape) else { continue };
        let mut body = String::new();
        loop {
            let Some(line) = lines.get(at) else {
                return Err(BuildError::at(first + 1, format!("the here-document {name} is not terminated")));
            };
            at += 1;
            let line = if chomp { line.trim_start_matches('\t') } else { line };
            if line == name {
                break;
            }
            body.push_str(line);
            body.push('\n');
        }
        joined.here_docs.push((first + 1, HereDoc { name, body, expand }));
        *logical = logical.replacen(&word, &word.replacen("<<", HEREDOC_MARKER, 1), 1);
    }
    Ok(at)
}

/// Parses `<<EOF`, `<<-EOF` or `3<<"EOF"`: the name, whether tabs are stripped, and whether variables are expanded.
fn parse_here_doc_start(word: &str, escape: char) -> Option<(String, bool, bool)> {
    let rest = word.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix("<<")?;
    let (chomp, rest) = match rest.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, rest),
    };
    if rest.is_empty() || rest.contains('<') {
        return None;
    }
    let name = super::word_expansion::Words::new(escape, Quotes::Process).expand(rest, &|_| None).ok()?;
    (!name.is_empty()).then(|| (name, chomp, !rest.contains(['"', '\''])))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(input: &str) -> String {
        join(input).unwrap().text
    }

    #[test]
    fn carriage_return_ends_a_line_only_in_files_without_line_feeds() {
        assert_eq!(text("# a\rRUN b \\\r c\rRUN d\r"), text("# a\nRUN b \\\n c\nRUN d\n"));
        assert_eq!(text("FROM a\nRUN tr -d '\r'"), "FROM a\nRUN tr -d '\r'\n");
    }

    #[test]
    fn joining_preserves_line_numbers() {
        assert_eq!(text("RUN a && \\\n  # why\n\n  b\nRUN c"), "RUN a &&   b\n\n\n\nRUN c\n");
        assert_eq!(text("RUN a \\  \n b\\\\\n"), "RUN a  b\\\\\n\n\n");
        assert_eq!(text("# escape=`\nRUN a `\n b \\\nRUN c"), "# escape=`\nRUN a  b \\\n\nRUN c\n");
        assert_eq!(text("# a comment \\\nRUN a"), "# a comment \\\nRUN a\n");
        assert_eq!(text("RUN a\r\nRUN b \\\r\n c\r\n"), "RUN a\nRUN b  c\n\n\n");
        assert_eq!(text("RUN a \\\n# only a comment"), "RUN a \n\n");
    }

    #[test]
    fn here_docs_are_extracted_at_any_position() {
        let joined = join("RUN cat <<EOF >/a && cat <<-'B' \\\n >/b\n$x\nEOF\n\t\ttwo\n\tB\nRUN c").unwrap();

        assert_eq!(
            joined.text,
            format!("RUN cat {HEREDOC_MARKER}EOF >/a && cat {HEREDOC_MARKER}-'B'  >/b\n\n\n\n\n\nRUN c\n")
        );
        let here = |name: &str, body: &str, expand| HereDoc { name: name.into(), body: body.into(), expand };
        assert_eq!(joined.here_docs, [(1, here("EOF", "$x\n", true)), (1, here("B", "two\n", false))]);
        assert_eq!(joined.line_of(joined.text.rfind("RUN c").unwrap()), 7);
    }

    #[test]
    fn here_doc_lookalikes_are_unchanged() {
        for input in [
            "RUN echo $((1<<2))",
            "RUN cat <<< word",
            "ENV a=<<EOF",
            "RUN [\"cat\", \"<<EOF\"]",
            "RUN echo \"<<EOF\"",
        ] {
            let joined = join(input).unwrap();
            assert_eq!((joined.text, joined.here_docs), (format!("{input}\n"), vec![]));
        }
    }

    #[test]
    fn unterminated_here_doc_and_control_chars_are_rejected() {
        let error_of = |text: &str| join(text).unwrap_err().to_string();

        assert_eq!(
            error_of("FROM a\nRUN <<EOF\nhi"),
            "Dockerfile line 2: the here-document EOF is not terminated"
        );
        assert_eq!(error_of("FROM a\n\u{1}"), "Dockerfile line 2: a control character in the text");
    }
}
