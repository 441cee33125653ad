//! Node metrics in the Prometheus text format, following its naming and unit conventions.
//!
//! The edge and the runner count events as they occur. All other metrics are read from the state at scrape
//! time.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_api::ids::NodeId;
use atoll_api::sandbox::Phase;
use atoll_certs::identity::NodeIdentity;
use atoll_certs::public_tls::PublicCertificates;
use atoll_cluster::membership::peers::Peers;
use atoll_common::clock::now_ms;
use atoll_common::config::Layout;
use atoll_consensus::state::outbox::{Mailbox, Outbox};
use atoll_consensus::state::region::{NodeHealth, RegionState, SandboxRecord};
use atoll_consensus::{Consensus, RegionGroup};
use atoll_edge::Traffic;
use atoll_reconciler::RunnerHandle;
use atoll_store::bucket::Bucket;
use atoll_store::replication::Replication;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Registry, Unit};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

const GIB: f64 = (1_u64 << 30) as f64;

/// Collects the metrics that are computed at scrape time.
pub struct NodeCollector {
    pub me: NodeId,
    pub started_at: SystemTime,
    pub version: &'static str,
    pub layout: Layout,
    pub consensus: Consensus,
    pub region: RegionGroup,
    pub peers: Arc<Peers>,
    pub runner: RunnerHandle,
    pub bucket: Option<Bucket>,
    pub replication: [Arc<Replication>; 2],
    pub public: Arc<PublicCertificates>,
    /// Returns the name and health of each component.
    pub components: Box<dyn Fn() -> Vec<(String, bool)> + Send + Sync>,
}

pub struct Metrics(Registry);

impl Metrics {
    pub fn new(collector: NodeCollector, traffic: &Traffic) -> Metrics {
        let mut registry = Registry::default();
        traffic.register(&mut registry);
        collector.runner.metrics().register(&mut registry);
        registry.register_collector(Box::new(collector));
        Metrics(registry)
    }

    /// Renders all metrics. Does blocking file I/O, so it must not run on an async worker thread.
    pub fn text(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.0)?;
        Ok(text)
    }
}

impl fmt::Debug for NodeCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeCollector").field("me", &self.me).finish_non_exhaustive()
    }
}

impl Collector for NodeCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut writer = MetricWriter(encoder);
        self.node(&mut writer)?;
        self.clock(&mut writer)?;
        self.groups(&mut writer)?;
        let is_stale = self.region.is_stale();
        self.region.read(|state| self.sandboxes(state, is_stale, &mut writer))?;
        self.region.read(|state| queue(state, &mut writer))?;
        self.webhooks(&mut writer)?;
        self.backups(&mut writer)?;
        self.machine(&mut writer)?;
        process(&mut writer, self.started_at)
    }
}

/// Writes the region's unmet demand, for autoscalers.
fn queue(state: &RegionState, writer: &mut MetricWriter<'_>) -> fmt::Result {
    let demand = state.queued_demand();
    let oldest_ms =
        state.queue().next().map_or(0, |(_, record)| now_ms().saturating_sub(record.created_at_ms));
    let gauges = [
        ("atoll_queue_sandboxes", "Number of", None, demand.sandboxes as f64),
        ("atoll_queue_cpus", "CPUs requested by", None, demand.cpu as f64),
        ("atoll_queue_memory", "Memory requested by", Some(Unit::Bytes), demand.memory_gib as f64 * GIB),
        ("atoll_queue_disk", "Disk requested by", Some(Unit::Bytes), demand.disk_gib as f64 * GIB),
        ("atoll_queue_oldest", "Longest wait among", Some(Unit::Seconds), oldest_ms as f64 / 1_000.0),
    ];
    gauges.into_iter().try_for_each(|(name, help, unit, value)| {
        writer.scalar(name, &format!("{help} the queued sandboxes in this node's region"), unit, value)
    })
}

