//! This node's configuration with the cluster-wide settings applied, kept current while the node runs.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;

use anyhow::{Context, Result};
use atoll_common::config::stored::{SECRET_KEYS, StoredSettings};
use atoll_common::config::{Config, Settings, Timing};
use atoll_common::files::write_private;
use atoll_common::secrets::{SETTINGS_SECRETS, Secrets};
use atoll_consensus::ClusterGroup;
use atoll_consensus::state::cluster::{SettingsRecord, SettingsReport};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::routing::logins::derive_id;

/// Longer values are reported as a digest, because the cluster state has a report for each node.
const REPORTED_BYTES_MAX: usize = 200;

/// Returns the current value of something that depends on the settings.
pub type Live<T> = Arc<dyn Fn() -> T + Send + Sync>;

/// One revision of the settings, as it applies to this node.
pub struct EffectiveSettings {
    pub revision: u64,
    pub stored: StoredSettings,
    pub config: Config,
    /// See [`StoredSettings::values`].
    pub values: BTreeMap<String, String>,
}

impl EffectiveSettings {
    pub fn new(revision: u64, stored: StoredSettings, file: &Config) -> Result<EffectiveSettings> {
        Ok(EffectiveSettings {
            revision,
            config: stored.applied_to(file)?,
            values: stored.values(file)?,
            stored,
        })
    }
}

pub struct LiveSettings {
    /// The configuration without the cluster-wide settings.
    pub file: Config,
    /// The timing with which the Raft replicas were opened. openraft cannot change it afterwards.
    pub raft_timing: Timing,
    cluster: ClusterGroup,
    secrets: Arc<Secrets>,
    current: watch::Sender<Arc<EffectiveSettings>>,
}

impl LiveSettings {
    pub fn new(
        file: Config,
        raft_timing: Timing,
        cluster: ClusterGroup,
        secrets: Arc<Secrets>,
    ) -> Result<LiveSettings> {
        let current =
            watch::Sender::new(Arc::new(EffectiveSettings::new(0, StoredSettings::default(), &file)?));
        Ok(LiveSettings { file, raft_timing, cluster, secrets, current })
    }

    pub fn current(&self) -> Arc<EffectiveSettings> {
        self.current.borrow().clone()
    }

    pub fn changes(&self) -> watch::Receiver<Arc<EffectiveSettings>> {
        self.current.subscribe()
    }

    /// Applies the revision in the local replica, if it is newer.
    pub fn refresh(&self) -> Result<()> {
        let known = self.current().revision;
        let newer =
            self.cluster.read(|state| (state.settings.revision > known).then(|| state.settings.clone()));
        let Some(SettingsRecord { revision, mut values, sealed_secrets }) = newer else { return Ok(()) };
        if let Some(sealed) = sealed_secrets {
            let json =
                self.secrets.current().unseal(SETTINGS_SECRETS, &sealed).context("unseal the settings")?;
            values.extend(serde_json::from_slice::<BTreeMap<String, String>>(&json)?);
        }
        let next = Arc::new(EffectiveSettings::new(revision, StoredSettings(values), &self.file)?);
        self.current.send_if_modified(|current| {
            let is_newer = revision > current.revision;
            if is_newer {
                info!(revision, "applying the cluster-wide settings");
                *current = next;
            }
            is_newer
        });
        Ok(())
    }

    /// Returns the record for the cluster state, in which the secrets are sealed.
    pub fn seal(&self, settings: &EffectiveSettings) -> SettingsRecord {
        let mut values = settings.stored.0.clone();
        let secrets: BTreeMap<String, String> =
            SECRET_KEYS.into_iter().filter_map(|key| values.remove_entry(key)).collect();
        let sealed_secrets = (!secrets.is_empty()).then(|| {
            let json = serde_json::to_vec(&secrets).expect("a map of strings is valid JSON");
            self.secrets.current().seal(SETTINGS_SECRETS, &json)
        });
        SettingsRecord { revision: settings.revision, values, sealed_secrets }
    }

