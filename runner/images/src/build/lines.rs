//! Splits a Dockerfile into instructions: reads its directives, joins continuation lines, drops comments and extracts
//! here-documents.

use super::BuildError;
use super::word_expansion::{Quotes, Words, split};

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

/// One instruction.
#[derive(Debug, PartialEq, Eq)]
pub struct Line {
    /// The number of the instruction's first line, starting at 1.
    pub number: usize,
    pub text: String,
    pub here_docs: Vec<HereDoc>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Joined {
    pub lines: Vec<Line>,
    pub escape: char,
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
    if let Some(at) = text.find('\0') {
        let line = 1 + text[..at].matches('\n').count();
        return Err(BuildError::at(line, "a control character in the text"));
    }
    let escape = read_directives(text)?;
    let is_code = |(line, _): &(&str, usize)| !is_comment(line) && !line.trim().is_empty();
    let mut physical = text.split('\n').map(|line| line.trim_end_matches('\r')).zip(1..);
    let mut lines = Vec::new();
    while let Some((mut part, number)) = physical.find(is_code) {
        let mut text = String::new();
        while let Some(content) = strip_continuation(part, escape) {
            text.push_str(content);
            part = physical.find(is_code).map_or("", |(line, _)| line);
        }
        text.push_str(part);
        let here_docs = read_here_docs(&text, &mut physical.by_ref().map(|(line, _)| line))
            .map_err(|reason| BuildError::at(number, reason))?;
        lines.push(Line { number, text: text.trim().to_owned(), here_docs });
    }
    Ok(Joined { lines, escape })
}

/// Splits text into its first word and the remainder.
pub fn first_word(text: &str) -> (&str, &str) {
    let text = text.trim();
    text.split_once(char::is_whitespace).map_or((text, ""), |(word, rest)| (word, rest.trim_start()))
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with('#')
}

/// Strips a trailing, unescaped escape character. Returns `None` if the line has none.
fn strip_continuation(line: &str, escape: char) -> Option<&str> {
    let content = line.trim_end_matches([' ', '\t']).strip_suffix(escape)?;
    (!content.ends_with(escape)).then_some(content)
}

/// Checks the parser directives and returns the escape character.
fn read_directives(text: &str) -> Result<char, BuildError> {
    let (mut escape, mut seen) = ('\\', Vec::new());
    for (line, number) in text.lines().zip(1..) {
        let Some((name, value)) = line.trim().strip_prefix('#').and_then(|rest| rest.split_once('=')) else {
            break;
        };
        let invalid = |reason: String| Err(BuildError::at(number, reason));
        let name = name.trim().to_ascii_lowercase();
        match (name.as_str(), value.trim()) {
            (_, "") => break,
            _ if seen.contains(&name) => return invalid(format!("the directive {name} is repeated")),
            ("escape", "`") => escape = '`',
            ("escape", "\\") => {}
            ("escape", other) => return invalid(format!("escape must be \\ or `, not {other}")),
            ("syntax", image) if !is_dockerfile_frontend(image) => {
                return invalid(format!("the frontend {image} is not supported; use docker/dockerfile"));
            }
            // Build checks do not affect the image.
            ("syntax" | "check", _) => {}
            _ => break,
        }
        seen.push(name);
    }
    Ok(escape)
}

/// Also accepts the copies of `docker/dockerfile` in other registries, and `docker/dockerfile-upstream`.
fn is_dockerfile_frontend(image: &str) -> bool {
    first_word(image).0.rsplit('/').next().is_some_and(|name| name.starts_with("dockerfile"))
}

/// Reads the here-documents that an instruction opens from the lines that follow it.
fn read_here_docs<'a>(
    instruction: &str,
    lines: &mut impl Iterator<Item = &'a str>,
) -> Result<Vec<HereDoc>, String> {
    let (mut keyword, mut arguments) = first_word(instruction);
    if keyword.eq_ignore_ascii_case("ONBUILD") {
        (keyword, arguments) = first_word(arguments);
    }
    if !["RUN", "COPY", "ADD"].iter().any(|known| keyword.eq_ignore_ascii_case(known)) {
        return Ok(Vec::new());
    }
    // The `<<` in a JSON array is always between quotes.
    let mut words = split(arguments, '\\').unwrap_or_default().into_iter().peekable();
    let (mut here_docs, mut is_arithmetic) = (Vec::new(), false);
    while let Some(mut word) = words.next() {
        is_arithmetic = (is_arithmetic || word.contains("((")) && !word.contains("))");
        // A space may precede the delimiter, but `$((1 << n))` is a shift.
        if !is_arithmetic && (word.ends_with("<<") || word.ends_with("<<-")) {
            let is_delimiter =
                |next: &String| !next.starts_with(|c: char| c.is_ascii_digit()) && !next.contains([')', '$']);
            word.extend(words.next_if(is_delimiter));
        }
        let Some(HereDocStart { name, strips_tabs, expand }) = HereDocStart::parse(&word) else { continue };
        let mut body = String::new();
        loop {
            let line = lines.next().ok_or_else(|| format!("the here-document {name} is not terminated"))?;
            let line = if strips_tabs { line.trim_start_matches('\t') } else { line };
            if line == name {
                break;
            }
            body.extend([line, "\n"]);
        }
        here_docs.push(HereDoc { name, body, expand });
    }
    Ok(here_docs)
}

