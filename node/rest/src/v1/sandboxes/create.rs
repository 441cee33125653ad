//! Parses and validates sandbox create requests. Capacity is checked later, in `control`.

use std::collections::BTreeSet;

use atoll_api::durability;
use atoll_api::egress;
use atoll_api::ids::NodeId;
use atoll_api::sandbox::Egress;
use atoll_api_rest::{CreateBuildInfo, CreateSandbox as CreateBody};
use atoll_ops::{BuildSpec, CreateSandbox, SandboxReference};

use crate::common::errors::ApiError;
use crate::common::validate::{
    self, CPU_MAX, DISK_GIB_MAX, MEMORY_GIB_MAX, MountFields, non_empty, resource,
};
use crate::v1::secrets::by_variable;

const MOUNT_FIELDS: MountFields = MountFields { volume: "volumeId", path: "mountPath" };

pub(crate) fn parse(body: CreateBody) -> Result<CreateSandbox, ApiError> {
    reject_unsupported(&body)?;
    let CreateBody {
        name,
        snapshot,
        user,
        env,
        labels,
        public,
        network_block_all,
        network_allow_list,
        domain_allow_list,
        outbound_proxy_url,
        egress_policy,
        target,
        node_id,
        cpu,
        cpu_per_node,
        memory,
        memory_per_node,
        disk,
        disk_per_node,
        auto_stop_interval,
        auto_pause_interval,
        auto_archive_interval,
        auto_delete_interval,
        ttl_minutes,
        queue_timeout,
        build_info,
        linked_sandbox,
        volumes,
        secrets,
        on_node_loss,
        on_partition,
        checkpoint_interval,
        copies,
        ..
    } = body;
    let mut labels = labels.unwrap_or_default();
    let mut pinned_labels = BTreeSet::new();
    for (label, value) in [
        (durability::ON_NODE_LOSS, on_node_loss),
        (durability::ON_PARTITION, on_partition),
        (durability::CHECKPOINT_INTERVAL, checkpoint_interval.map(|seconds| seconds.to_string())),
        (durability::COPIES, copies.map(|copies| copies.to_string())),
    ] {
        if let Some(value) = value {
            labels.insert(label.to_owned(), value);
            pinned_labels.insert(label.to_owned());
        }
    }
    let build = build_info.map(build_spec).transpose()?;
    if build.is_some() && non_empty(snapshot.clone()).is_some() {
        return Err(ApiError::Invalid("give snapshot or buildInfo, not both".to_owned()));
    }
    let env = validate::environment("env", env.unwrap_or_default())?;
    let secrets = by_variable(secrets.unwrap_or_default())?;
    validate::distinct_variables(&env, &secrets)?;
    let auto_delete_minutes = auto_delete_interval
        .map(|minutes| validate::auto_delete("autoDeleteInterval", minutes))
        .transpose()?;
    let linked_to = non_empty(linked_sandbox).map(|sandbox| SandboxReference::parse(&sandbox));
    if linked_to.is_some() && auto_delete_minutes != Some(0) {
        return Err(ApiError::Invalid(
            "a sandbox with linkedSandbox must be ephemeral: set autoDeleteInterval to 0".to_owned(),
        ));
    }
    let node_id = non_empty(node_id)
        .map(|id| id.parse::<NodeId>().map_err(|error| ApiError::Invalid(format!("nodeId: {error}"))))
        .transpose()?;
    let volumes = validate::mounts(MOUNT_FIELDS, volumes.unwrap_or_default())?;
    let has_volumes = volumes.iter().any(|mount| !mount.is_version);
    if node_id.is_some() && (has_volumes || linked_to.is_some() || queue_timeout.is_some()) {
        return Err(ApiError::Invalid(
            "nodeId cannot be combined with volumes, linkedSandbox or queueTimeout".to_owned(),
        ));
    }
    let interval = |field: &str, minutes: Option<i64>| {
        minutes.map(|minutes| validate::interval(field, minutes)).transpose()
    };
    let policy = super::egress::parse_policy(&egress_policy.unwrap_or_default())?.non_empty();
    Ok(CreateSandbox {
        architecture: None,
        name: non_empty(name).map(validate::sandbox_name).transpose()?,
        snapshot: non_empty(snapshot)
            .map(|name| validate::snapshot_reference("snapshot", name))
            .transpose()?,
        build,
        user: non_empty(user).map(validate::user_name).transpose()?,
        env,
        labels: validate::labels("labels", labels)?,
        pinned_labels,
        public: public.unwrap_or_default(),
        egress: egress::EgressUpdate {
            block_all: network_block_all,
            networks: network_allow_list.as_deref(),
            domains: domain_allow_list.as_deref(),
            proxy: outbound_proxy_url.as_deref(),
        }
        .apply_to(&Egress { policy, ..Egress::default() })
        .map_err(|error| ApiError::Invalid(error.to_string()))?,
        replaces_egress: false,
        target: non_empty(target).map(|region| validate::region("target", &region)).transpose()?,
        cpu: resource("cpu", single_node_value("cpu", cpu, cpu_per_node)?, CPU_MAX)?,
        memory_gib: resource(
            "memory",
            single_node_value("memory", memory, memory_per_node)?,
            MEMORY_GIB_MAX,
        )?,
        disk_gib: resource("disk", single_node_value("disk", disk, disk_per_node)?, DISK_GIB_MAX)?,
        auto_stop_minutes: interval("autoStopInterval", auto_stop_interval)?,
        auto_pause_minutes: interval("autoPauseInterval", auto_pause_interval)?,
        auto_archive_minutes: auto_archive_interval
            .map(|minutes| validate::auto_archive("autoArchiveInterval", minutes))
            .transpose()?,
        auto_delete_minutes,
        deletes_when_idle: false,
        ttl_minutes: interval("ttlMinutes", ttl_minutes)?.filter(|minutes| *minutes > 0),
        queue_minutes: queue_timeout
            .map(|minutes| validate::queue_minutes("queueTimeout", minutes))
            .transpose()?,
        linked_to,
        volumes,
        buckets: Vec::new(),
        secrets: secrets.into(),
        header_rules: Vec::new(),
        request: None,
        resume_memory: false,
        timeout: None,
        is_e2b: false,
        node_id,
    })
}

