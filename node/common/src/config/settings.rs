//! Configuration layers. Unlike [`Config`], a layer distinguishes an omitted setting from its default value.

use std::fmt;
use std::io::ErrorKind;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, Result};
use toml::{Table, Value};

use super::Config;
use crate::files::write_public;

/// The file that the systemd units read, and the default of `--config`.
pub const SYSTEM_CONFIG: &str = "/etc/atoll/node.toml";

/// A partial configuration. A key is a top-level name or `table.name`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Settings(Table);

impl Settings {
    /// Reads a file and applies the environment. [`SYSTEM_CONFIG`] is optional if the environment has settings.
    pub fn load(path: &Path) -> Result<Settings> {
        let environment = Settings::from_environment()?;
        let is_optional = path == Path::new(SYSTEM_CONFIG) && !environment.0.is_empty();
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound && is_optional => return Ok(environment),
            text => text.with_context(|| format!("read {}", path.display()))?,
        };
        let file: Settings = text.parse().with_context(|| format!("parse {}", path.display()))?;
        Ok(file.overridden_by(environment))
    }

    pub fn from_config(config: &Config) -> Result<Settings> {
        Ok(Settings(Table::try_from(config).context("write the configuration as TOML")?))
    }

    pub fn save(&self, path: &Path) -> Result<()> {
        write_public(path, self.to_string().as_bytes()).with_context(|| format!("write {}", path.display()))
    }

    /// Fills in the inherited settings and the defaults, and validates the result.
    pub fn resolve(&self) -> Result<Config> {
        let inherited = self.to_config()?.inherited_settings()?;
        let config = self.inheriting(inherited).to_config()?;
        config.check()?;
        Ok(config)
    }

    pub(super) fn to_config(&self) -> Result<Config> {
        Ok(self.0.clone().try_into()?)
    }

    pub fn overridden_by(mut self, overrides: Settings) -> Settings {
        for (name, value) in overrides.0 {
            match (self.0.get_mut(&name), value) {
                (Some(Value::Table(table)), Value::Table(values)) => table.extend(values),
                (_, value) => drop(self.0.insert(name, value)),
            }
        }
        self
    }

    pub fn get(&self, key: &str) -> Option<&Value> {
        match key.split_once('.') {
            Some((table, name)) => self.0.get(table)?.get(name),
            None => self.0.get(key),
        }
    }

    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        let single = |name: &str, value| Table::from_iter([(name.to_owned(), value)]);
        let layer = match key.split_once('.') {
            Some((table, name)) => single(table, Value::Table(single(name, value.into()))),
            None => single(key, value.into()),
        };
        *self = std::mem::take(self).overridden_by(Settings(layer));
    }

    pub fn remove(&mut self, key: &str) -> Option<Value> {
        match key.split_once('.') {
            Some((table, name)) => self.0.get_mut(table)?.as_table_mut()?.remove(name),
            None => self.0.remove(key),
        }
    }
}

impl FromStr for Settings {
    type Err = toml::de::Error;

    fn from_str(text: &str) -> Result<Settings, Self::Err> {
        text.parse().map(Settings)
    }
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
