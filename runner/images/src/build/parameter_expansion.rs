//! Prefix removal, suffix removal and substitution in variable expansion: `${name#pattern}`,
//! `${name%pattern}` and `${name/pattern/other}`.

use super::word_expansion::WORD_BYTES_MAX;

/// Matching takes time proportional to the product of both lengths, so untrusted input needs a bound.
const VALUE_CHARS_MAX: usize = 4096;
pub const PATTERN_CHARS_MAX: usize = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Start,
    Tail,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    Shortest,
    Longest,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token {
    Literal(char),
    AnyChar,
    AnyText,
}

impl Token {
    fn matches_one(self, char: char) -> bool {
        self == Token::AnyChar || self == Token::Literal(char)
    }
}

/// Splits a value into characters and a pattern into tokens. `*` and `?` are wildcards unless they follow a backslash.
fn parse(value: &str, pattern: &str) -> Result<(Vec<char>, Vec<Token>), String> {
    let (mut chars, mut tokens) = (pattern.chars(), Vec::new());
    while let Some(char) = chars.next() {
        tokens.push(match char {
            '*' => Token::AnyText,
            '?' => Token::AnyChar,
            '\\' => Token::Literal(chars.next().unwrap_or(char)),
            _ => Token::Literal(char),
        });
    }
    let value: Vec<char> = value.chars().collect();
    if value.len() > VALUE_CHARS_MAX || tokens.len() > PATTERN_CHARS_MAX {
        return Err(format!(
            "${{…}} matches values of at most {VALUE_CHARS_MAX} characters with patterns of {PATTERN_CHARS_MAX}"
        ));
    }
    Ok((value, tokens))
}

/// Removes the prefix or suffix of `value` that matches `pattern`.
pub fn strip(value: &str, pattern: &str, end: End, extent: Extent) -> Result<String, String> {
    let (mut value, mut pattern) = parse(value, pattern)?;
    if end == End::Tail {
        value.reverse();
        pattern.reverse();
    }
    let mut remainder = value.split_off(match_len(&value, &pattern, extent).unwrap_or(0));
    if end == End::Tail {
        remainder.reverse();
    }
    Ok(remainder.into_iter().collect())
}

/// Replaces the first match of `pattern`, or all matches with [`Extent::Longest`].
pub fn replace(value: &str, pattern: &str, replacement: &str, extent: Extent) -> Result<String, String> {
    let (value, pattern) = parse(value, pattern)?;
    let (mut out, mut rest) = (String::new(), value.as_slice());
    while let Some((start, end)) = find(rest, &pattern).filter(|_| !pattern.is_empty()) {
        out.extend(&rest[..start]);
        out.push_str(replacement);
        rest = &rest[end..];
        if out.len() > WORD_BYTES_MAX {
            return Err(format!("a word is longer than {WORD_BYTES_MAX} bytes"));
        }
        if extent == Extent::Shortest || rest.is_empty() {
            break;
        }
    }
    out.extend(rest);
    Ok(out)
}

/// Returns the range of the leftmost and longest match.
fn find(value: &[char], pattern: &[Token]) -> Option<(usize, usize)> {
    // Only the part before the first `*` decides where the match starts.
    let head = pattern.split(|token| *token == Token::AnyText).next()?;
    let start = (0..=value.len().checked_sub(head.len())?)
        .find(|start| head.iter().zip(&value[*start..]).all(|(token, char)| token.matches_one(*char)))?;
    if head.len() == pattern.len() {
        return Some((start, start + head.len()));
    }
    Some((start, start + match_len(&value[start..], pattern, Extent::Longest)?))
}

/// Returns the length in characters of the prefix of `value` that matches `pattern`.
fn match_len(value: &[char], pattern: &[Token], extent: Extent) -> Option<usize> {
    // `matching[n]` is true if the first `n` tokens of the pattern match the input read so far.
    let mut matching = vec![false; pattern.len() + 1];
    matching[0] = true;
    let mut found = None;
    for at in 0..=value.len() {
        for (index, wanted) in pattern.iter().enumerate() {
            matching[index + 1] |= matching[index] && *wanted == Token::AnyText;
        }
        if matching[pattern.len()] {
            found = Some(at);
            if extent == Extent::Shortest {
                break;
            }
        }
        let Some(next) = value.get(at) else { break };
        for (index, wanted) in pattern.iter().enumerate().rev() {
            let after = matching[index] && wanted.matches_one(*next);
            let stays = *wanted == Token::AnyText && (matching[index + 1] || matching[index]);
            matching[index + 1] = after || stays;
        }
        matching[0] = false;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use End::{Start, Tail};
    use Extent::{Longest, Shortest};

    #[test]
    fn strips_shortest_or_longest_match() {
        for (value, pattern, end, extent, remainder) in [
            ("v1.2.3", "v", Start, Shortest, "1.2.3"),
            ("1.2.3", "*.", Start, Shortest, "2.3"),
            ("1.2.3", "*.", Start, Longest, "3"),
            ("1.2.3", ".*", Tail, Shortest, "1.2"),
            ("1.2.3", ".*", Tail, Longest, "1"),
            ("a.tar.gz", ".tar.??", Tail, Shortest, "a"),
            ("abc", "x*", Start, Longest, "abc"),
            ("abc", "*", Start, Shortest, "abc"),
            ("abc", "**", Tail, Longest, ""),
            ("aab", "a*b", Start, Shortest, ""),
            ("", "*", Start, Longest, ""),
        ] {
            assert_eq!(
                strip(value, pattern, end, extent).as_deref(),
                Ok(remainder),
                "{value} {pattern} {end:?} {extent:?}"
            );
        }
        assert!(strip(&"a".repeat(5000), "*", Start, Longest).is_err());
        assert!(replace(&"a".repeat(4000), "a", &"b".repeat(5000), Longest).is_err());
    }
}
