//! Translates a sandbox into a container. Every limit and every masked path is decided here, by pure functions.

use std::collections::HashMap;
use std::path::Path;

use atoll_api::daemon::{BINARY_PATH, MOUNT_DIR};
use atoll_api::isolation::Isolation;
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::Resources;
use bollard::models::{
    ContainerCreateBody, ContainerUpdateBody, HealthConfig, HostConfig, HostConfigLogConfig, Mount,
    MountType, ResourcesUlimits, RestartPolicy, RestartPolicyNameEnum,
};

use crate::docker::host::HostFacts;
use crate::docker::{DockerConfig, LABEL_GENERATION, LABEL_NODE, LABEL_SANDBOX};
use crate::runtime::{Incarnation, RuntimeError};

/// Capabilities of root inside a sandbox. All others are dropped; of Docker's defaults these are MKNOD (no device
/// nodes), NET_RAW (no forged packets; ping works through ping_group_range) and SETFCAP.
const CAPABILITIES: [&str; 11] = [
    // Package managers unpack files with any owner into any directory and preserve their modes.
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    // The daemon starts and kills processes of the sandbox's user, as do su, sudo and services.
    "SETUID",
    "SETGID",
    "KILL",
    // Only to drop capabilities.
    "SETPCAP",
    // Allows web servers on port 80.
    "NET_BIND_SERVICE",
    // apt and sshd confine themselves with chroot.
    "SYS_CHROOT",
    // sudo and su fail if they cannot write to the audit log.
    "AUDIT_WRITE",
];

/// Docker's latest defaults, repeated for older engines, plus the host's serial numbers and debugfs.
const MASKED_PATHS: [&str; 14] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
    "/sys/devices/virtual/dmi",
    "/sys/kernel/debug",
];

/// Makes the OOM killer prefer sandboxes to host processes. The daemon raises the score of user processes
/// further.
const OOM_SCORE_ADJ: i64 = 100;
const GIB: i64 = 1 << 30;

pub(crate) fn create_body(
    config: &DockerConfig,
    facts: &HostFacts,
    incarnation: Incarnation,
    spec: &RunnerSpec,
    image: String,
    mount_dir: &Path,
) -> ContainerCreateBody {
    ContainerCreateBody {
        image: Some(image),
        hostname: Some(incarnation.sandbox_id.to_string()),
        // The daemon runs as root regardless of the image, and starts user processes as `spec.user`.
        user: Some("0:0".to_owned()),
        // Keep the image's working directory, which the daemon inherits.
        working_dir: None,
        entrypoint: Some(vec![BINARY_PATH.to_owned()]),
        cmd: Some(Vec::new()),
        env: Some(limits_env(facts, &spec.resources)),
        stop_signal: Some("SIGTERM".to_owned()),
        // The engine would run the image's own health check as root, outside the daemon's control.
        healthcheck: Some(HealthConfig { test: Some(vec!["NONE".to_owned()]), ..HealthConfig::default() }),
        labels: Some(HashMap::from([
            (LABEL_NODE.to_owned(), config.node_id.to_string()),
            (LABEL_SANDBOX.to_owned(), incarnation.sandbox_id.to_string()),
            (LABEL_GENERATION.to_owned(), incarnation.generation.to_string()),
        ])),
        host_config: Some(host_config(config, facts, spec, mount_dir)),
        ..ContainerCreateBody::default()
    }
}

/// Builds a request that updates an existing container's limits.
pub(crate) fn update_body(facts: &HostFacts, resources: &Resources) -> ContainerUpdateBody {
    let memory_bytes = memory_bytes(resources);
    ContainerUpdateBody {
        memory: Some(memory_bytes),
        memory_swap: Some(memory_bytes),
        nano_cpus: nano_cpus(facts, resources),
        ..ContainerUpdateBody::default()
    }
}

/// The disk's size in the engine's notation.
pub(crate) fn disk_size(resources: &Resources) -> String {
    format!("{}G", resources.disk_gib.max(1))
}

fn memory_bytes(resources: &Resources) -> i64 {
    i64::from(resources.memory_gib.max(1)) * GIB
}

/// Clamps the CPU count to the host's. A node may overcommit, but the engine rejects higher values.
fn cpus(facts: &HostFacts, resources: &Resources) -> i64 {
    i64::from(resources.cpu).clamp(1, facts.cpus.max(1))
}

fn nano_cpus(facts: &HostFacts, resources: &Resources) -> Option<i64> {
    facts.cpu_quota.then_some(cpus(facts, resources) * 1_000_000_000)
}

/// Returns the environment variables that pass the limits to the daemon for its metrics.
fn limits_env(facts: &HostFacts, resources: &Resources) -> Vec<String> {
    vec![
        format!("ATOLL_CPUS={}", cpus(facts, resources)),
        format!("ATOLL_MEMORY_BYTES={}", memory_bytes(resources)),
    ]
}