pub(crate) fn build_spec(build_info: CreateBuildInfo) -> Result<BuildSpec, ApiError> {
    let CreateBuildInfo { dockerfile_content, context_hashes } = build_info;
    Ok(BuildSpec {
        dockerfile: validate::dockerfile("buildInfo.dockerfileContent", dockerfile_content)?,
        context_hashes: validate::context_hashes(
            "buildInfo.contextHashes",
            context_hashes.unwrap_or_default(),
        )?,
    })
}

/// Unsupported fields are errors, as ignoring one would create a sandbox other than the one requested.
fn reject_unsupported(body: &CreateBody) -> Result<(), ApiError> {
    let not_empty = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
    let not_zero = |number: Option<i64>| number.is_some_and(|number| number != 0);
    let gpu_type = body.gpu_type.as_ref().is_some_and(|value| match value {
        serde_json::Value::Null => false,
        serde_json::Value::Array(types) => !types.is_empty(),
        _ => true,
    });
    for (field, is_set) in [
        ("kvm", body.kvm == Some(true)),
        ("gpu", not_zero(body.gpu)),
        ("gpuType", gpu_type),
        ("spot", body.spot == Some(true)),
        ("otelEndpointOverride", not_empty(&body.otel_endpoint_override)),
    ] {
        if is_set {
            return Err(ApiError::Unsupported(format!("the field {field}")));
        }
    }
    Ok(())
}