impl NodeCollector {
    fn node(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        // The node's name and region are added as target labels; see `/metrics/targets`.
        let labels = [("version", self.version.to_owned()), ("node_id", self.me.to_string())];
        writer.gauge("atoll_node_info", "Node identity and version; always 1", None, [(labels, 1.0)])?;
        let components = (self.components)().into_iter();
        writer.gauge(
            "atoll_component_up",
            "Whether a component is healthy, as reported by /api/health/ready",
            None,
            components.map(|(component, is_up)| ([("component", component)], f64::from(u8::from(is_up)))),
        )?;
        let under_replicated: usize = self.replication.iter().map(|scope| scope.under_replicated()).sum();
        writer.scalar(
            "atoll_objects_under_replicated",
            "Disks, snapshots and images with too few replicas, in the Raft groups that this node leads",
            None,
            under_replicated as f64,
        )?;
        let fenced = f64::from(u8::from(self.runner.is_fenced()));
        writer.scalar(
            "atoll_fenced",
            "Whether this node's lease has expired and its sandboxes are frozen",
            None,
            fenced,
        )
    }

    fn backups(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let times = self.consensus.cluster().read(|state| {
            let schedule = &state.backups.as_ref()?.schedule;
            Some([schedule.age_ms(now_ms()), schedule.settings.interval_ms()])
        });
        let [age, interval] = times.unwrap_or_default().map(|ms| ms as f64 / 1_000.0);
        let help = "Age of the last complete scheduled backup, or of a schedule that has none";
        writer.scalar("atoll_backup_age", help, Some(Unit::Seconds), age)?;
        let help = "Interval of scheduled backups; 0 without a schedule";
        writer.scalar("atoll_backup_interval", help, Some(Unit::Seconds), interval)
    }

    fn clock(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let clock = self.peers.timer_clock();
        writer.scalar(
            "atoll_clock_offset",
            "How far this node's clock is ahead of the median of its region's other nodes",
            Some(Unit::Seconds),
            clock.skew.unwrap_or_default().offset_ms as f64 / 1_000.0,
        )?;
        writer.scalar(
            "atoll_timers_suspended",
            "Whether this node enforces no idle intervals or deadlines, because it does not trust its clock",
            None,
            f64::from(u8::from(clock.region_now_ms().is_none())),
        )
    }

    fn groups(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let groups = self.consensus.statuses();
        let mut per_group =
            |name: &str, help: &str, value: &dyn Fn(&atoll_consensus::group::GroupStatus) -> f64| {
                let values = groups.iter().map(|group| ([("group", group.name.clone())], value(group)));
                writer.gauge(name, help, None, values)
            };
        per_group(
            "atoll_raft_leader_known",
            "Whether this node knows a leader of the Raft group",
            &|group| f64::from(u8::from(group.leader.is_some())),
        )?;
        per_group("atoll_raft_leads", "Whether this node leads the Raft group", &|group| {
            f64::from(u8::from(group.leader == Some(self.me)))
        })?;
        per_group("atoll_raft_term", "Current term of the Raft group", &|group| group.term as f64)?;
        per_group(
            "atoll_raft_applied_index",
            "Index of the last log entry that this node has applied",
            &|group| group.last_applied.unwrap_or_default() as f64,
        )?;
        per_group("atoll_raft_voters", "Number of voters in the Raft group", &|group| {
            group.voters.len() as f64
        })
    }

