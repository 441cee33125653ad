//! Saved logins, which supply the API URL and key when flags and environment variables do not.
//!
//! The default login takes precedence over the user's newest running `atoll dev`. A named profile is used
//! only when it is selected.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::SystemTime;

use anyhow::{Context, Result, bail};
use atoll_common::files::{private_dir, write_private};
use reqwest::Method;
use serde::{Deserialize, Serialize};

use crate::args::{ApiArgs, Output};
use crate::client::Client;
use crate::output::{Table, say, show};

const LOGIN: &str = "login.json";
/// The directory with one file per profile.
const PROFILES: &str = "profiles";
const NAME_CHARS_MAX: usize = 64;
/// The directory with one file per running `atoll dev`, named after its PID.
const DEV: &str = "dev";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    pub api_url: String,
    pub api_key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_cert: Option<PathBuf>,
}

/// The name of a saved login.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Profile(String);

impl Profile {
    /// The profile name of the default login.
    const DEFAULT: &str = "default";

    /// Returns whether the name is empty, as with `ATOLL_PROFILE=`, which selects no profile.
    pub fn is_none(&self) -> bool {
        self.0.is_empty()
    }

    fn file(&self, dir: &Path) -> PathBuf {
        match self.0.as_str() {
            "" | Profile::DEFAULT => dir.join(LOGIN),
            name => dir.join(PROFILES).join(format!("{name}.json")),
        }
    }
}

impl FromStr for Profile {
    type Err = String;