    /// Applies each new revision, and saves its timing for the next start. A failure is retried when the state changes.
    pub fn follow(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut changes, mut saved_revision) = (self.cluster.changes(), 0);
            loop {
                if let Err(error) = self.refresh() {
                    warn!("cannot apply the cluster-wide settings yet: {error:#}");
                }
                let current = self.current();
                let revision = current.revision;
                if revision != saved_revision {
                    let saved = tokio::task::spawn_blocking(move || save_timing(&current)).await;
                    match saved.unwrap_or_else(|error| Err(error.into())) {
                        Ok(()) => saved_revision = revision,
                        Err(error) => warn!("cannot save the timing for the next start: {error:#}"),
                    }
                }
                if changes.changed().await.is_err() {
                    return;
                }
            }
        })
    }

    /// Builds an optional component now, and again at its first use after each change. If a later build fails, the
    /// component is disabled, because its previous settings may allow more than the current ones.
    pub fn component<T: Send + Sync + 'static>(
        &self,
        build: impl Fn(&EffectiveSettings) -> Result<Option<T>> + Send + Sync + 'static,
    ) -> Result<Live<Option<Arc<T>>>> {
        let (changes, first) = (self.changes(), self.current());
        let cached = Mutex::new((first.revision, build(&first)?.map(Arc::new)));
        Ok(Arc::new(move || {
            let mut cached = cached.lock();
            let current: Arc<EffectiveSettings> = changes.borrow().clone();
            if cached.0 != current.revision {
                let built = build(&current).inspect_err(|error| error!("a setting is unusable: {error:#}"));
                *cached = (current.revision, built.ok().flatten().map(Arc::new));
            }
            cached.1.clone()
        }))
    }

    pub fn report(&self) -> SettingsReport {
        let current = self.current();
        let mut values = current.values.clone();
        for value in values.values_mut().filter(|value| value.len() > REPORTED_BYTES_MAX) {
            *value = format!("(digest {})", derive_id(&[value.as_str()]));
        }
        let pairs = raft_timeouts(&self.raft_timing).into_iter().zip(raft_timeouts(&current.config.timing));
        let changed = pairs.filter(|(running, configured)| running != configured);
        SettingsReport { values, awaiting_restart: changed.map(|((key, _), _)| key.to_owned()).collect() }
    }
}

/// Returns whether a change of the setting takes effect only when a node starts.
pub fn needs_restart(key: &str) -> bool {
    raft_timeouts(&Timing::default()).iter().any(|(name, _)| *name == key)
}

fn raft_timeouts(timing: &Timing) -> [(&'static str, u64); 5] {
    [
        ("timing.raft_heartbeat_ms", timing.raft_heartbeat_ms),
        ("timing.election_min_ms", timing.election_min_ms),
        ("timing.election_max_ms", timing.election_max_ms),
        ("timing.no_leader_ms", timing.no_leader_ms),
        ("timing.region_round_trip_ms", timing.region_round_trip_ms),
    ]
}

/// Returns the timing that applied to this node when it last ran or joined.
pub fn startup_timing(file: &Config) -> Result<Timing> {
    Ok(StoredSettings::from_timing_copy(&read_inherited(file)?).applied_to(file)?.timing)
}

fn save_timing(settings: &EffectiveSettings) -> Result<()> {
    let before = read_inherited(&settings.config)?;
    let after = settings.stored.copy_timing_to(before.clone());
    if after != before {
        write_private(&settings.config.layout().inherited_settings(), after.to_string().as_bytes())?;
    }
    Ok(())
}

fn read_inherited(config: &Config) -> Result<Settings> {
    let path = config.layout().inherited_settings();
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Settings::default()),
        text => Ok(text.with_context(|| format!("read {}", path.display()))?.parse()?),
    }
}