    fn sandboxes(&self, state: &RegionState, is_stale: bool, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let mut health =
            BTreeMap::from(["ready", "cordoned", "down", "unknown"].map(|health| (health, 0_u32)));
        for node in state.nodes.values() {
            *health.entry(if is_stale { "unknown" } else { health_name(node.health) }).or_default() += 1;
        }
        let health = health.into_iter().map(|(health, nodes)| ([("health", health)], f64::from(nodes)));
        writer.gauge("atoll_region_nodes", "Nodes in this node's region, by health", None, health)?;

        let mut phases = BTreeMap::from(PHASES.map(|phase| (phase, 0_u32)));
        for (_, record) in state.assignments(self.me) {
            *phases.entry(phase_name(&record.phase)).or_default() += 1;
        }
        let phases = phases.into_iter().map(|(phase, sandboxes)| ([("phase", phase)], f64::from(sandboxes)));
        writer.gauge("atoll_sandboxes", "Sandboxes on this node, by phase", None, phases)?;
        let unreplicated =
            if state.nodes.len() < 2 { 0 } else { state.unreplicated_restore_points(self.me).count() };
        writer.scalar(
            "atoll_sandboxes_without_copy",
            "Sandboxes on this node whose disk has no replica on another node",
            None,
            unreplicated as f64,
        )?;
        let failing =
            state.assignments(self.me).filter(|(_, record)| record.storage.restore_point_failure.is_some());
        writer.scalar(
            "atoll_sandboxes_checkpoint_failing",
            "Sandboxes and volumes on this node whose disk cannot be saved",
            None,
            failing.count() as f64,
        )?;
        writer.scalar(
            "atoll_sandboxes_unresponsive",
            "Running sandboxes on this node whose daemon has stopped responding",
            None,
            self.runner.unresponsive().len() as f64,
        )?;

        let bucket = self.bucket.as_ref();
        writer.scalar(
            "atoll_bucket_up",
            "Whether the last request to the bucket succeeded; 1 without a bucket",
            None,
            f64::from(u8::from(bucket.is_none_or(Bucket::is_up))),
        )?;
        let is_not_uploaded =
            |(_, record): &(_, &SandboxRecord)| record.last_disk().is_some_and(|disk| !disk.is_in_bucket());
        let behind = bucket.map_or(0, |_| state.uploads_for(self.me).filter(is_not_uploaded).count());
        writer.scalar(
            "atoll_bucket_sandboxes_behind",
            "Sandboxes on this node whose restore point is not in the bucket yet",
            None,
            behind as f64,
        )?;

        let (usage, total) = (state.usage(self.me), state.nodes.get(&self.me));
        let slots = total.map(|node| f64::from(node.sandboxes_max)).unwrap_or_default();
        let total = total.map(|node| node.total);
        let capacity = |field: fn(&atoll_api::sandbox::Resources) -> u32| {
            total.as_ref().map(field).map_or(0.0, f64::from)
        };
        let resources = [
            ("atoll_node_cpus", "CPUs", None, usage.cpu as f64, capacity(|total| total.cpu)),
            (
                "atoll_node_memory",
                "Memory",
                Some(Unit::Bytes),
                usage.memory_gib as f64 * GIB,
                capacity(|total| total.memory_gib) * GIB,
            ),
            (
                "atoll_node_disk",
                "Disk",
                Some(Unit::Bytes),
                usage.disk_gib as f64 * GIB,
                capacity(|total| total.disk_gib) * GIB,
            ),
            ("atoll_node_sandboxes", "Places", None, usage.sandboxes as f64, slots),
        ];
        for (name, resource, unit, allocated, total) in resources {
            let help = format!("{resource} that this node offers to sandboxes, total and allocated");
            writer.gauge(
                name,
                &help,
                unit,
                [([("kind", "given")], allocated), ([("kind", "total")], total)],
            )?;
        }
        Ok(())
    }

    fn webhooks(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let region = self.region.status().name;
        let groups = [
            ("cluster".to_owned(), self.consensus.cluster().read(|state| messages(&state.outbox))),
            (region, self.region.read(|state| messages(&state.outbox))),
        ];
        let values = groups.into_iter().flat_map(|(group, messages)| {
            let labels = move |state: &str| [("group", group.clone()), ("state", state.to_owned())];
            messages.map(|(state, count)| (labels(state), count as f64))
        });
        writer.gauge(
            "atoll_webhook_messages",
            "Webhook messages in a Raft group that are pending, dead-lettered or dropped",
            None,
            values,
        )
    }

    fn machine(&self, writer: &mut MetricWriter<'_>) -> fmt::Result {
        let counts = self.runner.status().counts;
        writer.scalar(
            "atoll_operations_running",
            "Sandbox operations in progress",
            None,
            counts.operations_running as f64,
        )?;
        writer.scalar(
            "atoll_operations_waiting",
            "Queued sandbox operations",
            None,
            counts.operations_waiting as f64,
        )?;
        if let Ok(files) = rustix::fs::statvfs(self.layout.root()) {
            let kinds = [("available", files.f_bavail), ("total", files.f_blocks)];
            let values = kinds.map(|(kind, blocks)| ([("kind", kind)], (blocks * files.f_frsize) as f64));
            writer.gauge(
                "atoll_data_folder",
                "Space on the file system of this node's data directory",
                Some(Unit::Bytes),
                values,
            )?;
        }
        if let Some(expires_at) = certificate_expires_at(&self.layout.identity_dir()) {
            writer.scalar(
                "atoll_certificate_expiry_timestamp",
                "When this node's certificate expires, in Unix time; renewal is automatic",
                Some(Unit::Seconds),
                unix_seconds(expires_at),
            )?;
        }
        if let Some(expires_at) = self.public.trusted_until() {
            writer.scalar(
                "atoll_public_certificate_expiry_timestamp",
                "When this node's public certificate expires, in Unix time",
                Some(Unit::Seconds),
                unix_seconds(expires_at),
            )?;
        }
        Ok(())
    }
}