/// Merges a resource field with its `PerNode` list form, which newer clients send. The list must have one
/// element.
fn single_node_value(
    field: &str,
    all: Option<i64>,
    per_node: Option<Vec<i64>>,
) -> Result<Option<i64>, ApiError> {
    match (all, per_node.as_deref()) {
        (all, None) => Ok(all),
        (None, Some([one])) => Ok(Some(*one)),
        (None, Some(_)) => {
            Err(ApiError::Invalid(format!("{field}PerNode must have one number: a sandbox is one machine")))
        }
        (Some(_), Some(_)) => {
            Err(ApiError::Invalid(format!("{field}PerNode and {field} are mutually exclusive")))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use atoll_api::labels::LabelSettings;
    use serde_json::{Value, json};

    use super::*;
    use crate::common::validate::DOCKERFILE_BYTES_MAX;

    fn parsed(body: Value) -> Result<CreateSandbox, ApiError> {
        parse(serde_json::from_value(body).unwrap())
    }

    #[test]
    fn durability_fields_become_labels() {
        let body = json!({"onNodeLoss": "keep", "onPartition": "keep-running", "checkpointInterval": 0, "copies": 2});
        let labels = parse(serde_json::from_value(body).unwrap()).unwrap().labels;

        let (on_node_loss, on_partition) =
            (durability::OnNodeLoss::Keep, durability::OnPartition::KeepRunning);
        let expected = durability::Durability {
            on_node_loss,
            on_partition,
            checkpoint_interval_s: 0,
            copies: 2,
            saves_before_reply: true,
        };
        assert_eq!(LabelSettings::parse(&labels).map(|settings| settings.durability), Ok(expected));
    }

    #[test]
    fn parses_sdk_request() {
        let body = json!({"name": "a.b_c-1", "env": {"A": "b"}, "labels": {"code-toolbox-language": "python"},
            "autoStopInterval": 30, "autoPauseInterval": 7, "autoArchiveInterval": 0, "autoDeleteInterval": -5, "volumes": [], "ttlMinutes": 90, "secrets": [{"KEY": "prod"}],
            "cpu": 2, "memory": 4, "disk": 10, "target": "eu", "user": "daytona", "snapshot": "base",
            "public": true, "networkBlockAll": true, "queueTimeout": 5});

        let create = parsed(body).unwrap();

        assert_eq!(
            create,
            CreateSandbox {
                name: Some("a.b_c-1".into()),
                snapshot: Some("base".into()),
                architecture: None,
                build: None,
                user: Some("daytona".into()),
                env: [("A".into(), "b".into())].into(),
                labels: [("code-toolbox-language".into(), "python".into())].into(),
                pinned_labels: BTreeSet::new(),
                public: true,
                egress: Egress { block_all: true, ..Egress::default() },
                replaces_egress: false,
                target: Some("eu".parse().unwrap()),
                cpu: Some(2),
                memory_gib: Some(4),
                disk_gib: Some(10),
                auto_stop_minutes: Some(30),
                auto_pause_minutes: Some(7),
                auto_archive_minutes: Some(43_200),
                auto_delete_minutes: Some(-1),
                deletes_when_idle: false,
                ttl_minutes: Some(90),
                queue_minutes: Some(5),
                linked_to: None,
                volumes: Vec::new(),
                buckets: Vec::new(),
                secrets: std::collections::BTreeMap::from([("KEY".into(), "prod".into())]).into(),
                header_rules: Vec::new(),
                request: None,
                node_id: None,
                resume_memory: false,
                timeout: None,
                is_e2b: false,
            }
        );
    }

    #[test]
    fn empty_values_are_treated_as_absent() {
        let body = json!({"name": "", "snapshot": "", "user": "", "target": "", "env": null, "labels": {}, "gpu": 0,
            "gpuType": [], "kvm": false, "spot": false, "volumes": [], "secrets": [], "linkedSandbox": "",
            "buildInfo": null, "ttlMinutes": 0, "queueTimeout": null, "outboundProxyUrl": ""});

        assert_eq!(parsed(body).unwrap(), CreateSandbox::default());
    }

    #[test]
    fn empty_allow_list_blocks_all() {
        for body in [json!({"networkAllowList": ""}), json!({"domainAllowList": ""})] {
            assert!(parsed(body).unwrap().egress.block_all);
        }
    }

    #[test]
    fn allow_lists_are_normalized() {
        let body = json!({"networkAllowList": "10.0.0.1/8, 192.0.2.0/24", "domainAllowList": "A.example"});
        let expected = Egress {
            block_all: false,
            cidrs: vec!["10.0.0.0/8".into(), "192.0.2.0/24".into()],
            domains: vec!["a.example".into()],
            cidrs_as_given: Some("10.0.0.1/8, 192.0.2.0/24".into()),
            domains_as_given: Some("A.example".into()),
            ..Egress::default()
        };
        assert_eq!(parsed(body).unwrap().egress, expected);
    }

    #[test]
    fn unsupported_field_is_rejected_by_name() {
        for (field, value) in [
            ("kvm", json!(true)),
            ("gpu", json!(1)),
            ("gpuType", json!(["H100"])),
            ("spot", json!(true)),
            ("otelEndpointOverride", json!("http://p")),
        ] {
            let error = parsed(json!({ field: value })).unwrap_err();
            assert_eq!(error, ApiError::Unsupported(format!("the field {field}")));
        }
    }

    #[test]
    fn per_node_resources_require_one_element() {
        let create = parsed(json!({ "cpuPerNode": [2], "memoryPerNode": [4], "disk": 10 })).unwrap();
        assert_eq!((create.cpu, create.memory_gib, create.disk_gib), (Some(2), Some(4), Some(10)));

        for body in [
            json!({ "cpuPerNode": [1, 1] }),
            json!({ "diskPerNode": [] }),
            json!({ "memory": 1, "memoryPerNode": [1] }),
        ] {
            let error = parsed(body).unwrap_err();
            assert!(error.to_string().contains("PerNode"), "{error}");
        }
    }

    #[test]
    fn linked_sandbox_must_be_ephemeral() {
        let create = parsed(json!({ "linkedSandbox": "other", "autoDeleteInterval": 0 })).unwrap();
        assert_eq!(create.linked_to, Some(SandboxReference::Name("other".into())));

        for interval in [json!(null), json!(-1), json!(5)] {
            let error =
                parsed(json!({ "linkedSandbox": "other", "autoDeleteInterval": interval })).unwrap_err();
            assert!(error.to_string().contains("autoDeleteInterval"), "{error}");
        }
    }

    #[test]
    fn accepts_dockerfile_instead_of_snapshot() {
        let hash = "d41d8cd98f00b204e9800998ecf8427e";
        let body = json!({"buildInfo": {"dockerfileContent": "FROM a\n", "contextHashes": [hash]}, "cpu": 2});

        let create = parsed(body).unwrap();

        let params = BuildSpec { dockerfile: "FROM a\n".into(), context_hashes: vec![hash.into()] };
        assert_eq!((create.build, create.cpu), (Some(params), Some(2)));
    }

    #[test]
    fn invalid_build_info_is_rejected() {
        let build = |dockerfile: &str| json!({"buildInfo": {"dockerfileContent": dockerfile}});
        for (body, needle) in [
            (build(" \n"), "empty"),
            (build("RUN true"), "line 1"),
            (build("FROM a\nNONSENSE b"), "line 2"),
            (build(&format!("FROM a\n# {}", "x".repeat(DOCKERFILE_BYTES_MAX))), "at most"),
            (
                json!({"buildInfo": {"dockerfileContent": "FROM a", "contextHashes": ["../x"]}}),
                "contextHashes",
            ),
            (json!({"buildInfo": {"dockerfileContent": "FROM a"}, "snapshot": "base"}), "not both"),
        ] {
            let error = parsed(body.clone()).unwrap_err();
            assert!(
                matches!(&error, ApiError::Invalid(message) if message.contains(needle)),
                "{body} {error}"
            );
        }
    }

    #[test]
    fn validation_error_names_the_field() {
        let many: BTreeMap<String, String> = (0..65).map(|n| (format!("k{n}"), String::new())).collect();
        for (body, needle) in [
            (json!({"cpu": 0}), "cpu"),
            (json!({"cpu": -1}), "cpu"),
            (json!({"cpu": 257}), "cpu"),
            (json!({"memory": i64::MAX}), "memory"),
            (json!({"disk": 65_537}), "disk"),
            (json!({"name": "-a"}), "name"),
            (json!({"name": "a b"}), "name"),
            (json!({"name": "a/b"}), "name"),
            (json!({"name": "é"}), "name"),
            (json!({"name": "a".repeat(129)}), "name"),
            (json!({"name": "00000000-0000-8000-8000-000000000000"}), "name"),
            (json!({"snapshot": "a\u{0}"}), "snapshot"),
            (json!({"snapshot": "a".repeat(257)}), "snapshot"),
            (json!({"user": "a b"}), "user"),
            (json!({"user": "-a"}), "user"),
            (json!({"user": "a".repeat(33)}), "user"),
            (json!({"target": "EU"}), "target"),
            (json!({"env": {"": "a"}}), "env"),
            (json!({"env": {"A=B": "a"}}), "env"),
            (json!({"env": {"A B": "a"}}), "env"),
            (json!({"env": {"1A": "a"}}), "env"),
            (json!({"env": {"A": "a\u{0}"}}), "env"),
            (json!({"env": {"A": "a".repeat(65 * 1024)}}), "env"),
            (json!({"labels": {"": "a"}}), "labels"),
            (json!({"labels": {"a\n": "a"}}), "labels"),
            (json!({"labels": {"a": "b".repeat(1025)}}), "labels"),
            (json!({"labels": many}), "labels"),
            (json!({"labels": {"atoll/on-node-loss": "move"}}), "labels"),
            (json!({"onPartition": "split"}), "labels: atoll/on-partition"),
            (json!({"copies": -1}), "labels: atoll/copies"),
            (json!({"labels": {"atoll/checkpoint-interval": "1"}}), "labels"),
            (json!({"labels": {"atoll/wake-on-request": "yes"}}), "labels"),
            (json!({"labels": {"atoll/isolation": "none"}}), "labels"),
            (json!({"autoStopInterval": -1}), "autoStopInterval"),
            (json!({"autoStopInterval": 525_601}), "autoStopInterval"),
            (json!({"autoPauseInterval": -1}), "autoPauseInterval"),
            (json!({"networkAllowList": "::/0"}), "networkAllowList"),
            (json!({"domainAllowList": "10.0.0.1"}), "domainAllowList"),
            (json!({"outboundProxyUrl": "proxy"}), "outboundProxyUrl"),
            (json!({"autoArchiveInterval": 43_201}), "autoArchiveInterval"),
            (json!({"autoDeleteInterval": 525_601}), "autoDeleteInterval"),
            (json!({"ttlMinutes": -1}), "ttlMinutes"),
            (json!({"ttlMinutes": 525_601}), "ttlMinutes"),
            (json!({"queueTimeout": 0}), "queueTimeout"),
            (json!({"queueTimeout": 10_081}), "queueTimeout"),
        ] {
            let error = parsed(body.clone()).unwrap_err();
            assert!(
                matches!(&error, ApiError::Invalid(message) if message.starts_with(needle)),
                "{body} {error}"
            );
        }
    }

    #[test]
    fn node_id_excludes_other_ways_to_choose_a_node() {
        let parsed = |body| super::parse(serde_json::from_value(body).unwrap()).map(|create| create.node_id);
        let id = NodeId(7).to_string();

        assert_eq!(parsed(serde_json::json!({ "nodeId": id })).ok(), Some(Some(NodeId(7))));
        assert!(parsed(serde_json::json!({ "nodeId": "n1" })).is_err());
        assert!(parsed(serde_json::json!({ "nodeId": id, "queueTimeout": 5 })).is_err());
    }
}
