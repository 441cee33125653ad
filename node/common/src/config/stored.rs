//! Validates the settings that the cluster stores, and applies them to a node's configuration.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use atoll_api::ids::RegionName;
use atoll_api::isolation::Isolation;
use toml::Value;

use super::schema::SCHEMA;
use super::shared::is_local_file;
use super::{CertificateConfig, Config, Settings, Timing, environment};

#[cfg(test)]
mod tests;

pub const LOGIN_SECRET: &str = "login.client_secret";
pub const MAIL_PASSWORD: &str = "mail.password";
/// Each of these replaces the setting whose name also ends in `_file`.
pub const SECRET_KEYS: [&str; 2] = [LOGIN_SECRET, MAIL_PASSWORD];
/// The sections that stay in the nodes' files, and should match within a region.
pub const REGIONAL: [&str; 7] = [
    "bucket",
    "mirror_snapshots",
    "default_snapshot",
    "preview_domain",
    "preview_paths",
    "preview_tcp",
    "preview_warning",
];
/// The sections that the cluster can store.
const STORABLE: [&str; 10] = [
    "backups_optional",
    "certificate",
    "default_labels",
    "e2b_image_key",
    "linux_vm_class",
    "login",
    "mail",
    "names_per_region",
    "timing",
    "webhooks",
];
/// These tables replace a node's own as a whole, so that a secret in a file never goes to another server.
const SERVICES: [&str; 3] = ["certificate", "login", "mail"];
/// Stands for a secret or a local path.
const HIDDEN: &str = "(set)";
const BYTES_MAX: usize = 64 * 1024;
/// The table of `inherited.toml` with a copy of the stored timing, which a node needs before it opens its replicas.
const TIMING_COPY: &str = "cluster_timing";
/// Stored settings must be valid on a clean machine, because a backup may be restored there.
const CLEAN_NODE: &str =
    "name = 'n'\nregion = 'eu'\ndata_dir = '/nonexistent'\nlisten = { ssh = '[::]:1', mesh = '[::]:2' }";

/// Returns the table of a dotted key, or the key itself at the top level.
pub fn section(key: &str) -> &str {
    key.split_once('.').map_or(key, |(table, _)| table)
}

/// Returns the keys that the cluster can store. Paths are excluded, so that the API cannot make a node read or run a file.
pub fn storable_keys() -> BTreeSet<&'static str> {
    let keys = SCHEMA.iter().map(|(key, _)| key.as_str());
    keys.filter(|key| STORABLE.contains(&section(key)) && !is_local_file(key)).chain(SECRET_KEYS).collect()
}

/// Values by dotted key, in the syntax of environment variables. They include secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StoredSettings(pub BTreeMap<String, String>);

impl StoredSettings {
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Returns whether nodes ignore their own value of a storable key.
    pub fn overrides(&self, key: &str) -> bool {
        self.0.contains_key(key) || (SERVICES.contains(&section(key)) && self.has(section(key)))
    }

    fn has(&self, name: &str) -> bool {
        self.0.keys().any(|key| section(key) == name)
    }

    /// Removes the keys and tables in `unset`, adds `set`, and validates the result. `file` is this node's configuration.
    pub fn changed(
        &self,
        set: BTreeMap<String, String>,
        unset: &[String],
        file: &Config,
    ) -> Result<StoredSettings> {
        let tables_or_keys = unset.iter().filter(|name| !STORABLE.contains(&name.as_str()));
        tables_or_keys.chain(set.keys()).try_for_each(|key| check_key(key))?;
        let mut next = self.clone();
        next.0.retain(|key, _| !unset.iter().any(|name| name == key || name == section(key)));
        next.0.extend(set);
        next.check(file)?;
        // Otherwise, moving [login] into the cluster could silently change who may log in.
        let after = next.values(file)?;
        let mut dropped = self.values(file)?;
        dropped.retain(|key, value| {
            !self.overrides(key)
                && next.overrides(key)
                && next.get(key).is_none()
                && after.get(key) != Some(&*value)
        });
        ensure!(
            dropped.is_empty(),
            "a stored table replaces the table in node.toml, which on {} has more settings; also set {}",
            file.name,
            dropped.into_keys().collect::<Vec<_>>().join(", ")
        );
        Ok(next)
    }

