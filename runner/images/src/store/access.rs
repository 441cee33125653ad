//! Registry access configuration: credentials, insecure registries and mirrors.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use super::StoreError;
use super::host_policy::HostPolicy;
use super::reference::{Reference, Version};

/// Selects the credentials sent to a registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Identity {
    /// Specific credentials. `None` means the operator's credentials for this host, if any.
    Specific(Option<Credentials>),
    /// Any known credentials. Use only for content whose digest came from a caller with access to it.
    AnyKnown,
}

/// Credentials that are not in the configuration.
pub trait KnownCredentials: Send + Sync + 'static {
    /// Returns all credentials that users have registered for this host. Must not block.
    fn for_host(&self, host: &str) -> Vec<Credentials>;
}

/// Registry credentials. The `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Credentials {
    pub username: String,
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(…)")
    }
}

/// The operator's credentials. The file is read for each request, because some passwords expire within hours.
#[derive(Debug, Clone)]
pub struct CredentialsFile {
    pub username: String,
    pub password_file: PathBuf,
}

impl CredentialsFile {
    pub(super) async fn read(&self) -> std::io::Result<Credentials> {
        let password = tokio::fs::read_to_string(&self.password_file).await?;
        Ok(Credentials {
            username: self.username.clone(),
            password: password.trim_end_matches(['\r', '\n']).to_owned(),
        })
    }
}

#[derive(Debug, Clone, Default)]
pub struct Registries {
    /// Credentials by host, as written in image names (`ghcr.io`, `docker.io`, `registry.example:5000`).
    pub credentials: BTreeMap<String, CredentialsFile>,
    /// Hosts that are contacted over plain HTTP, as loopback addresses always are.
    pub insecure: BTreeSet<String>,
    pub host_policy: HostPolicy,
    /// Mirrors by registry host.
    pub mirrors: BTreeMap<String, Mirrors>,
}

/// A registry's mirrors, in the order they are tried.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mirrors {
    pub endpoints: Vec<Mirror>,
    /// Disables the fallback to the registry itself.
    pub only: bool,
}

/// A registry mirror. With `https://mirror.example:5000/hub`, `library/alpine` maps to `hub/library/alpine`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mirror {
    /// The host, including the port if the URL has one.
    pub host: String,
    pub is_insecure: bool,
    prefix: String,
}

impl Mirror {
    pub fn repository(&self, upstream: &str) -> String {
        match self.prefix.as_str() {
            "" => upstream.to_owned(),
            prefix => format!("{prefix}/{upstream}"),
        }
    }
}

impl FromStr for Mirror {
    type Err = StoreError;

    fn from_str(text: &str) -> Result<Mirror, StoreError> {
        let bad = || {
            let text = text.escape_debug();
            StoreError::Invalid(format!(
                "\"{text}\" is not a mirror: write https://host, with a port and a path if need be"
            ))
        };
        let (scheme, rest) = text.split_once("://").ok_or_else(bad)?;
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = path.trim_matches('/');
        // containerd's configuration writes `/v2` before the path.
        let prefix = prefix
            .strip_prefix("v2")
            .filter(|rest| rest.is_empty() || rest.starts_with('/'))
            .unwrap_or(prefix);
        let mirror = Mirror {
            host: host.to_owned(),
            is_insecure: scheme == "http",
            prefix: prefix.trim_matches('/').to_owned(),
        };
        // Validated like the name of an image on that host.
        let name: Reference =
            format!("{host}/{}:1", mirror.repository("a/b")).parse().map_err(|_: StoreError| bad())?;
        let is_valid = name.host == host && name.version == Version::Tag("1".to_owned());
        if is_valid && matches!(scheme, "http" | "https") { Ok(mirror) } else { Err(bad()) }
    }
}

impl Registries {
    pub fn is_insecure(&self, host: &str) -> bool {
        let name = host.rsplit_once(':').map_or(host, |(name, port)| match port.parse::<u16>() {
            Ok(_) => name,
            Err(_) => host,
        });
        let address = name.trim_start_matches('[').trim_end_matches(']');
        name == "localhost"
            || address.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
            || self.insecure.contains(host)
            || self.mirrors().any(|mirror| mirror.is_insecure && mirror.host == host)
    }

    pub(super) fn mirrors(&self) -> impl Iterator<Item = &Mirror> {
        self.mirrors.values().flat_map(|mirrors| &mirrors.endpoints)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirror_url_parses_into_host_and_prefix() {
        for (url, host, is_insecure, repository) in [
            ("https://mirror.example", "mirror.example", false, "library/alpine"),
            ("http://10.0.0.5:5000/", "10.0.0.5:5000", true, "library/alpine"),
            ("https://harbor.example/hub/cache", "harbor.example", false, "hub/cache/library/alpine"),
            ("https://harbor.example/v2/hub", "harbor.example", false, "hub/library/alpine"),
        ] {
            let mirror: Mirror = url.parse().unwrap();
            let found = (mirror.host.as_str(), mirror.is_insecure, mirror.repository("library/alpine"));
            assert_eq!(found, (host, is_insecure, repository.to_owned()), "{url}");
        }
        for invalid in [
            "",
            "mirror",
            "mirror.example",
            "ftp://m.example",
            "https://",
            "https://u:p@m.example",
            "https://m.example/?a=b",
            "https://m.example/A",
        ] {
            assert!(invalid.parse::<Mirror>().is_err(), "{invalid}");
        }
    }
}
