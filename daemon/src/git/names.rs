//! Validated git arguments. Values that git could parse as an option or split into two are rejected.

use serde::{Deserialize, Deserializer};

use crate::http::errors::ApiError;

const NAME_BYTES_MAX: usize = 1024;

macro_rules! words {
    ($($(#[$doc:meta])* $name:ident = $what:literal;)*) => { $(
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(String);

        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = String;

            fn try_from(word: String) -> Result<$name, String> {
                check_word($what, &word)?;
                Ok($name(word))
            }
        }
    )* };
}

words! {
    /// A name below `refs/heads/`. Git enforces its remaining naming rules itself.
    Branch = "a branch";
    /// Anything that names a commit.
    Revision = "a revision";
    Remote = "a remote";
}

fn check_word(kind: &str, name: &str) -> Result<(), String> {
    if name.is_empty() {
        return Err(format!("the name of {kind} is empty"));
    }
    if name.starts_with('-') {
        return Err(format!("the name of {kind} may not begin with \"-\""));
    }
    if name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
        return Err(format!("invalid name for {kind}"));
    }
    Ok(())
}

impl Branch {
    pub fn full_ref(&self) -> String {
        format!("refs/heads/{}", self.0)
    }
}

/// A full or abbreviated commit hash.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct CommitId(String);

impl CommitId {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether this is a full hash, which fetching from a remote requires.
    pub fn is_full(&self) -> bool {
        matches!(self.0.len(), 40 | 64)
    }
}

impl TryFrom<String> for CommitId {
    type Error = &'static str;

    fn try_from(id: String) -> Result<CommitId, &'static str> {
        let is_id = (4..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_id { Ok(CommitId(id)) } else { Err("a commit id must be 4 to 64 hexadecimal digits") }
    }
}

/// `section.name` or `section.subsection.name`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct ConfigKey(String);

impl ConfigKey {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for ConfigKey {
    type Error = &'static str;

    fn try_from(key: String) -> Result<ConfigKey, &'static str> {
        let is_key = || {
            let (section, rest) = key.split_once('.')?;
            let name = rest.rsplit('.').next()?;
            let is_word = |word: &str| word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            let has_valid_start = section.starts_with(|first: char| first.is_ascii_alphanumeric())
                && name.starts_with(|first: char| first.is_ascii_alphabetic());
            let is_line = key.len() <= NAME_BYTES_MAX && !key.contains(['\n', '\0']);
            (has_valid_start && is_word(section) && is_word(name) && is_line).then_some(())
        };
        if is_key().is_some() { Ok(ConfigKey(key)) } else { Err("a config key must look like \"user.name\"") }
    }
}

/// Literal paths, where `.` means everything. They are passed on stdin, so their number is unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Vec<String>")]
pub struct Files(Vec<String>);

impl Files {
    /// Encodes the paths for `--pathspec-from-file=- --pathspec-file-nul`.
    pub fn to_input(&self) -> Vec<u8> {
        self.0.iter().flat_map(|file| [file.as_bytes(), b"\0"]).flatten().copied().collect()
    }
}

impl TryFrom<Vec<String>> for Files {
    type Error = &'static str;

    fn try_from(files: Vec<String>) -> Result<Files, &'static str> {
        if files.is_empty() {
            return Err("files is empty: list the paths, or \".\" for all");
        }
        if files.iter().any(|file| file.is_empty() || file.contains('\0')) {
            return Err("files contains an invalid path");
        }
        Ok(Files(files))
    }
}

/// Validates a commit identity, which git stores on a single line.
pub fn check_identity(name: &str, email: &str) -> Result<(), ApiError> {
    let is_bad =
        |text: &str| text.trim().is_empty() || text.chars().any(|c| c.is_control() || "<>".contains(c));
    if is_bad(name) || is_bad(email) {
        return Err(ApiError::bad_request("name and email must be single lines without \"<\" and \">\""));
    }
    Ok(())
}

/// Deserializes an empty string as `None`, because some clients send one for omitted fields.
pub fn unless_empty<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: TryFrom<String, Error: std::fmt::Display>,
{
    match Option::<String>::deserialize(deserializer)?.filter(|value| !value.is_empty()) {
        None => Ok(None),
        Some(value) => T::try_from(value).map(Some).map_err(serde::de::Error::custom),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_like_names_are_rejected() {
        for bad in ["", "-", "-b", "--upload-pack=x", "a\nb", "a\0b", "a\u{1b}[0m"] {
            assert!(Branch::try_from(bad.to_owned()).is_err(), "{bad:?}");
            assert!(Remote::try_from(bad.to_owned()).is_err(), "{bad:?}");
            assert!(Revision::try_from(bad.to_owned()).is_err(), "{bad:?}");
        }
        assert_eq!(Branch::try_from("feature/ä-1".to_owned()).unwrap().full_ref(), "refs/heads/feature/ä-1");
    }

    #[test]
    fn config_key_needs_a_section_and_a_name() {
        for good in ["user.name", "http.https://x.example/a.b.sslVerify", "branch.a b.remote", "a-1.b-2"] {
            assert!(ConfigKey::try_from(good.to_owned()).is_ok(), "{good}");
        }
        for bad in ["", "user", ".name", "user.", "--get.x", "user.na me", "a.1x", "a.b\n.c", "us er.name"] {
            assert!(ConfigKey::try_from(bad.to_owned()).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn commit_id_must_be_hexadecimal() {
        for (id, is_good) in
            [("abc123", true), ("ABCD", true), ("abc", false), ("HEAD", false), ("-abc1", false)]
        {
            assert_eq!(CommitId::try_from(id.to_owned()).is_ok(), is_good, "{id}");
        }
    }

    #[test]
    fn file_names_are_nul_terminated() {
        let files = Files::try_from(vec!["a\nb".to_owned(), "-c".to_owned()]).unwrap();

        assert_eq!(files.to_input(), b"a\nb\0-c\0");
        assert!(Files::try_from(Vec::new()).is_err());
        assert!(Files::try_from(vec![String::new()]).is_err());
    }
}
