//! The value of `--chmod`: an octal mode, or symbolic changes as in chmod(1) without a umask.

const OPERATORS: [char; 3] = ['+', '-', '='];
const PERMISSIONS: &str = "rwxXstugo";
/// Every change is applied to every file that is copied.
const CHANGES_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Chmod {
    Octal(u32),
    Symbolic(Vec<Change>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The bits of the classes before the operator.
    mask: u32,
    operator: char,
    permissions: String,
}

impl Chmod {
    pub fn parse(text: &str) -> Result<Chmod, String> {
        let parsed = match text.starts_with(|c: char| c.is_ascii_digit()) {
            true => u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777).map(Chmod::Octal),
            false => parse_changes(text).map(Chmod::Symbolic),
        };
        parsed.ok_or_else(|| format!("--chmod takes a mode like 0755 or u=rwX,go=rX, not {text:?}"))
    }

    /// Returns the new mode. `is_searchable` is true for a directory and for a file that someone may execute.
    pub fn apply(&self, mode: u32, is_searchable: bool) -> u32 {
        let changes = match self {
            Chmod::Octal(mode) => return *mode,
            Chmod::Symbolic(changes) => changes,
        };
        changes.iter().fold(mode, |mode, Change { mask, operator, permissions }| {
            let bits_of = |permission| match permission {
                'r' => 0o444,
                'w' => 0o222,
                'x' => 0o111,
                'X' if is_searchable => 0o111,
                's' => 0o6000,
                't' => 0o1000,
                'u' => (mode >> 6 & 7) * 0o111,
                'g' => (mode >> 3 & 7) * 0o111,
                'o' => (mode & 7) * 0o111,
                _ => 0,
            };
            let bits = permissions.chars().fold(0, |bits, permission| bits | bits_of(permission)) & mask;
            match operator {
                '+' => mode | bits,
                '-' => mode & !bits,
                _ => mode & !mask | bits,
            }
        })
    }
}

fn parse_changes(text: &str) -> Option<Vec<Change>> {
    let mut changes = Vec::new();
    for clause in text.split(',') {
        let (classes, actions) = clause.split_at(clause.find(OPERATORS)?);
        let mut mask = if classes.is_empty() { 0o7777 } else { 0 };
        for class in classes.chars() {
            mask |= match class {
                'u' => 0o4700,
                'g' => 0o2070,
                'o' => 0o1007,
                'a' => 0o7777,
                _ => return None,
            };
        }
        let operators = actions.chars().filter(|c| OPERATORS.contains(c));
        for (operator, permissions) in operators.zip(actions.split(OPERATORS).skip(1)) {
            if permissions.len() > PERMISSIONS.len() || !permissions.chars().all(|c| PERMISSIONS.contains(c))
            {
                return None;
            }
            changes.push(Change { mask, operator, permissions: permissions.to_owned() });
        }
    }
    (changes.len() <= CHANGES_MAX).then_some(changes)
}