    fn check(&self, file: &Config) -> Result<()> {
        let bytes: usize = self.0.values().map(String::len).sum();
        ensure!(bytes <= BYTES_MAX, "the settings exceed {} KiB", BYTES_MAX / 1024);
        for key in SECRET_KEYS.into_iter().chain(["login.client_id"]) {
            ensure!(self.get(key) != Some(""), "{key} is empty; give a value or unset it");
        }
        ensure!(
            !self.get("mail.server").is_some_and(|url| url.contains('@')),
            "mail.server must not contain credentials; set mail.username and mail.password"
        );
        let mut config = self.on_clean_node(&Timing::default())?;
        check_timing(&config.timing)?;
        config.certificate = config.certificate.map(|stored| with_local_paths(stored, file));
        config.check()
    }

    fn on_clean_node(&self, timing: &Timing) -> Result<Config> {
        let mut settings: Settings = CLEAN_NODE.parse()?;
        settings.set("timing", Value::try_from(timing)?);
        // A secret alone must fail like any other incomplete table.
        for table in SERVICES.into_iter().filter(|table| self.has(table)) {
            settings.set(table, Value::Table(toml::Table::new()));
        }
        for (key, kind) in SCHEMA.iter().filter(|(key, _)| !is_local_file(key)) {
            let Some(text) = self.get(key) else { continue };
            let value = environment::parse(text, *kind);
            settings
                .set(key, value.with_context(|| format!("{key} must be a TOML value, such as 10 or true"))?);
        }
        settings.to_config()
    }

    /// Returns a node's configuration with the stored settings in place of its own.
    pub fn applied_to(&self, file: &Config) -> Result<Config> {
        let (stored, mut config) = (self.on_clean_node(&Timing::default())?, file.clone());
        if self.has("timing") {
            // If the node's other timeouts contradict the stored ones, the defaults replace them.
            let merged = Config { certificate: None, ..self.on_clean_node(&file.timing)? };
            config.timing = if merged.check().is_ok() { merged.timing } else { stored.timing };
        }
        if self.has("names_per_region") {
            config.names_per_region = stored.names_per_region;
        }
        if self.has("backups_optional") {
            config.backups_optional = stored.backups_optional;
        }
        if self.has("default_labels") {
            config.default_labels = stored.default_labels;
        }
        if self.has("webhooks") {
            config.webhooks = stored.webhooks;
        }
        config.e2b_image_key = stored.e2b_image_key.or(config.e2b_image_key);
        config.linux_vm_class = stored.linux_vm_class.or(config.linux_vm_class);
        config.login = stored.login.or(config.login);
        config.mail = stored.mail.or(config.mail);
        // A node with certificate files keeps them.
        if let Some(certificate) = stored.certificate
            && file.certificate.as_ref().is_none_or(|own| own.acme.is_some())
        {
            config.certificate = Some(with_local_paths(certificate, file));
        }
        Ok(config)
    }

    /// Returns a node's values of all settings that should match between nodes, with secrets and paths hidden.
    pub fn values(&self, file: &Config) -> Result<BTreeMap<String, String>> {
        let mut config = self.applied_to(file)?;
        config.certificate.take_if(|certificate| certificate.acme.is_none());
        config.linux_vm_class.get_or_insert(Isolation::Gvisor);
        config.preview_paths = config.uses_preview_paths();
        let settings = Settings::from_config(&config)?;
        let secrets = SECRET_KEYS.into_iter().filter(|key| self.get(key).is_some());
        let mut values: BTreeMap<String, String> =
            secrets.map(|key| (key.to_owned(), HIDDEN.to_owned())).collect();
        for (key, _) in SCHEMA.iter() {
            let is_compared = STORABLE.contains(&section(key)) || REGIONAL.contains(&section(key));
            let Some(value) = settings.get(key).filter(|_| is_compared) else { continue };
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let is_hidden = is_local_file(key) || (key == "mail.server" && text.contains('@'));
            let name = key.strip_suffix("_file").filter(|name| SECRET_KEYS.contains(name));
            values.insert(name.unwrap_or(key).to_owned(), if is_hidden { HIDDEN.to_owned() } else { text });
        }
        Ok(values)
    }

