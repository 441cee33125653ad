//! The `--name=value` flags that precede an instruction's arguments.

pub struct Flags {
    keyword: String,
    /// The flags that the instruction has not taken yet.
    remaining: Vec<(String, Option<String>)>,
}

impl Flags {
    /// Splits the text after a keyword into flags, without their quotes, and arguments.
    pub fn split<'a>(keyword: &str, mut text: &'a str, escape: char) -> (Flags, &'a str) {
        let mut remaining = Vec::new();
        while let Some(rest) = text.strip_prefix("--") {
            let (mut chars, mut flag, mut quote) = (rest.chars(), String::new(), None);
            while let Some(char) = chars.next() {
                match quote {
                    _ if char == escape => flag.extend(chars.next()),
                    None if char.is_whitespace() => break,
                    None if char == '\'' || char == '"' => quote = Some(char),
                    Some(open) if char == open => quote = None,
                    _ => flag.push(char),
                }
            }
            text = chars.as_str().trim_start();
            match flag.split_once('=') {
                Some((name, value)) => remaining.push((name.to_owned(), Some(value.to_owned()))),
                None if flag.is_empty() => break,
                None => remaining.push((flag, None)),
            }
        }
        (Flags { keyword: keyword.to_owned(), remaining }, text)
    }

    /// Takes the values of a flag that may be repeated.
    pub fn take_all(&mut self, name: &str) -> Result<Vec<String>, String> {
        let values = self.remaining.extract_if(.., |(given, _)| given == name);
        values.map(|(_, value)| value.ok_or_else(|| format!("--{name} needs a value"))).collect()
    }

    /// Takes the value of a flag. An empty value counts as none.
    pub fn take(&mut self, name: &str) -> Result<Option<String>, String> {
        let mut values = self.take_all(name)?;
        match values.len() {
            0 | 1 => Ok(values.pop().filter(|value| !value.is_empty())),
            _ => Err(format!("--{name} is repeated")),
        }
    }

    pub fn take_bool(&mut self, name: &str) -> Result<Option<bool>, String> {
        for (_, value) in self.remaining.iter_mut().filter(|(given, _)| given == name) {
            value.get_or_insert_with(|| "true".to_owned());
        }
        let parse = |value: String| {
            value
                .to_ascii_lowercase()
                .parse()
                .map_err(|_| format!("--{name} takes true or false, not {value}"))
        };
        self.take(name)?.map(parse).transpose()
    }

    /// Fails if the instruction has a flag that was not taken.
    pub fn finish(self) -> Result<(), String> {
        match self.remaining.first() {
            Some((name, _)) => Err(format!("{} --{name} is not supported", self.keyword)),
            None => Ok(()),
        }
    }
}
