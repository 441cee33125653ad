//! Variables, quotes and escapes as the Dockerfile reference defines them. They resemble a shell's but differ.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::parameter_expansion::{End, Extent, PATTERN_CHARS_MAX, replace, strip};

/// Bounds hostile input: with lines like `ENV a=$b$b`, a word doubles each time.
pub const WORD_BYTES_MAX: usize = 1 << 20;
const NESTING_MAX: usize = 32;
const TOTAL_BYTES_MAX: usize = 16 << 20;

/// Limits the work of all expansions together, because one line can repeat a large variable many times.
#[derive(Debug, Default)]
pub struct Budget(AtomicUsize);

impl Budget {
    fn spend(&self, bytes: usize) -> Result<(), String> {
        match self.0.fetch_add(bytes, Ordering::Relaxed) + bytes <= TOTAL_BYTES_MAX {
            true => Ok(()),
            false => Err(format!("variables expand to more than {TOTAL_BYTES_MAX} bytes in total")),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quotes {
    /// Quotes group text and are removed.
    Process,
    /// Quotes are ordinary text, as in here-documents.
    Keep,
}

#[derive(Debug, Clone, Copy)]
pub struct Words {
    escape: char,
    quotes: Quotes,
}

type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Words {
    pub fn new(escape: char, quotes: Quotes) -> Words {
        Words { escape, quotes }
    }

    /// Replaces the variables in `text` with their values from `lookup`. Unset ones become empty.
    pub fn expand(&self, text: &str, lookup: Lookup<'_>) -> Result<String, String> {
        self.expand_within(&Budget::default(), text, lookup)
    }

    /// Like [`Words::expand`], with a budget that several words share.
    pub fn expand_within(&self, budget: &Budget, text: &str, lookup: Lookup<'_>) -> Result<String, String> {
        Scanner { words: *self, rest: text, lookup, budget, depth: 0 }.expand_until(None, Escapes::Remove)
    }
}

/// Splits at white space outside of quotes; the words keep their quotes and escapes.
pub fn split(text: &str, escape: char) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    let mut chars = text.chars();
    while let Some(char) = chars.next() {
        match quote {
            None if char.is_whitespace() => {
                if !word.is_empty() {
                    words.push(std::mem::take(&mut word));
                }
                continue;
            }
            None if char == '\'' || char == '"' => quote = Some(char),
            Some(open) if char == open => quote = None,
            _ => {}
        }
        word.push(char);
        if char == escape && quote != Some('\'') {
            word.extend(chars.next());
        }
    }
    if let Some(open) = quote {
        return Err(format!("the quote {open} is not closed"));
    }
    if !word.is_empty() {
        words.push(word);
    }
    Ok(words)
}

/// Splits the `name=value …` of ENV, LABEL and ARG. Values are not expanded; a word without `=` has `None`.
pub fn pairs(text: &str, escape: char) -> Result<Vec<(String, Option<String>)>, String> {
    let pair = |word: &String| match word.split_once('=') {
        Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
        None => (word.clone(), None),
    };
    Ok(split(text, escape)?.iter().map(pair).collect())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Escapes {
    Remove,
    /// For patterns, in which an escaped wildcard is literal.
    Keep,
}

struct Scanner<'a> {
    words: Words,
    rest: &'a str,
    lookup: Lookup<'a>,
    budget: &'a Budget,
    depth: usize,
}

impl Scanner<'_> {
    fn next(&mut self) -> Option<char> {
        let char = self.rest.chars().next()?;
        self.rest = &self.rest[char.len_utf8()..];
        Some(char)
    }

    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    /// Expands up to `stop`, which is consumed, or to the end if there is no `stop`.
    fn expand_until(&mut self, stop: Option<char>, escapes: Escapes) -> Result<String, String> {
        let processes_quotes = self.words.quotes == Quotes::Process;
        let mut out = String::new();
        while let Some(char) = self.next() {
            if Some(char) == stop {
                return Ok(out);
            }
            match char {
                '$' => out.push_str(&self.dollar()?),
                '\'' if processes_quotes => self.single_quoted(&mut out)?,
                '"' if processes_quotes => self.double_quoted(&mut out)?,
                _ if char == self.words.escape => {
                    out.extend((escapes == Escapes::Keep).then_some('\\'));
                    out.extend(self.next());
                }
                _ => out.push(char),
            }
            if out.len() > WORD_BYTES_MAX {
                return Err(format!("a word is longer than {WORD_BYTES_MAX} bytes"));
            }
        }
        match stop {
            None => Ok(out),
            Some(stop) => Err(format!("a {stop} is missing")),
        }
    }

    fn single_quoted(&mut self, out: &mut String) -> Result<(), String> {
        let end = self.rest.find('\'').ok_or("the quote ' is not closed")?;
        out.push_str(&self.rest[..end]);
        self.rest = &self.rest[end + 1..];
        Ok(())
    }

    fn double_quoted(&mut self, out: &mut String) -> Result<(), String> {
        while let Some(char) = self.next() {
            match char {
                '"' => return Ok(()),
                '$' => out.push_str(&self.dollar()?),
                _ if char == self.words.escape => match self.next() {
                    Some(next) if next == '"' || next == '$' || next == char => out.push(next),
                    Some(next) => out.extend([char, next]),
                    None => out.push(char),
                },
                _ => out.push(char),
            }
        }
        Err("the quote \" is not closed".into())
    }

    /// Expands a variable whose `$` is already consumed.
    fn dollar(&mut self) -> Result<String, String> {
        if self.peek() != Some('{') {
            let name = self.name();
            return Ok(if name.is_empty() { "$".into() } else { self.value(&name)?.unwrap_or_default() });
        }
        self.next();
        let name = self.name();
        if name.is_empty() {
            return Err("a name is missing in ${…}".into());
        }
        let value = self.value(&name)?;
        let (colon, operator) = match self.next() {
            Some('}') => return Ok(value.unwrap_or_default()),
            Some(':') => (true, self.next()),
            other => (false, other),
        };
        self.depth += 1;
        if self.depth > NESTING_MAX {
            return Err("${…} is nested too deeply".into());
        }
        let word = match operator {
            Some('-' | '+' | '?') => self.expand_until(Some('}'), Escapes::Remove)?,
            Some(operator @ ('#' | '%' | '/')) if !colon => {
                let expanded = self.expand_pattern_op(operator, &value.unwrap_or_default());
                self.depth -= 1;
                return expanded;
            }
            Some(other) => {
                return Err(format!("${{{name}…{other}…}} is not supported; -, +, ?, #, % and / are"));
            }
            None => return Err("a } is missing".into()),
        };
        self.depth -= 1;
        let value = value.filter(|value| !(colon && value.is_empty()));
        match (operator, value) {
            (Some('-'), value) => Ok(value.unwrap_or(word)),
            (Some('+'), value) => Ok(value.map(|_| word).unwrap_or_default()),
            (_, Some(value)) => Ok(value),
            (_, None) if word.is_empty() => Err(format!("{name} must be set")),
            (_, None) => Err(format!("{name}: {word}")),
        }
    }

    /// Expands the rest of `${name#…}`, `${name%…}` or `${name/…}`. A doubled operator takes the longest match, or all.
    fn expand_pattern_op(&mut self, operator: char, value: &str) -> Result<String, String> {
        let extent = match self.peek() == Some(operator) {
            true => {
                self.next();
                Extent::Longest
            }
            false => Extent::Shortest,
        };
        let pattern = self.expand_until(Some(if operator == '/' { '/' } else { '}' }), Escapes::Keep)?;
        self.budget.spend(value.len() * pattern.len().min(PATTERN_CHARS_MAX))?;
        let result = match operator {
            '#' => strip(value, &pattern, End::Start, extent),
            '%' => strip(value, &pattern, End::Tail, extent),
            _ => replace(value, &pattern, &self.expand_until(Some('}'), Escapes::Keep)?, extent),
        }?;
        self.budget.spend(result.len()).map(|()| result)
    }

    fn value(&self, name: &str) -> Result<Option<String>, String> {
        let value = (self.lookup)(name);
        self.budget.spend(value.as_ref().map_or(0, String::len)).map(|()| value)
    }

    fn name(&mut self) -> String {
        let end = match self.peek() {
            Some('0'..='9') => self.rest.find(|c: char| !c.is_ascii_digit()),
            Some('@' | '*' | '#' | '?' | '-' | '!' | '$') => Some(1),
            _ => self.rest.find(|c: char| !c.is_alphanumeric() && c != '_'),
        };
        let name;
        (name, self.rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        name.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(text: &str) -> Result<String, String> {
        let lookup = |name: &str| match name {
            "A" => Some("a".to_owned()),
            "E" => Some(String::new()),
            "V" => Some("v1.2.3".to_owned()),
            _ => None,
        };
        Words::new('\\', Quotes::Process).expand(text, &lookup)
    }

    #[test]
    fn expansion_matches_dockerfile_reference() {
        for (text, expected) in [
            ("$A${A}x", "aax"),
            ("$A_", ""),
            ("x$N.y", "x.y"),
            (r"\$A \\ \x", r"$A \ x"),
            (r#"'$A' "$A" "\$A" "\n""#, r#"$A a $A \n"#),
            ("${N:-d} ${E:-d} ${E-d} ${A:-d}", "d d  a"),
            ("${N:+d}|${E:+d}|${E+d}|${A:+d}", "||d|d"),
            ("${N:-${A}/${N:-x}}", "a/x"),
            ("${N:-'}'}", "}"),
            ("${V#v} ${V%.*} ${V%%.*} ${V##*.}", "1.2.3 v1.2 v1 3"),
            ("${V/./-} ${V//./${A}} ${N#x}${N/x/y}", "v1-2.3 v1a2a3 "),
            ("${A:?no} $ $/", "a $ $/"),
            ("a\\", "a"),
        ] {
            assert_eq!(expand(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_expansions_are_rejected() {
        for (text, reason) in [
            ("'a", "the quote ' is not closed"),
            ("\"a", "the quote \" is not closed"),
            ("${A", "a } is missing"),
            ("${N:?wanted}", "N: wanted"),
            ("${}", "a name is missing in ${…}"),
            ("${A,,}", "${A…,…} is not supported; -, +, ?, #, % and / are"),
            ("${A/x}", "a / is missing"),
        ] {
            assert_eq!(expand(text), Err(reason.to_owned()), "{text}");
        }
    }

    #[test]
    fn repeating_a_variable_exhausts_the_budget_even_without_output() {
        let repeat = |text: &str| text.repeat(60_000);
        let pattern = format!("${{A##{}}}", "*".repeat(100));
        for text in [format!("\"{}\"", repeat("$A")), repeat("${A:+}"), pattern.repeat(100)] {
            let expanded = Words::new('\\', Quotes::Process).expand(&text, &|_| Some("a".repeat(4000)));
            assert!(expanded.unwrap_err().contains("in total"), "{}", &text[..20]);
        }
    }

    #[test]
    fn here_documents_keep_their_quotes() {
        let words = Words::new('\\', Quotes::Keep);

        assert_eq!(words.expand(r#"'$A' "\$A" \n"#, &|_| Some("v".into())).unwrap(), r#"'v' "$A" n"#);
    }

    #[test]
    fn words_are_split_outside_of_quotes() {
        let words = split(r#"a=1  b="x y" c=\ d e='f "g'"#, '\\').unwrap();

        assert_eq!(words, ["a=1", r#"b="x y""#, r"c=\ d", r#"e='f "g'"#]);
    }
}
