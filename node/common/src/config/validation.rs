//! Checks that the settings are valid and consistent with each other.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::{BucketConfig, CertificateSource, Config, LabelRule};

impl Config {
    pub fn check(&self) -> Result<()> {
        let name_ok = (1..=63).contains(&self.name.len())
            && self.name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.'));
        ensure!(name_ok, "name must be 1 to 63 of A-Z, a-z, 0-9, - and .");
        ensure!(self.data_dir.is_absolute(), "data_dir must be an absolute path");
        ensure!(
            self.access_log.as_deref().is_none_or(Path::is_absolute),
            "access_log must be an absolute path"
        );
        self.default_labels.iter().try_for_each(LabelRule::check)?;
        ensure!(
            self.linux_vm_class.is_none_or(|level| !level.is_default()),
            "linux_vm_class must be \"gvisor\" or \"vm\""
        );
        ensure!(
            self.runtime.vm_components.as_deref().is_none_or(Path::is_absolute),
            "runtime.vm_components must be an absolute path"
        );
        let state_dir = self.state_dir();
        ensure!(state_dir.is_absolute(), "runtime.state_dir must be an absolute path");
        ensure!(
            !state_dir.starts_with(&self.data_dir) && !self.data_dir.starts_with(&state_dir),
            "runtime.state_dir and data_dir must not contain each other"
        );
        ensure!(self.socket().is_absolute(), "runtime.socket must be an absolute path");
        ensure!(
            self.runtime.seeds.iter().all(|seed| seed.is_absolute()),
            "runtime.seeds must be absolute paths of directories with OCI layouts"
        );
        ensure!(
            self.runtime.image_read_timeout_s != Some(0),
            "runtime.image_read_timeout_s must be at least 1"
        );
        ensure!(
            self.runtime.blob_prune_interval_s != Some(0),
            "runtime.blob_prune_interval_s must be at least 1"
        );
        ensure!(self.layers_dir().is_absolute(), "runtime.layers_dir must be an absolute path");
        ensure!(
            !self.layers_dir().starts_with(&self.data_dir),
            "runtime.layers_dir belongs to root and must be outside data_dir"
        );
        self.sandbox_network()?;
        self.concurrency().check()?;
        for (host, registry) in &self.runtime.registries {
            registry.mirrors().with_context(|| format!("runtime.registries.\"{host}\""))?;
            ensure!(
                registry.username.is_some() == registry.password_file.is_some(),
                "runtime.registries.\"{host}\": give username and password_file, or neither"
            );
        }
        ensure!(
            u64::from(self.runtime.uid_base) + (u64::from(self.slots_max()) << 16) <= u64::from(u32::MAX),
            "runtime.uid_base is too high for {} ranges of 65536 user ids",
            self.slots_max()
        );
        // `TimeoutStopSec` in the systemd units allows for the maximum.
        ensure!(
            self.runtime.shutdown_timeout_s.is_none_or(|seconds| (15..=240).contains(&seconds)),
            "runtime.shutdown_timeout_s must be from 15 to 240"
        );
        ensure!(self.runtime.pids_max >= 32, "runtime.pids_max must be at least 32");
        ensure!(self.runtime.parked <= 256, "runtime.parked must be at most 256");
        let domain_ok = !self.preview_domain.is_empty()
            && self.preview_domain.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.'));
        ensure!(domain_ok, "preview_domain must be a host name without a port");
        self.trusted_proxies()?;
        self.webhooks.networks()?;
        self.runtime.bucket_networks()?;
        self.runtime.disk_bytes_per_s()?;
        self.runtime.network_bytes_per_s()?;
        self.denied()?;
        let timing = &self.timing;
        ensure!(
            timing.self_fence_after_ms < timing.node_down_after_ms,
            "timing.self_fence_after_ms must be below timing.node_down_after_ms, or two nodes could run one sandbox"
        );
        let elections_ok = timing.raft_heartbeat_ms * 2 <= timing.election_min_ms
            && timing.election_min_ms < timing.election_max_ms
            && timing.election_max_ms * 2 <= timing.no_leader_ms;
        ensure!(
            elections_ok,
            "timing: 2 × raft_heartbeat_ms ≤ election_min_ms < election_max_ms ≤ ½ no_leader_ms must hold"
        );
        ensure!(timing.region_round_trip_ms <= 10_000, "timing.region_round_trip_ms must be at most 10000");
        ensure!((0.0..=1.0).contains(&self.traces.sample_ratio), "traces.sample_ratio must be from 0 to 1");
        self.bucket.as_ref().map_or(Ok(()), BucketConfig::check).context("bucket")?;
        // An ACME certificate is cluster-wide, so even a node without HTTPS may have to request it.
        let uses_files = matches!(self.certificate_source()?, Some(CertificateSource::Files { .. }));
        ensure!(!uses_files || self.listen.https.is_some(), "certificate files require listen.https");
        Ok(())
    }
}
