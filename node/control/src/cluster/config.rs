//! Reads and changes the cluster-wide settings.

use std::sync::Arc;

use atoll_api_rest::ClusterSetting;
use atoll_cluster::routing::logins::Logins;
use atoll_cluster::settings::EffectiveSettings;
use atoll_common::config::stored::storable_keys;
use atoll_consensus::state::cluster::ClusterCommand;
use atoll_ops::OpError;
use atoll_ops::cluster::UpdateClusterConfig;

use super::ClusterHandler;
use crate::plane::mailer;

impl ClusterHandler {
    pub(super) fn cluster_config(&self) -> Result<Vec<ClusterSetting>, OpError> {
        let current = self.latest_settings()?;
        let setting = |key: &str| ClusterSetting {
            key: key.to_owned(),
            value: current.values.get(key).cloned().or_else(|| current.stored.get(key).map(str::to_owned)),
            stored: current.stored.overrides(key),
        };
        Ok(storable_keys().into_iter().map(setting).collect())
    }

    pub(super) async fn update_cluster_config(&self, update: UpdateClusterConfig) -> Result<(), OpError> {
        // Read this before the secret, so that a concurrent rotation causes the command to be rejected.
        let secret_rotations = self.cluster.read(|state| state.new_secrets.len());
        let current = self.latest_settings()?;
        let next = self
            .next_settings(&current, update)
            .map_err(|error| OpError::BadRequest(format!("{error:#}")))?;
        if next.stored == current.stored {
            return Ok(());
        }
        self.propose(ClusterCommand::PutSettings { settings: self.settings.seal(&next), secret_rotations })
            .await?;
        self.latest_settings().map(drop)
    }

    fn next_settings(
        &self,
        current: &EffectiveSettings,
        update: UpdateClusterConfig,
    ) -> anyhow::Result<EffectiveSettings> {
        let set = update.set.into_iter().map(|(key, value)| (key, value.0)).collect();
        let stored = current.stored.changed(set, &update.unset, &self.settings.file)?;
        let next = EffectiveSettings::new(current.revision + 1, stored, &self.settings.file)?;
        // A node does not start unless it can build these.
        Logins::configured(&next, &self.cluster)?;
        mailer(&next, &self.cluster)?;
        Ok(next)
    }

    fn latest_settings(&self) -> Result<Arc<EffectiveSettings>, OpError> {
        self.settings.refresh().map_err(|error| OpError::unavailable(format!("{error:#}"), 1))?;
        Ok(self.settings.current())
    }
}
