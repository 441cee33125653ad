//! Saved logins, which supply the API URL and key when flags and environment variables do not.
//!
//! The default login takes precedence over the user's newest running `atoll dev`. A named profile is used
//! only when it is selected.

mod endpoint;

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::SystemTime;

use anyhow::{Context, Result, bail};
use atoll_certs::ca::CaFingerprint;
use atoll_portable::files::{private_dir, write_private};
use reqwest::Method;
use serde::{Deserialize, Serialize};

use crate::args::{ApiArgs, Output};
use crate::client::config::{ClientConfig, DEFAULT_API_URL, trim};
use crate::client::exported_key::{exported_url, is_own};
use crate::client::http::Timeout;
use crate::client::responses::Named;
use crate::client::{Client, address, error_status, known_nodes, nearest, parse, resolve_api_url};
use crate::output::{Table, print_line, show};
use crate::{input, terminal};
use endpoint::Trust;
pub use endpoint::parse_fingerprint;

const LOGIN_FILE: &str = "login.json";
/// The directory with one file per profile.
const PROFILES_DIR: &str = "profiles";
const MAX_NAME_LEN: usize = 64;
/// The directory with one file per running `atoll dev`, named after its PID.
const DEV_DIR: &str = "dev";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedLogin {
    pub api_url: String,
    pub api_key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_cert: Option<PathBuf>,
    /// The API URL of the region that was nearest at the time of the login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region_url: Option<String>,
}

impl SavedLogin {
    pub fn url(&self) -> &str {
        trim(&self.api_url).trim_end_matches('/')
    }

    /// Returns the login's URL that matches `requested`. Without a request, the nearest region is preferred.
    pub fn select_url(&self, requested: Option<&str>) -> Option<&str> {
        let mut urls = self.region_url.as_deref().into_iter().chain([self.url()]);
        urls.find(|own| requested.is_none_or(|url| matches!(own.strip_prefix(url), Some("" | "/api"))))
    }
}

/// The name of a saved login.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Profile(String);

impl Profile {
    /// The profile name of the default login.
    const DEFAULT: &str = "default";

    /// Returns whether the name is empty, as with `ATOLL_PROFILE=`, which selects no profile.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn file(&self, dir: &Path) -> PathBuf {
        match self.0.as_str() {
            "" | Profile::DEFAULT => dir.join(LOGIN_FILE),
            name => dir.join(PROFILES_DIR).join(format!("{name}.json")),
        }
    }
}

impl FromStr for Profile {
    type Err = String;

