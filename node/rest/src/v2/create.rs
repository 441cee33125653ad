//! Parses and validates v2 create requests. Capacity is checked later, in `control`.

use std::collections::BTreeMap;

use atoll_api::architecture::Architecture;
use atoll_api_rest::SandboxVolume;
use atoll_consensus::state::region::IdlePolicy;
use atoll_ops::CreateSandbox;
use serde_json::Value;

use super::model::{CreateSandbox as CreateRequest, PortMapping, SecretAttachment, VolumeMount};
use super::{lifecycle, network, present};
use crate::common::errors::ApiError;
use crate::common::validate::{
    self, CPU_MAX, DISK_GIB_MAX, MEMORY_GIB_MAX, MountFields, gib_from_mib, non_empty,
};
use crate::v1::secrets::by_variable as checked_secrets;

const CPUS_PER_CORE: f64 = 2.0;
const MOUNT_FIELDS: MountFields = MountFields { volume: "volume", path: "mount_path" };

pub(super) fn parse(request: CreateRequest) -> Result<CreateSandbox, ApiError> {
    reject_unsupported(&request)?;
    let architecture = parse_arch(request.cpu_arch.as_deref())?;
    let CreateRequest {
        image,
        name,
        labels,
        env,
        cpu,
        cores_max,
        memory_mib,
        memory_max_mib,
        disk_mib,
        disk_max_mib,
        user,
        volumes,
        secrets,
        network_policy,
        lifecycle_policy,
        region_id,
        ..
    } = request;
    let replaces_egress = network_policy.as_ref().is_some_and(|policy| policy.block_all.is_some());
    let egress = network::to_update(network_policy.unwrap_or_default())?.to_egress()?;
    let policy = lifecycle_policy.unwrap_or_default();
    let (ttl_minutes, idle) = (lifecycle::ttl_minutes(&policy)?, lifecycle::idle_policy(&policy)?);
    let wake = lifecycle::wake_update(policy.wake_on_request);
    let labels = wake.apply_to(&present::without_name(labels.unwrap_or_default(), name.as_deref()));
    let env = validate::environment("env", env.unwrap_or_default())?;
    let secrets = checked_secrets(vec![by_variable(secrets.unwrap_or_default())])?;
    validate::distinct_variables(&env, &secrets)?;
    let region = non_empty(region_id).filter(|region| region != "local");
    Ok(CreateSandbox {
        architecture,
        name: non_empty(name).map(validate::sandbox_name).transpose()?,
        snapshot: non_empty(image).map(|image| validate::snapshot_reference("image", image)).transpose()?,
        user: non_empty(user).map(validate::user_name).transpose()?,
        env,
        labels: validate::labels("labels", labels)?,
        pinned_labels: wake.apply_to_pinned(&Default::default()),
        egress,
        replaces_egress,
        target: region.map(|region| validate::region("region_id", &region)).transpose()?,
        cpu: cpus("cpu", cpu)?.max(cpus("cores_max", cores_max)?),
        memory_gib: gib_from_mib("memory_mib", memory_mib, MEMORY_GIB_MAX)?.max(gib_from_mib(
            "memory_max_mib",
            memory_max_mib,
            MEMORY_GIB_MAX,
        )?),
        disk_gib: gib_from_mib("disk_mib", disk_mib, DISK_GIB_MAX)?.max(gib_from_mib(
            "disk_max_mib",
            disk_max_mib,
            DISK_GIB_MAX,
        )?),
        auto_stop_minutes: idle.map(IdlePolicy::stop_minutes),
        auto_pause_minutes: idle.map(IdlePolicy::pause_minutes),
        auto_delete_minutes: idle.map(IdlePolicy::delete_minutes),
        deletes_when_idle: idle.is_some_and(IdlePolicy::deletes),
        ttl_minutes,
        volumes: validate::mounts(MOUNT_FIELDS, volumes.into_iter().flatten().map(mount).collect())?,
        secrets: secrets.into(),
        ..CreateSandbox::default()
    })
}