    /// Like [`Config::settings_for_joining_node`], but settings that the cluster overrides cannot conflict.
    pub fn for_joining_node(
        &self,
        file: &Config,
        region: &RegionName,
        mut explicit: Settings,
    ) -> Result<Settings> {
        let mut own = file.clone();
        own.login.take_if(|_| self.has("login"));
        own.certificate.take_if(|_| self.has("certificate"));
        own.mail.take_if(|_| self.has("mail"));
        for key in self.0.keys().map(String::as_str) {
            explicit.remove(if SERVICES.contains(&section(key)) { section(key) } else { key });
        }
        Ok(self.copy_timing_to(own.settings_for_joining_node(region, &explicit)?))
    }

    /// Replaces the copy of the stored timing in a node's inherited settings.
    pub fn copy_timing_to(&self, mut inherited: Settings) -> Settings {
        inherited.remove(TIMING_COPY);
        for (key, text) in &self.0 {
            if let Some(name) = key.strip_prefix("timing.") {
                inherited.set(&format!("{TIMING_COPY}.{name}"), text.as_str());
            }
        }
        inherited
    }

    pub fn from_timing_copy(inherited: &Settings) -> StoredSettings {
        let entries = inherited.get(TIMING_COPY).and_then(Value::as_table).into_iter().flatten();
        let values =
            entries.filter_map(|(name, text)| Some((format!("timing.{name}"), text.as_str()?.to_owned())));
        StoredSettings(values.collect())
    }
}

fn with_local_paths(stored: CertificateConfig, file: &Config) -> CertificateConfig {
    let CertificateConfig { dns_hook, acme_ca_file, eab_key_id, eab_key_file, .. } =
        file.certificate.clone().unwrap_or_default();
    CertificateConfig { dns_hook, acme_ca_file, eab_key_id, eab_key_file, ..stored }
}

fn check_key(key: &str) -> Result<()> {
    if storable_keys().contains(key) {
        return Ok(());
    }
    if let Some(secret) = key.strip_suffix("_file").filter(|name| SECRET_KEYS.contains(name)) {
        bail!("{key} names a file on one node; set {secret} instead");
    }
    if SCHEMA.iter().any(|(known, _)| known == key) {
        bail!("{key} is not a cluster-wide setting; change it in node.toml");
    }
    bail!("there is no setting {key:.100}; `atoll cluster config get` lists the settings")
}

/// These limits are stricter than those for a file. A mistake reaches every node, and its repair needs a quorum.
fn check_timing(timing: &Timing) -> Result<()> {
    for (name, value, min, max) in [
        ("raft_heartbeat_ms", timing.raft_heartbeat_ms, 50, 5_000),
        ("election_max_ms", timing.election_max_ms, 200, 30_000),
        ("no_leader_ms", timing.no_leader_ms, 400, 120_000),
        ("node_heartbeat_ms", timing.node_heartbeat_ms, 100, 1_000),
        ("self_fence_after_ms", timing.self_fence_after_ms, 2_000, 600_000),
        ("node_down_after_ms", timing.node_down_after_ms, 2_000, 900_000),
    ] {
        ensure!((min..=max).contains(&value), "timing.{name} must be from {min} to {max}");
    }
    let renewal_ms = 2 * (timing.election_max_ms + timing.node_heartbeat_ms);
    ensure!(
        timing.self_fence_after_ms >= renewal_ms,
        "timing.self_fence_after_ms must be at least {renewal_ms}, or an election could freeze all sandboxes"
    );
    Ok(())
}