fn host_config(config: &DockerConfig, facts: &HostFacts, spec: &RunnerSpec, mount_dir: &Path) -> HostConfig {
    let memory_bytes = memory_bytes(&spec.resources);
    HostConfig {
        privileged: Some(false),
        cap_drop: Some(vec!["ALL".to_owned()]),
        cap_add: Some(CAPABILITIES.map(str::to_owned).to_vec()),
        // Without a named seccomp profile, the default one applies.
        security_opt: (!spec.allow_sudo).then(|| vec!["no-new-privileges".to_owned()]),
        masked_paths: Some(MASKED_PATHS.map(str::to_owned).to_vec()),

        memory: Some(memory_bytes),
        // Equal to memory: no swap.
        memory_swap: Some(memory_bytes),
        nano_cpus: nano_cpus(facts, &spec.resources),
        pids_limit: Some(i64::from(config.pids_max)),
        oom_score_adj: Some(OOM_SCORE_ADJ),
        shm_size: Some(memory_bytes / 2),
        ulimits: Some(vec![ResourcesUlimits { name: Some("core".to_owned()), soft: Some(0), hard: Some(0) }]),
        storage_opt: facts
            .disk_quota
            .then(|| HashMap::from([("size".to_owned(), disk_size(&spec.resources))])),

        network_mode: Some(match spec.egress.block_all {
            true => "none".to_owned(),
            false => config.network.clone(),
        }),
        dns: (!config.nameservers.is_empty())
            .then(|| config.nameservers.iter().map(ToString::to_string).collect()),
        // Unlike `binds`, `mounts` fails on a missing source directory instead of creating it.
        mounts: Some(vec![Mount {
            typ: Some(MountType::BIND),
            source: Some(mount_dir.to_string_lossy().into_owned()),
            target: Some(MOUNT_DIR.to_owned()),
            read_only: Some(true),
            ..Mount::default()
        }]),

        restart_policy: Some(RestartPolicy {
            name: Some(RestartPolicyNameEnum::NO),
            ..RestartPolicy::default()
        }),
        // The daemon is PID 1 and reaps zombies.
        init: Some(false),
        // Only the daemon itself writes here, when it fails; users' output goes elsewhere.
        log_config: Some(HostConfigLogConfig {
            typ: Some("json-file".to_owned()),
            config: Some(HashMap::from([
                ("max-size".to_owned(), "64k".to_owned()),
                ("max-file".to_owned(), "1".to_owned()),
            ])),
        }),
        ..HostConfig::default()
    }
}

/// Rejects a level that a container cannot provide. Placement avoids this node, but the sandbox may have been assigned
/// to it before its runtime was changed.
pub(super) fn check_isolation(spec: &RunnerSpec) -> Result<(), RuntimeError> {
    if spec.isolation == Isolation::SharedKernel {
        return Ok(());
    }
    Err(RuntimeError::Host(format!(
        "the docker runtime cannot run sandboxes on {}: use nodes with the embedded runtime",
        spec.isolation.title()
    )))
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{Generation, NodeId, RegionOrdinal, SandboxId};
    use atoll_api::runner::RunnerEgress;
    use atoll_api::sandbox::{Resources, SandboxSpec};

    use super::*;

    const FACTS: HostFacts = HostFacts { cpus: 2, cpu_quota: true, disk_quota: false };

    fn spec() -> RunnerSpec {
        RunnerSpec::from(SandboxSpec::new("i", "daytona", Resources { cpu: 4, memory_gib: 2, disk_gib: 10 }))
    }

    fn host_config_of(spec: &RunnerSpec, facts: &HostFacts) -> HostConfig {
        let incarnation = Incarnation {
            sandbox_id: SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]),
            generation: Generation(3),
        };
        let config = DockerConfig::for_node(NodeId(7));
        create_body(&config, facts, incarnation, spec, "i".into(), Path::new("/d/mount")).host_config.unwrap()
    }

    #[test]
    fn no_new_privileges_is_set_unless_sudo_is_allowed() {
        let with_sudo = host_config_of(&spec(), &FACTS);
        let without = host_config_of(&RunnerSpec { allow_sudo: false, ..spec() }, &FACTS);

        assert_eq!(with_sudo.security_opt, None);
        assert_eq!(without.security_opt, Some(vec!["no-new-privileges".to_owned()]));
    }

    #[test]
    fn only_the_shared_kernel_is_accepted() {
        for isolation in Isolation::ALL {
            let checked = check_isolation(&RunnerSpec { isolation, ..spec() });

            assert_eq!(checked.is_ok(), isolation == Isolation::SharedKernel, "{isolation:?}");
        }
    }

    #[test]
    fn block_all_disables_networking() {
        let blocked = host_config_of(
            &RunnerSpec { egress: RunnerEgress { block_all: true, ..RunnerEgress::default() }, ..spec() },
            &FACTS,
        );

        assert_eq!(blocked.network_mode.as_deref(), Some("none"));
        assert_eq!(host_config_of(&spec(), &FACTS).network_mode.as_deref(), Some("atoll-0000000000000007"));
    }

    #[test]
    fn cpus_are_clamped_to_the_host() {
        assert_eq!(host_config_of(&spec(), &FACTS).nano_cpus, Some(2_000_000_000));
    }

    #[test]
    fn unsupported_limits_are_omitted() {
        let no_cpu_quota = HostFacts { cpu_quota: false, ..FACTS };
        let with_disk_quota = HostFacts { disk_quota: true, ..FACTS };

        assert_eq!(host_config_of(&spec(), &no_cpu_quota).nano_cpus, None);
        assert_eq!(host_config_of(&spec(), &FACTS).storage_opt, None);
        assert_eq!(host_config_of(&spec(), &with_disk_quota).storage_opt.unwrap()["size"], "10G");
    }

    #[test]
    fn resize_and_create_use_the_same_limits() {
        let resources = Resources { cpu: 2, memory_gib: 3, disk_gib: 10 };

        let update = update_body(&FACTS, &resources);

        let created = host_config_of(&RunnerSpec { resources, ..spec() }, &FACTS);
        assert_eq!(
            (update.memory, update.memory_swap, update.nano_cpus),
            (created.memory, created.memory_swap, created.nano_cpus)
        );
        assert_eq!(update.memory, Some(3 << 30));
    }

    #[test]
    fn swap_is_off() {
        let config = host_config_of(&spec(), &FACTS);

        assert_eq!(config.memory, Some(2 << 30));
        assert_eq!(config.memory_swap, config.memory);
    }
}
