//! Cluster-wide settings, which a joining node inherits from the node that admits it.

use anyhow::{Context, Result, ensure};
use atoll_api::ids::RegionName;
use toml::Value;

use super::schema::SCHEMA;
use super::{Config, Settings};

/// Inherited, but a node may set another value.
const OVERRIDABLE: &[&str] = &[
    "preview_domain",
    "preview_paths",
    "preview_warning",
    "preview_tcp",
    "default_snapshot",
    "default_labels",
    "e2b_image_key",
    "linux_vm_class",
    "backups_optional",
];
/// Inherited key by key, and equal on all nodes.
const UNIFORM: &[&str] = &["names_per_region", "timing", "webhooks"];
/// Optional tables that are inherited as a whole, unless they refer to a local file. Only `mail` may differ.
pub const SERVICES: &[&str] = &["login", "certificate", "bucket", "mail"];

/// Returns the keys of the given top-level settings and tables.
fn keys(names: &[&str]) -> Vec<&'static str> {
    let is_listed = |key: &&str| names.contains(&key.split_once('.').map_or(*key, |(table, _)| table));
    SCHEMA.iter().map(|(key, _)| key.as_str()).filter(is_listed).collect()
}

pub(super) fn is_local_file(key: &str) -> bool {
    // The ID names the key in a local file.
    key.ends_with("_file") || key.ends_with("_hook") || key.ends_with("eab_key_id")
}

impl Settings {
    /// Returns only the cluster-wide settings that this release knows.
    pub fn shared(&self) -> Settings {
        let mut shared = Settings::default();
        for key in keys(&[OVERRIDABLE, UNIFORM, SERVICES].concat()) {
            if let Some(value) = self.get(key) {
                shared.set(key, value.clone());
            }
        }
        shared
    }

    pub fn without_shared(mut self) -> Settings {
        for name in [OVERRIDABLE, UNIFORM, SERVICES].concat() {
            self.remove(name);
        }
        self
    }

    /// Returns the settings that another machine can use as they are.
    fn inheritable(&self) -> Settings {
        let mut shared = self.shared();
        for table in SERVICES {
            if keys(&[table]).into_iter().any(|key| is_local_file(key) && self.get(key).is_some()) {
                shared.remove(table);
            }
        }
        shared
    }

    pub(super) fn inheriting(&self, mut inherited: Settings) -> Settings {
        for table in SERVICES.iter().filter(|table| self.get(table).is_some()) {
            inherited.remove(table);
        }
        inherited.overridden_by(self.clone())
    }
}

impl Config {
    /// Returns the settings for a joining node to inherit, or an error that lists its conflicting settings.
    pub fn settings_for_joining_node(&self, region: &RegionName, explicit: &Settings) -> Result<Settings> {
        let own = Settings::from_config(self)?;
        let inherited = own.inheritable();
        // Compare complete configurations, so that an omitted setting equals its default value.
        let joining = own.without_shared().overridden_by(explicit.shared().inheriting(inherited.clone()));
        let (expected, actual) = (self.comparable(region)?, joining.to_config()?.comparable(region)?);
        let show =
            |settings: &Settings, key| settings.get(key).map_or_else(|| "unset".to_owned(), Value::to_string);
        let conflicts: Vec<String> = keys(&[UNIFORM, SERVICES].concat())
            .into_iter()
            .filter(|key| match is_local_file(key) {
                // The path may differ, but a node without a secret that the others need could not use the service.
                true => key.contains("secret") && expected.get(key).is_some() && actual.get(key).is_none(),
                false => expected.get(key) != actual.get(key),
            })
            .map(|key| {
                format!("{key} is {} on {}, but {} here", show(&expected, key), self.name, show(&actual, key))
            })
            .collect();
        ensure!(
            conflicts.is_empty(),
            "these settings must match the cluster's. Change them on this machine, and copy any files that they need:\n  {}",
            conflicts.join("\n  ")
        );
        // Otherwise, a setting would stay in effect after the operator removes it from the node's configuration.
        let mut omitted = Settings::default();
        let is_inherited_table = |table: &&str| explicit.get(table).is_none();
        let services: Vec<&str> = SERVICES.iter().copied().filter(is_inherited_table).collect();
        for key in keys(&[OVERRIDABLE, UNIFORM, &services].concat()) {
            if let (Some(value), None) = (inherited.get(key), explicit.get(key)) {
                omitted.set(key, value.clone());
            }
        }
        Ok(omitted)
    }