fn reject_unsupported(request: &CreateRequest) -> Result<(), ApiError> {
    let is_present = |value: &Option<Value>| value.as_ref().is_some_and(|value| !value.is_null());
    let is_udp = |port: &PortMapping| port.proto.as_deref().is_some_and(|proto| proto != "tcp");
    for (field, is_set) in [
        ("spot", request.spot == Some(true)),
        ("kvm", request.kvm == Some(true)),
        ("cpu_type", request.cpu_type.as_ref().is_some_and(|kind| !kind.is_empty())),
        ("desktop: call computer_use.start()", is_present(&request.desktop)),
        ("ports other than tcp", request.ports.iter().flatten().any(is_udp)),
    ] {
        if is_set {
            return Err(ApiError::Unsupported(format!("the field {field}")));
        }
    }
    Ok(())
}

fn parse_arch(cpu_arch: Option<&str>) -> Result<Option<Architecture>, ApiError> {
    let parse = |name| {
        Architecture::from_name(name)
            .ok_or_else(|| ApiError::Unsupported(format!("cpu_arch {name}: use amd64 or arm64")))
    };
    cpu_arch.filter(|name| !name.is_empty()).map(parse).transpose()
}

/// Rejects any architecture other than the node's own, because a request cannot choose that of a pull or a build.
pub(super) fn check_arch(cpu_arch: Option<&str>) -> Result<(), ApiError> {
    let native = Architecture::HOST;
    match parse_arch(cpu_arch)?.filter(|requested| *requested != native) {
        None => Ok(()),
        Some(other) => Err(ApiError::Unsupported(format!("cpu_arch {other}: this node is {native}"))),
    }
}

/// Converts cores to whole CPUs, rounding up.
fn cpus(field: &str, cores: Option<f64>) -> Result<Option<u32>, ApiError> {
    let max = f64::from(CPU_MAX) / CPUS_PER_CORE;
    match cores {
        None => Ok(None),
        Some(cores) if cores > 0.0 && cores <= max => Ok(Some((cores * CPUS_PER_CORE).ceil() as u32)),
        Some(_) => {
            Err(ApiError::Invalid(format!("{field} must be a number of cores above 0, at most {max}")))
        }
    }
}

fn mount(mount: VolumeMount) -> SandboxVolume {
    let VolumeMount { volume, mount_path, subpath, read_only } = mount;
    SandboxVolume { volume_id: volume, mount_path, subpath, read_only }
}