/// A word such as `<<EOF`, `<<-EOF` or `3<<"EOF"`.
pub struct HereDocStart {
    name: String,
    strips_tabs: bool,
    expand: bool,
}

impl HereDocStart {
    pub fn parse(text: &str) -> Option<HereDocStart> {
        let rest = text.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix("<<")?;
        let (strips_tabs, rest) = rest.strip_prefix('-').map_or((false, rest), |rest| (true, rest));
        let [word] = <[String; 1]>::try_from(split(rest, '\\').ok()?).ok()?;
        let name = Words::new('\\', Quotes::Process).expand(&word, &|_| None).ok()?;
        let expand = !word.contains(['"', '\'']);
        (!name.is_empty() && !word.contains('<')).then_some(HereDocStart { name, strips_tabs, expand })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(input: &str) -> String {
        let numbered = |line: &Line| format!("{} {}", line.number, line.text);
        join(input).unwrap().lines.iter().map(numbered).collect::<Vec<_>>().join("|")
    }

    #[test]
    fn a_shift_opens_no_here_document() {
        assert_eq!(text("RUN echo $(( 1 << n ))\nRUN n"), "1 RUN echo $(( 1 << n ))|2 RUN n");
    }

    #[test]
    fn carriage_return_ends_a_line_only_in_files_without_line_feeds() {
        assert_eq!(text("# a\rRUN b \\\r c\rRUN d\r"), text("# a\nRUN b \\\n c\nRUN d\n"));
        assert_eq!(text("FROM a\nRUN tr -d '\r'"), "1 FROM a|2 RUN tr -d '\r'");
    }

    #[test]
    fn joining_preserves_line_numbers() {
        assert_eq!(text("RUN a && \\\n  # why\n\n  b\nRUN c"), "1 RUN a &&   b|5 RUN c");
        assert_eq!(text("RUN a \\  \n b\\\\\n"), "1 RUN a  b\\\\");
        assert_eq!(text("# escape=`\nRUN a `\n b \\\nRUN c"), "2 RUN a  b \\|4 RUN c");
        assert_eq!(text("# a comment \\\nRUN a"), "2 RUN a");
        assert_eq!(text("RUN a\r\nRUN b \\\r\n c\r\n"), "1 RUN a|2 RUN b  c");
        assert_eq!(text("RUN a \\\n# only a comment"), "1 RUN a");
    }

    #[test]
    fn here_docs_are_extracted_at_any_position() {
        let input = "RUN cat <<EOF >/a && cat <<- 'B' \\\n >/b\n$x\nEOF\n\t\ttwo\n\tB\nRUN c";

        assert_eq!(text(input), "1 RUN cat <<EOF >/a && cat <<- 'B'  >/b|7 RUN c");
        let here = |name: &str, body: &str, expand| HereDoc { name: name.into(), body: body.into(), expand };
        let expected = [here("EOF", "$x\n", true), here("B", "two\n", false)];
        assert_eq!(join(input).unwrap().lines[0].here_docs, expected);
    }

    #[test]
    fn here_doc_lookalikes_are_unchanged() {
        for input in [
            "RUN echo $((1<<2)) $((1 << n)) $(( 1 << 2 ))",
            "RUN cat <<< word",
            "ENV a=<<EOF",
            "RUN [\"cat\", \"<<EOF\"]",
            "RUN echo \"<<EOF\"",
        ] {
            let expected = Line { number: 1, text: input.to_owned(), here_docs: Vec::new() };
            assert_eq!(join(input).unwrap().lines, [expected]);
        }
    }

    #[test]
    fn unterminated_here_doc_and_control_chars_are_rejected() {
        let error_of = |text: &str| join(text).unwrap_err().to_string();

        assert_eq!(
            error_of("FROM a\nRUN <<EOF\nhi"),
            "Dockerfile line 2: the here-document EOF is not terminated"
        );
        assert_eq!(error_of("FROM a\n\0"), "Dockerfile line 2: a control character in the text");
    }
}