    /// Omits certificate files, which belong to one node, the mail server, and the bucket of another region.
    fn comparable(&self, region: &RegionName) -> Result<Settings> {
        let mut config = self.clone();
        config.certificate.take_if(|certificate| certificate.acme.is_none());
        config.bucket.take_if(|_| self.region != *region);
        config.mail = None;
        Settings::from_config(&config)
    }

    /// The node's user can write this file and root reads it, so it never supplies paths or runtime settings.
    pub(super) fn inherited_settings(&self) -> Result<Settings> {
        let path = self.layout().inherited_settings();
        let text = match std::fs::read_to_string(&path) {
            // This includes a user without access to the data directory, who can still validate the configuration.
            Err(_) if !path.exists() => return Ok(Settings::default()),
            text => text.with_context(|| format!("read {}", path.display()))?,
        };
        let settings: Settings = text.parse().with_context(|| format!("parse {}", path.display()))?;
        Ok(settings.inheritable())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUCKET: &str = "bucket = { name = 'copies', access_key_id = 'k', secret_key_file = '/key' }";

    fn node(extra: &str) -> Settings {
        let required = "name = 'n1'\nregion = 'eu'\ndata_dir = '/nonexistent'\nlisten = { ssh = '[::]:1', mesh = '[::]:2' }";
        format!("{required}\n{extra}").parse().unwrap()
    }

    fn join(cluster: &str, region: &str, joining: &str) -> Result<Settings> {
        node(cluster).to_config()?.settings_for_joining_node(&region.parse()?, &node(joining))
    }

    #[test]
    fn a_node_inherits_only_the_shared_settings_that_it_omits() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = "preview_domain = 'a'\ntiming.no_leader_ms = 9000\nlogin = { issuer = 'https://i', client_id = 'c' }";
        let mut inherited = join(cluster, "us", "preview_domain = 'b'").unwrap();
        inherited.set("runtime.runsc", "/untrusted");
        let mut local = node("preview_domain = 'b'");
        local.set("data_dir", dir.path().to_str().unwrap());
        inherited.save(&local.resolve().unwrap().layout().inherited_settings()).unwrap();

        let config = local.resolve().unwrap();

        assert_eq!((config.preview_domain.as_str(), config.timing.no_leader_ms), ("b", 9000));
        assert_eq!((config.login.unwrap().client_id.as_str(), config.runtime.runsc), ("c", None));
    }

    #[test]
    fn explicit_settings_are_not_also_inherited() {
        let settings = "webhooks.allow = ['10.0.0.0/8']\nlogin = { issuer = 'https://i', client_id = 'c' }";
        let inherited = join(settings, "eu", settings).unwrap();

        assert_eq!((inherited.get("webhooks.allow"), inherited.get("login")), (None, None));
    }

    #[test]
    fn a_missing_secret_file_is_a_conflict() {
        let login = "[login]\nissuer = 'https://i'\nclient_id = 'c'";
        let error =
            join(&format!("{login}\nclient_secret_file = '/s'"), "eu", login).unwrap_err().to_string();

        assert!(error.contains("login.client_secret_file"), "{error}");
    }

    #[test]
    fn a_conflict_names_the_setting_and_both_values() {
        for (cluster, joining, expected) in [
            ("", "timing.no_leader_ms = 9000", "timing.no_leader_ms is 2000 on n1, but 9000 here"),
            ("names_per_region = true", "names_per_region = false", "names_per_region is true on n1"),
            (BUCKET, "", "bucket.name is \"copies\" on n1, but unset here"),
        ] {
            let error = join(cluster, "eu", joining).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn defaults_local_files_and_other_regions_buckets_do_not_conflict() {
        join("", "eu", "names_per_region = false\nwebhooks.allow = []").unwrap();
        join("certificate = { chain_file = '/a', key_file = '/b' }", "eu", "").unwrap();
        join("mail = { server = 'smtp://m', from = 'a@a.test', password_file = '/p' }", "eu", "").unwrap();
        join(BUCKET, "eu", &BUCKET.replace("/key", "/other")).unwrap();
        assert_eq!(join(BUCKET, "us", "").unwrap().get("bucket"), None);
    }
}
