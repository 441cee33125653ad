//! Settings from `ATOLL_<TABLE>_<KEY>` environment variables.
//!
//! Only the exact names of settings are read. Other variables share the prefix, including those that Kubernetes
//! injects for a service named `atoll`.

use std::ffi::OsString;

use anyhow::{Context, Result};
use toml::Value;

use super::Settings;
use super::schema::{Kind, SCHEMA};

/// Returns the names of all variables that override a setting.
pub fn setting_variables() -> impl Iterator<Item = String> {
    SCHEMA.iter().map(|(key, _)| variable(key))
}

fn variable(key: &str) -> String {
    format!("ATOLL_{}", key.replace('.', "_").to_ascii_uppercase())
}

impl Settings {
    pub fn from_environment() -> Result<Settings> {
        from_variables(|name| std::env::var_os(name))
    }
}

fn from_variables(lookup: impl Fn(&str) -> Option<OsString>) -> Result<Settings> {
    let mut settings = Settings::default();
    for (key, kind) in SCHEMA.iter() {
        let name = variable(key);
        // Templates often set unused variables to an empty string.
        let Some(text) = lookup(&name).filter(|text| !text.is_empty() || *kind == Kind::List) else {
            continue;
        };
        let text = text.to_str().with_context(|| format!("{name} is not valid UTF-8"))?;
        let value = parse(text, *kind);
        settings.set(
            key,
            value.with_context(|| format!("{name} must be a TOML value, such as 10, true or [\"a\"]"))?,
        );
    }
    Ok(settings)
}

pub(super) fn parse(text: &str, kind: Kind) -> Option<Value> {
    match kind {
        Kind::Text => Some(text.into()),
        Kind::List if !text.trim_start().starts_with('[') => {
            Some(text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect::<Vec<_>>().into())
        }
        _ => text.trim().parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn read(variables: &[(&str, &str)]) -> Result<Settings> {
        from_variables(|name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into()))
    }

    #[test]
    fn variables_alone_make_a_configuration() {
        let settings = read(&[
            ("ATOLL_NAME", "123"),
            ("ATOLL_REGION", "eu"),
            ("ATOLL_ZONE", ""),
            ("ATOLL_DATA_DIR", "/nonexistent"),
            ("ATOLL_LISTEN_SSH", "[::]:1"),
            ("ATOLL_LISTEN_MESH", "0.0.0.0:2"),
            ("ATOLL_PREVIEW_TCP", "true"),
            ("ATOLL_TRUSTED_PROXIES", "10.0.0.0/8, ::1"),
            ("ATOLL_WEBHOOKS_ALLOW", "['10.0.0.1']"),
            ("ATOLL_RATE_LIMITS_SANDBOX_CREATE", "7"),
            ("ATOLL_TRACES_SAMPLE_RATIO", "0"),
            ("ATOLL_RUNTIME_KIND", "docker"),
            ("ATOLL_RUNTIME_NODE_USER", "atoll"),
            ("ATOLL_RUNTIME_DENIED_NETWORKS", ""),
            ("ATOLL_RUNTIME_REGISTRIES", "{ 'docker.io' = { mirrors = ['https://mirror.example'] } }"),
            ("ATOLL_LOGIN_ISSUER", "https://login.example"),
            ("ATOLL_LOGIN_CLIENT_ID", "true"),
        ]);

        let config = settings.unwrap().resolve().unwrap();

        assert_eq!((config.name.as_str(), config.zone, config.preview_tcp), ("123", None, true));
        assert_eq!(config.trusted_proxies, ["10.0.0.0/8", "::1"]);
        assert_eq!(config.webhooks.allow, ["10.0.0.1"]);
        assert_eq!(config.rate_limits.sandbox_create.unwrap().get(), 7);
        assert_eq!(config.runtime.denied_networks, Some(Vec::new()));
        assert_eq!(config.runtime.registries["docker.io"].mirrors.len(), 1);
        assert_eq!(config.login.unwrap().client_id, "true");
    }

    #[test]
    fn names_are_unique_and_differ_from_other_variables() {
        let names: BTreeSet<String> = setting_variables().collect();

        assert_eq!(names.len(), SCHEMA.len());
        for other in
            "LOG LOG_FORMAT PROFILE CA_CERT CACHE_DIR JOIN_TOKEN HOST PEER PORT SETTINGS RUNTIME".split(' ')
        {
            assert!(!names.contains(&format!("ATOLL_{other}")), "{other}");
        }
    }

    #[test]
    fn a_malformed_value_names_its_variable() {
        let error = read(&[("ATOLL_CAPACITY_CPU", "many")]).unwrap_err();

        assert!(error.to_string().contains("ATOLL_CAPACITY_CPU"), "{error}");
    }
}
