//! Prefix removal, suffix removal and substitution in variable expansion: `${name#pattern}`,
//! `${name%pattern}` and `${name/text/other}`.

use super::word_expansion::WORD_BYTES_MAX;

/// Matching takes time proportional to the product of both lengths, so untrusted input needs a bound.
const VALUE_CHARS_MAX: usize = 4096;
const PATTERN_CHARS_MAX: usize = 128;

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

/// Removes the prefix or suffix of `value` that matches `pattern`. `*` and `?` are wildcards.
pub fn strip(value: &str, pattern: &str, end: End, extent: Extent) -> Result<String, String> {
    let (mut value, mut pattern): (Vec<char>, Vec<char>) =
        (value.chars().collect(), pattern.chars().collect());
    if value.len() > VALUE_CHARS_MAX || pattern.len() > PATTERN_CHARS_MAX {
        return Err(format!(
            "${{…}} cuts values of at most {VALUE_CHARS_MAX} characters by patterns of {PATTERN_CHARS_MAX}"
        ));
    }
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

/// Replaces the first occurrence of `text`, or all occurrences with [`Extent::Longest`]. Wildcards are
/// rejected.
pub fn replace(value: &str, text: &str, replacement: &str, extent: Extent) -> Result<String, String> {
    if text.contains(['*', '?']) {
        return Err(format!("${{…/{text}/…}} with wildcards is not supported"));
    }
    if !text.is_empty() && value.matches(text).count().saturating_mul(replacement.len()) > WORD_BYTES_MAX {
        return Err(format!("a word is longer than {WORD_BYTES_MAX} bytes"));
    }
    match extent {
        _ if text.is_empty() => Ok(value.to_owned()),
        Extent::Shortest => Ok(value.replacen(text, replacement, 1)),
        Extent::Longest => Ok(value.replace(text, replacement)),
    }
}

/// Returns the length in characters of the prefix of `value` that matches `pattern`.
fn match_len(value: &[char], pattern: &[char], extent: Extent) -> Option<usize> {
    // `matching[n]` is true if the first `n` characters of the pattern match the input read so far.
    let mut matching = vec![false; pattern.len() + 1];
    matching[0] = true;
    let mut found = None;
    for at in 0..=value.len() {
        for (index, wanted) in pattern.iter().enumerate() {
            matching[index + 1] |= matching[index] && *wanted == '*';
        }
        if matching[pattern.len()] {
            found = Some(at);
            if extent == Extent::Shortest {
                break;
            }
        }
        let Some(next) = value.get(at) else { break };
        for (index, wanted) in pattern.iter().enumerate().rev() {
            let after = matching[index] && (*wanted == '?' || wanted == next) && *wanted != '*';
            let stays = *wanted == '*' && (matching[index + 1] || matching[index]);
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
        assert!(replace(&"a".repeat(5000), "a", &"b".repeat(5000), Longest).is_err());
    }
}
