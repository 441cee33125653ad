//! Passes a user name and password to git through a sealed memfd.
//!
//! Other processes can read arguments and environments, and files survive a crash. Git therefore inherits a
//! memfd and uses a credential helper that prints it, and both disappear with git's last process. Other
//! processes of the same user could read the memfd during the operation, but other users cannot.

use std::io::Write;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::fs::{MemfdFlags, Mode, SealFlags, fchmod, fchown, fcntl_add_seals, memfd_create};
use rustix::process::{Gid, Uid};
use serde::{Deserialize, Deserializer};

use super::address::Origin;
use crate::http::errors::ApiError;
use crate::sys::accounts::Account;

/// When the password is a token, servers accept any non-empty user name.
const DEFAULT_USERNAME: &str = "git";
const BYTES_MAX: usize = 64 * 1024;

/// A string that is never displayed. It does not implement `Debug`, and deserialization errors omit the
/// value.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: String) -> Secret {
        Secret(text)
    }

    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Secret, D::Error> {
        match serde_json::Value::deserialize(deserializer)? {
            serde_json::Value::String(text) => Ok(Secret(text)),
            _ => Err(serde::de::Error::custom("username and password must be strings")),
        }
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    username: Secret,
    password: Secret,
}

impl Credentials {
    pub fn new(username: String, password: Secret) -> Result<Credentials, ApiError> {
        // The credential helper protocol consists of `name=value` lines.
        let is_bad = |text: &str| text.len() > BYTES_MAX || text.contains(['\n', '\r', '\0']);
        if is_bad(&username) || is_bad(&password.0) {
            return Err(ApiError::bad_request("username and password must each be a single line of text"));
        }
        let username = if username.is_empty() { DEFAULT_USERNAME.to_owned() } else { username };
        Ok(Credentials { username: Secret(username), password })
    }

    /// Builds credentials from a request's fields. Returns `None` if both are empty.
    pub fn from_request(
        username: Option<Secret>,
        password: Option<Secret>,
    ) -> Result<Option<Credentials>, ApiError> {
        let username = username.map_or_else(String::new, |username| username.0);
        let password = password.unwrap_or_else(|| Secret(String::new()));
        if username.is_empty() && password.0.is_empty() {
            return Ok(None);
        }
        Credentials::new(username, password).map(Some)
    }

    pub fn username(&self) -> &str {
        &self.username.0
    }

    pub fn password(&self) -> &Secret {
        &self.password
    }

    /// Returns the values to redact from messages. A user name without a password is often a token.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let secret = if self.password.0.is_empty() { &self.username } else { &self.password };
        std::iter::once(secret.reveal())
    }

    /// Creates a helper for one git invocation, restricted to `origin` so that redirects and submodules on
    /// other hosts do not receive the credentials.
    pub fn helper_for(&self, origin: &Origin, account: &Account) -> std::io::Result<CredentialHelper> {
        let memfd = memfd_create("git-credentials", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        let mut memfd = std::fs::File::from(memfd);
        write!(memfd, "username={}\npassword={}\n", self.username.0, self.password.0)?;
        fcntl_add_seals(&memfd, SealFlags::WRITE | SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL)?;
        // The helper reopens the file on each call to read it from the start, so the user must own it.
        fchmod(&memfd, Mode::RUSR)?;
        fchown(&memfd, Some(Uid::from_raw(account.uid)), Some(Gid::from_raw(account.gid)))?;
        let memfd = OwnedFd::from(memfd);
        let helper = format!(
            "credential.{}.helper=!f() {{ test \"$1\" != get || cat /proc/self/fd/{}; }}; f",
            origin.as_str(),
            memfd.as_raw_fd()
        );
        // Without a password, try the user's own helpers first, because they may have one.
        let config = match self.password.0.is_empty() {
            true => vec![helper],
            false => vec!["credential.helper=".to_owned(), helper],
        };
        Ok(CredentialHelper { memfd, config })
    }
}

pub struct CredentialHelper {
    memfd: OwnedFd,
    /// Settings to pass with `git -c`.
    pub config: Vec<String>,
}

impl CredentialHelper {
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.memfd.as_fd()
    }
}