fn messages(outbox: &Outbox) -> [(&'static str, u64); 3] {
    let sum = |count: fn(&Mailbox) -> u64| outbox.mailboxes.values().map(count).sum();
    [
        ("waiting", sum(|mailbox| mailbox.waiting.len() as u64)),
        ("given_up", sum(|mailbox| mailbox.given_up.len() as u64)),
        ("dropped", sum(|mailbox| mailbox.dropped)),
    ]
}

const PHASES: [&str; 12] = [
    "pending",
    "starting",
    "running",
    "stopping",
    "stopped",
    "failed",
    "lost",
    "pausing",
    "paused",
    "resuming",
    "archiving",
    "archived",
];

fn phase_name(phase: &Phase) -> &'static str {
    match phase {
        Phase::Pending => "pending",
        Phase::Starting => "starting",
        Phase::Running => "running",
        Phase::Stopping => "stopping",
        Phase::Stopped => "stopped",
        Phase::Failed { .. } => "failed",
        Phase::Lost => "lost",
        Phase::Pausing => "pausing",
        Phase::Paused => "paused",
        Phase::Resuming => "resuming",
        Phase::Archiving => "archiving",
        Phase::Archived => "archived",
    }
}

fn health_name(health: NodeHealth) -> &'static str {
    match health {
        NodeHealth::Ready => "ready",
        NodeHealth::Cordoned => "cordoned",
        NodeHealth::Down => "down",
    }
}

fn certificate_expires_at(dir: &Path) -> Option<SystemTime> {
    Some(NodeIdentity::load(dir).ok()??.expires_at())
}

fn unix_seconds(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// Writes the standard Prometheus process metrics.
fn process(writer: &mut MetricWriter<'_>, started_at: SystemTime) -> fmt::Result {
    let start = "When this process started, in Unix time";
    writer.scalar("process_start_time", start, Some(Unit::Seconds), unix_seconds(started_at))?;
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let cpu = Duration::try_from(cpu).unwrap_or_default().as_secs_f64();
    let name = "process_cpu";
    let help = "CPU time of this process";
    let seconds = Unit::Seconds;
    let metric = writer.0.encode_descriptor(name, help, Some(&seconds), MetricType::Counter)?;
    ConstCounter::new(cpu).encode(metric)?;
    let pages = std::fs::read_to_string("/proc/self/statm").ok();
    let resident = pages.and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok());
    if let Some(resident) = resident {
        let bytes = resident * rustix::param::page_size() as u64;
        writer.scalar(
            "process_resident_memory",
            "Resident memory of this process",
            Some(Unit::Bytes),
            bytes as f64,
        )?;
    }
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        writer.scalar(
            "process_open_fds",
            "Open file descriptors of this process",
            None,
            files.count() as f64,
        )?;
    }
    if let Some(max_fds) = getrlimit(Resource::Nofile).current {
        writer.scalar("process_max_fds", "Maximum number of open file descriptors", None, max_fds as f64)?;
    }
    Ok(())
}

struct MetricWriter<'e>(DescriptorEncoder<'e>);

impl MetricWriter<'_> {
    fn gauge<const N: usize, V: prometheus_client::encoding::EncodeLabelValue>(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<Unit>,
        values: impl IntoIterator<Item = ([(&'static str, V); N], f64)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, unit.as_ref(), MetricType::Gauge)?;
        for (labels, value) in values {
            ConstGauge::new(value).encode(metric.encode_family(&labels)?)?;
        }
        Ok(())
    }

    fn scalar(&mut self, name: &str, help: &str, unit: Option<Unit>, value: f64) -> fmt::Result {
        let metric = self.0.encode_descriptor(name, help, unit.as_ref(), MetricType::Gauge)?;
        ConstGauge::new(value).encode(metric)
    }
}
