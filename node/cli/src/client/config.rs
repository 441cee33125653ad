//! Selects the cluster and credentials from flags, environment variables and saved logins.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::known_nodes::{self, KnownNodes};
use super::{address, exported_key};
use crate::args::ApiArgs;
use crate::commands::login::{self, SavedLogin};
use crate::terminal;

pub const DEFAULT_API_URL: &str = "http://127.0.0.1:9100/api";
/// The source of a URL that no option, variable or login has chosen.
pub const DEFAULT_SOURCE: &str = "the default";
const FROM_ENV: &str = "from DAYTONA_API_URL";

pub struct ClientConfig {
    pub base: String,
    /// Where `base` came from, for display.
    pub source: String,
    pub key: Option<String>,
    pub ca_cert: Option<PathBuf>,
    /// The file that lists the other nodes. Only saved logins have one.
    pub known_nodes: Option<PathBuf>,
}

impl ClientConfig {
    pub fn resolve(api: &ApiArgs) -> Result<ClientConfig> {
        let profile = api.profile.as_ref().filter(|profile| !profile.is_empty());
        // An explicit profile overrides environment variables, but not flags.
        let applies = |option, value: &dyn AsRef<OsStr>, variable| {
            profile.is_none() || !is_from_env(option, value, variable)
        };
        let key = api.api_key.as_ref().filter(|key| applies("--api-key", key, "DAYTONA_API_KEY"));
        let key = key.map(|key| trim(key).to_owned());
        let ca_cert = api.ca_cert.clone().filter(|path| applies("--ca-cert", path, "ATOLL_CA_CERT"));
        let typed_url = api.api_url.as_ref().filter(|url| applies("--api-url", url, "DAYTONA_API_URL"));
        let url = typed_url.map(|url| address::normalize(url, ca_cert.as_deref())).transpose()?;
        // A saved key is only sent to the URL that it was saved for. That URL is also the default when only
        // the key is given.
        let has_url = |saved: &SavedLogin| saved.select_url(url.as_deref()).is_some();
        let saved = match profile {
            None => match login::find(|saved| {
                has_url(saved) && key.as_ref().is_none_or(|key| *key == saved.api_key)
            }) {
                // A damaged file must not block the `atoll login` that replaces it.
                Err(_) if url.is_some() && key.is_some() => None,
                found => found?,
            },
            Some(profile) => {
                let saved = login::load_profile(profile)?;
                ensure!(
                    key.is_some() || has_url(&saved),
                    "the profile {profile} is for {}; omit --api-url, or also pass --api-key",
                    saved.api_url
                );
                // The profile's URL and CA still apply when the key is overridden.
                has_url(&saved).then(|| (saved, format!("profile {profile}")))
            }
        };
        let (saved, saved_source) = saved.unzip();
        // No saved key takes the place of a withheld key, because it could have more permissions.
        let is_withheld = match (&saved, &api.api_key, &url) {
            (None, Some(key), Some(url)) => {
                exported_key::is_foreign(key, url, ca_cert.as_deref(), || Some(login::find(has_url).ok()??.0))
            }
            _ => false,
        };
        if is_withheld {
            terminal::warn(
                "DAYTONA_API_KEY is not for this --api-url; unset it, or use --profile or --api-key",
            );
        }
        let key = key.filter(|_| !is_withheld);
        let source = match typed_url {
            Some(url) if is_from_env("--api-url", url, "DAYTONA_API_URL") => FROM_ENV,
            Some(_) => "from the command line",
            None => saved_source.as_deref().unwrap_or(DEFAULT_SOURCE),
        };
        let known_nodes = match (&saved, &key, &url) {
            (Some(saved), ..) => known_nodes::file(&saved.api_key),
            // The variables may name a saved login's key and any of its nodes.
            (None, Some(key), Some(url)) if source == FROM_ENV => {
                known_nodes::file(key).filter(|file| KnownNodes::load(file).api_urls.contains(url))
            }
            _ => None,
        };
        Ok(ClientConfig {
            known_nodes,
            base: saved
                .as_ref()
                .and_then(|saved| saved.select_url(url.as_deref()))
                .or(url.as_deref())
                .unwrap_or(DEFAULT_API_URL)
                .to_owned(),
            source: source.to_owned(),
            ca_cert: ca_cert.or_else(|| saved.as_ref()?.ca_cert.clone()),
            key: key.or_else(|| Some(trim(&saved?.api_key).to_owned())),
        })
    }
}

/// Removes the whitespace, quotes and byte order mark that surround a value copied from a file.
pub fn trim(value: &str) -> &str {
    value.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '"' | '\''))
}

/// Returns whether the option's value came from the environment variable.
pub fn is_from_env(option: &str, value: &dyn AsRef<OsStr>, variable: &str) -> bool {
    std::env::var_os(variable).as_deref() == Some(value.as_ref()) && !has_flag(option, std::env::args_os())
}

/// Returns whether `option` was passed on the command line rather than through the environment.
fn has_flag(option: &str, args: impl IntoIterator<Item = OsString>) -> bool {
    let is_flag = |arg: OsString| {
        let arg = arg.to_string_lossy().into_owned();
        arg.strip_prefix(option).is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
    };
    args.into_iter().any(is_flag)
}