    fn from_str(name: &str) -> Result<Profile, String> {
        let is_valid = name.len() <= MAX_NAME_LEN
            && (name.is_empty() || name.starts_with(|c: char| c.is_ascii_alphanumeric()))
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        is_valid.then(|| Profile(name.to_owned())).ok_or_else(|| {
            format!("a profile's name has up to {MAX_NAME_LEN} letters, digits, '-', '_' and '.', and begins with a letter or digit")
        })
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns the CLI's configuration directory, or `None` if the user has no home directory.
pub fn config_dir() -> Option<PathBuf> {
    let is_absolute = |path: &PathBuf| path.is_absolute();
    let config = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(is_absolute);
    // `home_dir` also works in services, where `HOME` may be unset.
    let home = || Some(std::env::home_dir().filter(is_absolute)?.join(".config"));
    Some(config.or_else(home)?.join("atoll"))
}

/// Returns `None` if there is no file. A damaged file is an error, because skipping it could send the command
/// to a different cluster.
fn read(path: &Path) -> Result<Option<SavedLogin>> {
    if !path.exists() {
        return Ok(None);
    }
    let saved = serde_json::from_str(&input::read_text(path)?);
    saved
        .map(Some)
        .with_context(|| format!("{} is not a valid login (replace it with `atoll login`)", path.display()))
}

fn write(path: &Path, saved: &SavedLogin) -> Result<()> {
    let dir = path.parent().context("the path has no parent directory")?;
    let written = private_dir(dir).and_then(|()| write_private(path, &serde_json::to_vec_pretty(saved)?));
    written.with_context(|| format!("write {}", path.display()))
}

/// Returns the first match among the default login and the running dev clusters, and a description of its source.
pub fn find(predicate: impl Fn(&SavedLogin) -> bool) -> Result<Option<(SavedLogin, String)>> {
    let Some(dir) = config_dir() else { return Ok(None) };
    if let Some(saved) = read(&dir.join(LOGIN_FILE))?.filter(&predicate) {
        return Ok(Some((saved, "saved login".to_owned())));
    }
    let matches: Vec<SavedLogin> = dev_clusters().into_iter().filter(predicate).collect();
    let source = match matches.len() {
        1 => "dev cluster".to_owned(),
        count => format!("the newest of {count} dev clusters"),
    };
    Ok(matches.into_iter().next().map(|saved| (saved, source)))
}

/// Loads the login saved under `profile`.
pub fn load_profile(profile: &Profile) -> Result<SavedLogin> {
    let dir = config_dir().context("the user has no home directory")?;
    if let Some(saved) = read(&profile.file(&dir))? {
        return Ok(saved);
    }
    let available: Vec<String> = profiles(&dir).iter().map(|(profile, _)| profile.to_string()).collect();
    let available =
        if available.is_empty() { "no profiles are saved".to_owned() } else { available.join(", ") };
    bail!("there is no profile {profile} ({available}); create it with `atoll login URL --profile {profile}`")
}

fn profiles(dir: &Path) -> Vec<(Profile, SavedLogin)> {
    let files = std::fs::read_dir(dir.join(PROFILES_DIR)).into_iter().flatten().flatten();
    let names = files.filter_map(|file| file.file_name().to_str()?.strip_suffix(".json")?.parse().ok());
    let entries = names.chain([Profile(Profile::DEFAULT.to_owned())]);
    let mut entries: Vec<(Profile, SavedLogin)> = entries
        .filter_map(|profile: Profile| {
            Some((profile.clone(), read(&profile.file(dir)).map_err(terminal::warn).ok()??))
        })
        .collect();
    entries.sort_by(|(a, _), (b, _)| a.cmp(b));
    entries
}

/// Saves the default login, unless a login for another URL exists. Returns the file if it was written.
pub fn save_unless_taken(login: &SavedLogin) -> Result<Option<PathBuf>> {
    let Some(path) = config_dir().map(|dir| dir.join(LOGIN_FILE)) else { return Ok(None) };
    if path.exists() && serde_json::from_slice::<SavedLogin>(&std::fs::read(&path)?)?.api_url != login.api_url
    {
        return Ok(None);
    }
    write(&path, login)?;
    Ok(Some(path))
}

/// An entry in the output of `atoll profiles`.
#[derive(Serialize)]
struct ProfileEntry {
    name: String,
    api_url: String,
}

pub fn list(output: Option<Output>) -> Result<()> {
    let entries = config_dir().map(|dir| profiles(&dir)).unwrap_or_default();
    let entries: Vec<ProfileEntry> = entries
        .into_iter()
        .map(|(name, saved)| ProfileEntry { name: name.to_string(), api_url: saved.api_url })
        .collect();
    if entries.is_empty() && terminal::wants_view(output) {
        print_line("No saved logins. Add one with `atoll login URL`.");
        return Ok(());
    }
    let table = Table::new(
        ["NAME", "ADDRESS"],
        entries.iter().map(|entry| [entry.name.clone(), entry.api_url.clone()]),
    );
    show(output.unwrap_or(Output::Table), &entries, || table)
}

/// Returns the logins of running dev clusters, newest first.
pub fn dev_clusters() -> Vec<SavedLogin> {
    let Some(dir) = config_dir() else { return Vec::new() };
    let mut files: Vec<(SystemTime, PathBuf)> = Vec::new();
    for entry in std::fs::read_dir(dir.join(DEV_DIR)).into_iter().flatten().flatten() {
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
    files.into_iter().rev().filter_map(|(_, path)| read(&path).ok()?).collect()
}

/// Saves the login after verifying that the cluster accepts the key.
pub async fn login(url: Option<String>, pin: Option<CaFingerprint>, mut api: ApiArgs) -> Result<()> {
    let dir = config_dir().context("the user has no home directory")?;
    // The profile names the login to save, so the client must not load it.
    let path = api.profile.take().map_or_else(|| dir.join(LOGIN_FILE), |profile| profile.file(&dir));
    let url = match url.or(api.api_url.take()) {
        Some(url) => url,
        None if api.api_key.is_none() && input::can_prompt() => {
            let previous = read(&path).ok().flatten();
            input::prompt("Cluster URL", previous.as_ref().map_or(DEFAULT_API_URL, SavedLogin::url))?
        }
        None => resolve_api_url(&api)?,
    };
    let trust = match (pin, api.ca_cert.take()) {
        (Some(pin), _) => Trust::Fingerprint(pin),
        (None, Some(file)) => Trust::File(file),
        (None, None) => Trust::Unspecified { previous: read(&path).ok().flatten() },
    };
    let (completed_url, ca_cert) = endpoint::locate(&url, trust, &dir).await?;
    let is_typed_origin = address::complete(&url, ca_cert.as_deref())? == completed_url;
    let is_other = |exported: &String| {
        address::complete(exported, ca_cert.as_deref()).is_ok_and(|exported| exported != completed_url)
    };
    if let Some(exported) = exported_url().filter(is_other) {
        terminal::warn(format!(
            "DAYTONA_API_URL is {exported}; unset it and DAYTONA_API_KEY to use this login"
        ));
    }
    // A login usually names a new cluster, so an unknown address does not receive the exported key either.
    api.api_key.take_if(|key| [&url, &completed_url].iter().all(|url| !is_own(key, url, ca_cert.as_deref())));
    let api_key = trim(&api.api_key.take().map_or_else(|| input::read_secret("API key"), Ok)?).to_owned();
    let verify = async |url: String| {
        // The previous login's CA and nodes must not make up for what this login lacks.
        let config = ClientConfig {
            base: address::normalize(&url, ca_cert.as_deref())?,
            source: "from the command line".to_owned(),
            key: Some(api_key.clone()),
            ca_cert: ca_cert.clone(),
            known_nodes: None,
        };
        let client = Client::build(config, Timeout::Request)?;
        let key = client.send(Method::GET, "/api-keys/current", None).await?;
        let Named { name } = parse(key).map_err(|_| client.error("the server is not an Atoll node"))?;
        anyhow::Ok((client.url(""), name, nearest::region_url(&client).await))
    };
    let verified = match verify(completed_url.clone()).await {
        // A reverse proxy may serve the API at the path as typed.
        Err(error) if is_typed_origin && url != completed_url && error_status(&error).is_some() => {
            verify(url).await.or(Err(error))
        }
        result => result,
    };
    let (api_url, key_name, region_url) = verified?;
    // The configuration directory may not exist yet.
    private_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
    forget_nodes(&path);
    let saved = SavedLogin { api_url: api_url.clone(), api_key, ca_cert, region_url: region_url.clone() };
    write(&path, &saved)?;
    remember_nodes(saved).await?;
    match terminal::is_attached() {
        true => terminal::success(format_args!("Logged in to {api_url} with the key {key_name}")),
        false => print_line(format_args!("logged in to {api_url} with the key {key_name}")),
    }
    if let Some(region_url) = region_url {
        terminal::success(format_args!("Using the nearest region, {region_url}"));
    }
    Ok(())
}

/// Selecting a node fills the cache of known nodes.
async fn remember_nodes(SavedLogin { api_url, api_key, ca_cert, region_url }: SavedLogin) -> Result<()> {
    let known_nodes = known_nodes::file(&api_key);
    let config = ClientConfig {
        base: region_url.unwrap_or(api_url),
        source: String::new(),
        key: Some(api_key),
        ca_cert,
        known_nodes,
    };
    Client::build(config, Timeout::Request)?.node().await;
    Ok(())
}

fn forget_nodes(login_file: &Path) {
    if let Ok(Some(saved)) = read(login_file) {
        known_nodes::forget(&saved.api_key);
    }
}

pub fn logout(profile: Option<&Profile>) -> Result<()> {
    let path =
        config_dir().map(|dir| profile.map_or_else(|| dir.join(LOGIN_FILE), |profile| profile.file(&dir)));
    path.iter().for_each(|path| forget_nodes(path));
    match path.map(std::fs::remove_file) {
        Some(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => Err(error).context("log out"),
        Some(Ok(())) => {
            terminal::success("Deleted the saved login");
            Ok(())
        }
        _ => Ok(()),
    }
}

fn dev_login_path() -> Option<PathBuf> {
    Some(config_dir()?.join(DEV_DIR).join(std::process::id().to_string()))
}

/// Saves the login of this `atoll dev` process. This is best effort, since users can also pass the URL and
/// key explicitly.
pub fn save_dev_login(api_url: String, api_key: String) {
    if let Some(path) = dev_login_path() {
        let _ = write(&path, &SavedLogin { api_url, api_key, ca_cert: None, region_url: None });
    }
}

pub fn remove_dev_login() {
    if let Some(path) = dev_login_path() {
        forget_nodes(&path);
        let _ = std::fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_names_cannot_be_paths() {
        for name in ["staging", "eu-1.example.org", "default", "A_b"] {
            assert_eq!(name.parse::<Profile>().unwrap().to_string(), name);
        }
        for name in [".", "..", "../login", "a/b", "a b", "-a", "ä", &"a".repeat(65)] {
            assert!(name.parse::<Profile>().is_err(), "{name}");
        }
    }

    #[test]
    fn login_prefers_its_region_and_still_matches_the_domain() {
        let (domain, region) = ("https://box.example/api", "https://ap.region.box.example/api");
        let saved = SavedLogin {
            api_url: domain.into(),
            api_key: "k".into(),
            ca_cert: None,
            region_url: Some(region.into()),
        };

        assert_eq!(saved.select_url(None), Some(region));
        assert_eq!(saved.select_url(Some(region)), Some(region));
        assert_eq!(saved.select_url(Some("https://box.example")), Some(domain));
        assert_eq!(saved.select_url(Some("https://other.example")), None);
    }

    #[test]
    fn unnamed_login_is_listed_as_default() {
        let dir = tempfile::tempdir().unwrap();
        let saved = |url: &str| SavedLogin {
            api_url: url.into(),
            api_key: "k".into(),
            ca_cert: None,
            region_url: None,
        };
        let profile = |name: &str| name.parse::<Profile>().unwrap();
        write(&dir.path().join(LOGIN_FILE), &saved("one")).unwrap();
        write(&profile("two").file(dir.path()), &saved("two")).unwrap();

        let entries = profiles(dir.path());

        assert_eq!(entries, [(profile("default"), saved("one")), (profile("two"), saved("two"))]);
    }
}