/// Maps environment variables to secret names. The variable defaults to the secret's name.
pub(super) fn by_variable(secrets: Vec<SecretAttachment>) -> BTreeMap<String, String> {
    let binding = |attached| match attached {
        SecretAttachment::Name(name) => (name.clone(), name),
        SecretAttachment::Binding { name, env } => {
            (env.filter(|env| !env.is_empty()).unwrap_or_else(|| name.clone()), name)
        }
    };
    secrets.into_iter().map(binding).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parsed(body: Value) -> Result<CreateSandbox, ApiError> {
        parse(serde_json::from_value(body).unwrap())
    }

    #[test]
    fn parses_sdk_request() {
        let create = parsed(json!({"image": "py", "name": "a", "labels": {"name": "a", "x": "y"}, "env": {"A": "b"}, "cpu": 0.5,
            "cores_max": 1.5, "memory_mib": 512, "memory_max_mib": 1025, "disk_mib": 10240, "persistent": true, "wait_seconds": 60,
            "region_id": "eu", "ports": [{"port": 80, "proto": "tcp"}], "secrets": ["KEY", {"name": "b", "env": "B"}],
            "lifecycle_policy": {"idle_expiry_seconds": 90, "on_idle_timeout": "pause", "timeout_seconds": 3600, "on_timeout": "delete"},
            "network_policy": {"block_all": true, "allow_domains": ["a.example"]}}))
        .unwrap();

        assert_eq!((create.name.as_deref(), create.snapshot.as_deref()), (Some("a"), Some("py")));
        assert_eq!(create.labels, [("x".into(), "y".into())].into());
        assert_eq!((create.cpu, create.memory_gib, create.disk_gib), (Some(3), Some(2), Some(10)));
        assert_eq!(create.secrets.variables, [("KEY".into(), "KEY".into()), ("B".into(), "b".into())].into());
        assert_eq!((create.auto_pause_minutes, create.ttl_minutes), (Some(2), Some(60)));
        assert_eq!(create.egress.domains, ["a.example"]);
        assert!(!create.egress.block_all);
    }

    #[test]
    fn empty_request_selects_the_defaults() {
        assert_eq!(parsed(json!({})).unwrap(), CreateSandbox::default());
        assert_eq!(parsed(json!({"image": "", "region_id": "local"})).unwrap(), CreateSandbox::default());
    }

    #[test]
    fn largest_values_are_accepted() {
        let create = parsed(json!({"cpu": 128, "memory_mib": 4_194_304, "disk_mib": 67_108_864,
            "lifecycle_policy": {"timeout_seconds": 31_536_000}}))
        .unwrap();

        assert_eq!((create.cpu, create.memory_gib, create.disk_gib), (Some(256), Some(4_096), Some(65_536)));
        assert_eq!(create.ttl_minutes, Some(525_600));
    }

    #[test]
    fn validation_error_names_the_v2_field_and_its_unit() {
        let lifecycle = |policy: Value| json!({ "lifecycle_policy": policy });
        let network = |policy: Value| json!({ "network_policy": policy });
        let domains: Vec<String> = (0..300).map(|n| format!("h{n}.a.io")).collect();
        for (body, start) in [
            (json!({"memory_mib": 4_194_305}), "memory_mib must be between 1 and 4194304"),
            (json!({"memory_max_mib": i64::MAX}), "memory_max_mib must be between 1 and 4194304"),
            (json!({"disk_mib": 67_108_865}), "disk_mib must be between 1 and 67108864"),
            (json!({"disk_max_mib": -1}), "disk_max_mib must be between 1 and 67108864"),
            (json!({"image": "a".repeat(257)}), "image must be"),
            (json!({"region_id": "EU"}), "region_id: "),
            (json!({"volumes": [{"volume": "a", "mount_path": "/etc"}]}), "volumes: mount_path "),
            (json!({"volumes": [{"volume": "", "mount_path": "/a"}]}), "volumes: volume is"),
            (
                lifecycle(json!({"timeout_seconds": 31_536_001})),
                "timeout_seconds must be between 1 and 31536000",
            ),
            (
                lifecycle(json!({"idle_expiry_seconds": 31_536_001, "on_idle_timeout": "pause"})),
                "idle_expiry_seconds must be between 1 and 31536000",
            ),
            (network(json!({"block_all": true, "allow_cidrs": ["::/0"]})), "allow_cidrs: "),
            (network(json!({"allow_domains": domains})), "allow_domains: "),
            (network(json!({"outbound_proxy": {"url": "proxy"}})), "outbound_proxy.url must be"),
        ] {
            let error = parsed(body.clone()).unwrap_err();
            assert!(
                matches!(&error, ApiError::Invalid(message) if message.starts_with(start)),
                "{body}: {error}"
            );
        }
    }

    #[test]
    fn unsupported_field_is_rejected_by_name() {
        for (body, needle) in [
            (json!({"spot": true}), "spot"),
            (json!({"kvm": true}), "kvm"),
            (json!({"cpu_arch": "riscv64"}), "riscv64"),
            (json!({"cpu": 0}), "cpu"),
            (json!({"cpu": 1e9}), "cpu"),
            (json!({"memory_mib": 0}), "memory_mib"),
            (json!({"ports": [{"port": 1, "proto": "udp"}]}), "tcp"),
            (json!({"desktop": {"environment": "xfce"}}), "computer_use"),
        ] {
            let error = parsed(body.clone()).unwrap_err().to_string();
            assert!(error.contains(needle), "{body}: {error}");
        }
    }
}