    fn from_str(name: &str) -> Result<Profile, String> {
        let is_name = name.len() <= NAME_CHARS_MAX
            && (name.is_empty() || name.starts_with(|c: char| c.is_ascii_alphanumeric()))
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        is_name.then(|| Profile(name.to_owned())).ok_or_else(|| {
            format!("a profile's name has up to {NAME_CHARS_MAX} letters, digits, '-', '_' and '.', and begins with a letter or digit")
        })
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns the CLI's configuration directory, or `None` if the user has no home directory.
pub(super) fn dir() -> Option<PathBuf> {
    let is_absolute = |path: &PathBuf| path.is_absolute();
    let config = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(is_absolute);
    // `home_dir` also works in services, where `HOME` may be unset.
    let home = || Some(std::env::home_dir().filter(is_absolute)?.join(".config"));
    Some(config.or_else(home)?.join("atoll"))
}

fn read(path: &Path) -> Option<Known> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

fn write(path: &Path, known: &Known) -> Result<()> {
    let dir = path.parent().context("the path has no parent directory")?;
    let written = private_dir(dir).and_then(|()| write_private(path, &serde_json::to_vec_pretty(known)?));
    written.with_context(|| format!("write {}", path.display()))
}

/// Returns the first match among the default login and the running dev clusters.
pub fn known(fits: impl Fn(&Known) -> bool) -> Option<Known> {
    let dir = dir()?;
    let login = read(&dir.join(LOGIN));
    login.into_iter().chain(running_devs(&dir.join(DEV))).find(|known| fits(known))
}

/// Loads the login saved under `profile`.
pub fn of_profile(profile: &Profile) -> Result<Known> {
    let dir = dir().context("the user has no home directory")?;
    if let Some(known) = read(&profile.file(&dir)) {
        return Ok(known);
    }
    let others: Vec<String> = profiles(&dir).iter().map(|(profile, _)| profile.to_string()).collect();
    let others = if others.is_empty() { "there is none yet".to_owned() } else { others.join(", ") };
    bail!(
        "there is no profile {profile} ({others}); create it with `atoll login --profile {profile} --api-url URL --api-key KEY`"
    )
}

fn profiles(dir: &Path) -> Vec<(Profile, Known)> {
    let files = std::fs::read_dir(dir.join(PROFILES)).into_iter().flatten().flatten();
    let names = files.filter_map(|file| file.file_name().to_str()?.strip_suffix(".json")?.parse().ok());
    let all = names.chain([Profile(Profile::DEFAULT.to_owned())]);
    let mut all: Vec<(Profile, Known)> =
        all.filter_map(|profile: Profile| Some((profile.clone(), read(&profile.file(dir))?))).collect();
    all.sort_by(|(a, _), (b, _)| a.cmp(b));
    all
}

/// An entry in the output of `atoll profiles`.
#[derive(Serialize)]
struct Shown {
    name: String,
    api_url: String,
}

pub fn list(output: Option<Output>) -> Result<()> {
    let all = dir().map(|dir| profiles(&dir)).unwrap_or_default();
    let all: Vec<Shown> = all
        .into_iter()
        .map(|(name, known)| Shown { name: name.to_string(), api_url: known.api_url })
        .collect();
    let table =
        Table::new(["NAME", "ADDRESS"], all.iter().map(|one| [one.name.clone(), one.api_url.clone()]));
    show(output.unwrap_or(Output::Table), &all, || table)
}

/// Returns the logins of running dev clusters, newest first.
fn running_devs(dir: &Path) -> impl Iterator<Item = Known> + use<> {
    let mut files: Vec<(SystemTime, PathBuf)> = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let pid = entry.file_name();
        // Skip temporary files that are still being written.
        if !pid.as_encoded_bytes().iter().all(u8::is_ascii_digit) {
            continue;
        }
        let name = std::fs::read_to_string(Path::new("/proc").join(&pid).join("comm")).unwrap_or_default();
        match entry.metadata().and_then(|metadata| metadata.modified()) {
            Ok(written_at) if name.trim_end() == "atoll" => files.push((written_at, entry.path())),
            // The file is stale: its process was killed.
            _ => drop(std::fs::remove_file(entry.path())),
        }
    }
    files.sort();
    files.into_iter().rev().filter_map(|(_, path)| read(&path))
}

/// Saves the login after verifying that the cluster accepts the key.
pub async fn login(api: &ApiArgs) -> Result<()> {
    let api_key = api.api_key.clone().context("an API key is required; set --api-key or DAYTONA_API_KEY")?;
    let dir = dir().context("the user has no home directory")?;
    let path = api.profile.as_ref().map_or_else(|| dir.join(LOGIN), |profile| profile.file(&dir));
    // The profile names the login to save, so it must not be loaded here.
    let client = Client::new(&ApiArgs { profile: None, ..api.clone() })?;
    let key = client.send(Method::GET, "/api-keys/current", None).await?;
    let ca_cert = api.ca_cert.as_ref().map(std::path::absolute).transpose().context("--ca-cert")?;
    // The configuration directory may not exist yet.
    private_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
    write(&path, &Known { api_url: client.url(""), api_key, ca_cert })?;
    say(format_args!(
        "logged in to {} with the key {}",
        client.url(""),
        key["name"].as_str().unwrap_or_default()
    ));
    Ok(())
}

pub fn logout(profile: Option<&Profile>) -> Result<()> {
    let path = dir().map(|dir| profile.map_or_else(|| dir.join(LOGIN), |profile| profile.file(&dir)));
    match path.map(std::fs::remove_file) {
        Some(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => Err(error).context("log out"),
        _ => Ok(()),
    }
}

fn own_dev() -> Option<PathBuf> {
    Some(dir()?.join(DEV).join(std::process::id().to_string()))
}

/// Saves the login of this `atoll dev` process. This is best effort, since users can also pass the URL and
/// key explicitly.
pub fn note_dev(api_url: String, api_key: String) {
    if let Some(path) = own_dev() {
        let _ = write(&path, &Known { api_url, api_key, ca_cert: None });
    }
}

pub fn forget_dev() {
    if let Some(path) = own_dev() {
        let _ = std::fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profiles_name_is_no_path() {
        for name in ["staging", "eu-1.example.org", "default", "A_b"] {
            assert_eq!(name.parse::<Profile>().unwrap().to_string(), name);
        }
        for name in [".", "..", "../login", "a/b", "a b", "-a", "ä", &"a".repeat(65)] {
            assert!(name.parse::<Profile>().is_err(), "{name}");
        }
    }

    #[test]
    fn the_login_without_a_name_has_one() {
        let dir = tempfile::tempdir().unwrap();
        let known = |url: &str| Known { api_url: url.into(), api_key: "k".into(), ca_cert: None };
        let profile = |name: &str| name.parse::<Profile>().unwrap();
        write(&dir.path().join(LOGIN), &known("one")).unwrap();
        write(&profile("two").file(dir.path()), &known("two")).unwrap();

        let all = profiles(dir.path());

        assert_eq!(all, [(profile("default"), known("one")), (profile("two"), known("two"))]);
    }
}
