//! Creates and forks sandboxes.
//!
//! Clients retry these requests without an idempotency key. A failure therefore has a retryable status only if it
//! certainly left no sandbox behind.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::durability::WAKE_ON_REQUEST;
use atoll_api::ids::SandboxId;
use atoll_api::labels::LabelUpdate;
use atoll_api::labels::https_ports::HTTPS_PORTS;
use atoll_api::labels::request_host::REQUEST_HOST;
use atoll_api::tokens::TokenHash;
use atoll_common::config::DEFAULT_RESOURCES;
use atoll_consensus::state::region::{IdempotencyKey, Timeout, TimeoutAction, TimeoutChange};
use atoll_ops::{CreateSandbox, OpError, SandboxView, regional as ops};
use atoll_rest::RestState;
use atoll_rest::adapter::validate::{self, CPU_MAX, MEMORY_GIB_MAX};
use atoll_rest::adapter::{
    ApiError, Body, PathParams, Requester, Strict, check_key_reuse, check_range, fingerprint,
};
use axum::Json;
use axum::extract::State;
use futures_util::future::join_all;
use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::dockerfile::{base_template, image_template};
use crate::first_start::Unclaimed;
use crate::lifecycle::timeout_seconds;
use crate::network::Network;
use crate::protocol::{error_body, permanent_failure, reject_fields};
use crate::{built_in, first_start, header_rules, images, present, readiness, templates, volumes};

const FORKS_MAX: u32 = 100;
/// Together these outlast a leader election.
const ATTEMPTS_MAX: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(500);
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct NewSandbox {
    #[serde(rename = "templateID")]
    template: String,
    timeout: Option<u32>,
    metadata: Option<BTreeMap<String, String>>,
    env_vars: Option<BTreeMap<String, String>>,
    cpu_count: Option<u32>,
    #[serde(rename = "memoryMB")]
    memory_mib: Option<u32>,
    auto_pause: Option<bool>,
    auto_pause_memory: Option<bool>,
    auto_resume: Option<AutoResume>,
    #[serde(rename = "allow_internet_access")]
    allow_internet_access: Option<bool>,
    /// The spelling that responses use.
    #[serde(rename = "allowInternetAccess")]
    allow_internet_access_camel_case: Option<bool>,
    network: Option<Network>,
    volume_mounts: Option<Vec<volumes::Mount>>,
}

#[derive(Deserialize)]
struct AutoResume {
    enabled: bool,
}

/// Returns the template's name and the operation, which has no snapshot yet.
fn parse(body: &Value) -> Result<(String, CreateSandbox), ApiError> {
    // `mcp` needs nothing from the server, because clients start the template's gateway with a command.
    reject_fields(["iam", "pausedRetentionSeconds"].map(|name| (name, &body[name])))?;
    let Strict(new) = Strict::<NewSandbox>::deserialize(body)
        .map_err(|error| ApiError::Invalid(format!("invalid body: {error}")))?;
    if new.template.is_empty() {
        return Err(ApiError::Invalid("templateID is required".to_owned()));
    }
    let action = match (new.auto_pause, new.auto_pause_memory) {
        (Some(true), Some(false)) => TimeoutAction::Stop,
        (Some(true), _) => TimeoutAction::Pause,
        _ => TimeoutAction::Delete,
    };
    let mut fields = LabelUpdate { pins: true, ..LabelUpdate::default() };
    if new.auto_resume.is_some_and(|auto_resume| auto_resume.enabled) {
        fields.set.insert(WAKE_ON_REQUEST.to_owned(), "true".to_owned());
    }
    let mut env = new.env_vars.unwrap_or_default();
    env.insert("E2B_SANDBOX".to_owned(), "true".to_owned());
    env.insert(templates::TEMPLATE_VARIABLE.to_owned(), new.template.clone());
    let mut network = new.network.unwrap_or_default();
    if [new.allow_internet_access, new.allow_internet_access_camel_case].contains(&Some(false)) {
        network.allow_internet_access = Some(false);
    }
    if let Some(list) = network.https_ports()? {
        fields.set.insert(HTTPS_PORTS.to_owned(), list);
    }
    if let Some(pattern) = network.request_host()? {
        fields.set.insert(REQUEST_HOST.to_owned(), pattern.to_owned());
    }
    let create = CreateSandbox {
        env: validate::environment("envVars", env)?,
        labels: validate::labels("metadata", fields.apply_to(&new.metadata.unwrap_or_default()))?,
        pinned_labels: fields.apply_to_pinned(&Default::default()),
        public: network.allow_public_traffic != Some(false),
        cpu: validate::resource("cpuCount", new.cpu_count.map(i64::from), CPU_MAX)?,
        memory_gib: validate::gib_from_mib("memoryMB", new.memory_mib.map(i64::from), MEMORY_GIB_MAX)?,
        auto_stop_minutes: Some(0),
        timeout: Some(Timeout::new(timeout_seconds(new.timeout)?, action)),
        is_e2b: true,
        egress: network.to_egress()?,
        volumes: volumes::parse_mounts(new.volume_mounts.unwrap_or_default())?,
        header_rules: header_rules::parse(network.rules.as_ref())?,
        resume_memory: true,
        ..CreateSandbox::default()
    };
    Ok((new.template, create))
}

pub(crate) async fn create(
    State(state): State<RestState>,
    requester: Requester,
    headers: HeaderMap,
    Body(body): Body<Value>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let deadline = readiness::deadline();
    let (template, mut create) = parse(&body)?;
    let client_key = fingerprint(&headers, &body)?;
    create.request = Some(client_key.unwrap_or_else(random_key));
    set_source(&state, &requester, &template, &mut create).await?;
    let view = match with_retries(deadline, || requester.perform(ops::Create(create.clone()))).await {
        // With mounts, the missing object may be a volume.
        Err(ApiError::Op(OpError::NotFound(_))) if create.volumes.is_empty() => {
            return Err(templates::not_found(&template));
        }
        result => result?,
    };
    check_key_reuse(&view, client_key)?;
    let sandbox_id = view.sandbox_id;
    let requester = Arc::new(requester);
    let unclaimed = client_key.is_none().then(|| Unclaimed::new(requester.clone(), sandbox_id));
    // A build has no ready command.
    let ready = match create.timeout.filter(|_| create.build.is_some()) {
        Some(timeout) => first_start::wait(&requester, view, timeout.seconds()).await,
        None => readiness::wait(&requester, view, deadline).await,
    };
    if let Some(unclaimed) = unclaimed {
        unclaimed.disarm();
    }
    match ready {
        Ok(view) => Ok((StatusCode::CREATED, Json(present::connection(&state, &requester, &view)))),
        // An earlier request with the client's key may have returned this sandbox, which would then hold data.
        Err(error) if client_key.is_some() => Err(error),
        Err(error) => Err(discard(&requester, sandbox_id, error).await),
    }
}

/// Gives a create the snapshot or the build that its template stands for.
async fn set_source(
    state: &RestState,
    requester: &Requester,
    template: &str,
    create: &mut CreateSandbox,
) -> Result<(), ApiError> {
    let selected = images::in_metadata(state, template, &create.labels)?;
    let template = selected.as_deref().unwrap_or(template);
    create.env.insert(templates::TEMPLATE_VARIABLE.to_owned(), template.to_owned());
    // A build would drop the restrictions of a snapshot with this name.
    if (selected.is_some() || images::is_reference(template))
        && !templates::has_name(requester, template).await?
    {
        create.build = Some(image_template(template.to_owned())?);
        return Ok(());
    }
    match built_in::stand_in(state, requester, template).await? {
        Some(default) => {
            let resources = default.record.default_resources;
            // A build has the default resources.
            if resources != DEFAULT_RESOURCES {
                create.cpu.get_or_insert(resources.cpu);
                create.memory_gib.get_or_insert(resources.memory_gib);
                create.disk_gib.get_or_insert(resources.disk_gib);
            }
            create.build = Some(base_template(default.snapshot, default.record.id)?);
        }
        None => create.snapshot = Some(templates::snapshot_of(requester, template).await?),
    }
    Ok(())
}

fn random_key() -> IdempotencyKey {
    let key = TokenHash::of(&uuid::Uuid::new_v4().to_string());
    IdempotencyKey { key, content: key }
}

/// Repeats an idempotent operation while its outcome is unknown.
pub(crate) async fn with_retries<T, F: Future<Output = Result<T, ApiError>>>(
    deadline: Instant,
    attempt: impl Fn() -> F,
) -> Result<T, ApiError> {
    let mut cause = "the operation timed out".to_owned();
    for number in 0..ATTEMPTS_MAX {
        match timeout_at(deadline, attempt()).await {
            Ok(Err(error)) if is_indeterminate(&error) => cause = error.public_message(),
            // An earlier attempt may have taken the last capacity.
            Ok(Err(ApiError::Op(OpError::NoCapacity(message)))) if number > 0 => cause = message,
            Ok(result) => return result,
            Err(_) => break,
        }
        sleep(RETRY_DELAY).await;
    }
    Err(unknown_outcome(&cause))
}

fn is_indeterminate(error: &ApiError) -> bool {
    matches!(error, ApiError::Op(OpError::Unavailable { .. } | OpError::TimedOut(_)))
}

fn unknown_outcome(cause: &str) -> ApiError {
    permanent_failure(format!("{cause}; if a sandbox was created, it runs only until its timeout"))
}

/// Deletes a new sandbox that the client will never receive, and returns the error for the client.
async fn discard(requester: &Requester, sandbox_id: SandboxId, error: ApiError) -> ApiError {
    match timeout(CLEANUP_TIMEOUT, requester.perform(ops::Delete { sandbox: sandbox_id.into() })).await {
        Ok(Ok(_) | Err(ApiError::Op(OpError::NotFound(_)))) => error,
        _ => unknown_outcome(&error.public_message()),
    }
}

#[derive(Deserialize)]
pub(crate) struct ForkRequest {
    count: Option<u32>,
    timeout: Option<u32>,
}

pub(crate) async fn fork(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    Body(request): Body<ForkRequest>,
) -> Result<(StatusCode, Json<Vec<Value>>), ApiError> {
    let deadline = readiness::deadline();
    let count = check_range("count", request.count.unwrap_or(1), 1..=FORKS_MAX)?;
    let seconds = timeout_seconds(request.timeout)?;
    let forks = match requester
        .perform(ops::ForkMany {
            sandbox: path.sandbox()?,
            count,
            names: Vec::new(),
            labels: Default::default(),
            request: None,
            memory: None,
        })
        .await
    {
        Err(error) if is_indeterminate(&error) => return Err(unknown_outcome(&error.public_message())),
        result => result?,
    };
    let forks =
        join_all(forks.into_iter().map(|fork| finish_fork(&requester, fork, seconds, deadline))).await;
    let results = forks.into_iter().map(|fork| match fork {
        Ok(view) => json!({ "sandbox": present::connection(&state, &requester, &view) }),
        Err(error) => json!({ "error": error_body(error) }),
    });
    Ok((StatusCode::CREATED, Json(results.collect())))
}

/// Replaces the timeout that a fork has inherited, and waits until the fork is usable.
async fn finish_fork(
    requester: &Requester,
    fork: Result<SandboxView, OpError>,
    seconds: u32,
    deadline: Instant,
) -> Result<SandboxView, ApiError> {
    let sandbox_id = fork?.sandbox_id;
    let set = ops::SetTimeout { sandbox: sandbox_id.into(), change: TimeoutChange::Set(seconds) };
    let ready = async {
        let view = with_retries(deadline, || requester.perform(set.clone())).await?;
        readiness::wait(requester, view, deadline).await
    };
    match ready.await {
        Ok(view) => Ok(view),
        Err(error) => Err(discard(requester, sandbox_id, error).await),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn egress_of(mut body: Value) -> Result<atoll_api::sandbox::Egress, ApiError> {
        body["templateID"] = "base".into();
        parse(&body).map(|(_, create)| create.egress)
    }

    #[test]
    fn either_spelling_blocks_the_internet_and_false_wins() {
        for body in [
            json!({ "allow_internet_access": false }),
            json!({ "allowInternetAccess": false }),
            json!({ "network": { "allowInternetAccess": false } }),
            json!({ "allow_internet_access": true, "allowInternetAccess": false }),
            json!({ "allow_internet_access": true, "network": { "allow_internet_access": false } }),
        ] {
            assert!(egress_of(body.clone()).unwrap().block_all, "{body}");
        }
        assert!(!egress_of(json!({ "allowInternetAccess": true, "newField": 1 })).unwrap().block_all);
    }

    #[test]
    fn memory_is_rounded_up_to_whole_gib() {
        let (_, create) = parse(&json!({ "templateID": "base", "cpuCount": 2, "memoryMB": 1025 })).unwrap();

        assert_eq!((create.cpu, create.memory_gib), (Some(2), Some(2)));
    }

    #[test]
    fn validation_error_names_the_e2b_field_and_its_unit() {
        for (body, start) in [
            (json!({ "cpuCount": 0 }), "cpuCount must be between 1 and 256"),
            (json!({ "memoryMB": 0 }), "memoryMB must be between 1 and 4194304"),
            (json!({ "memoryMB": 4_194_305 }), "memoryMB must be between 1 and 4194304"),
            (json!({ "envVars": { "A=B": "a" } }), "envVars: "),
            (json!({ "metadata": { "": "a" } }), "metadata: "),
        ] {
            let error = egress_of(body.clone()).unwrap_err().public_message();
            assert!(error.starts_with(start), "{body}: {error}");
        }
    }

    #[test]
    fn misplaced_restrictions_are_rejected() {
        for field in ["allowPublicTraffic", "denyOut", "networkBlockAll", "public"] {
            let error = egress_of(json!({ field: false })).unwrap_err().public_message();
            assert!(error.contains(field), "{error}");
        }
        assert!(egress_of(json!({ "network": { "allow_public_traffic": false } })).is_err());
    }

    #[test]
    fn host_mask_is_validated_and_stored_as_a_label() {
        let create = |mask| parse(&json!({ "templateID": "base", "network": { "maskRequestHost": mask } }));

        assert_eq!(create("a:${PORT}").unwrap().1.labels[REQUEST_HOST], "a:${PORT}");
        assert!(create("a").unwrap().1.pinned_labels.contains(REQUEST_HOST));
        assert!(create("").unwrap().1.labels.is_empty());
        assert!(create("https://a").unwrap_err().public_message().contains("maskRequestHost"));
    }

    /// Returns the response's status when the attempts fail with these errors and then succeed.
    async fn status_after(errors: &[OpError]) -> Value {
        let attempts = Cell::new(0);
        let attempt = || {
            let error = errors.get(attempts.replace(attempts.get() + 1));
            std::future::ready(error.map_or(Ok(()), |error| Err(error.clone().into())))
        };
        let result = with_retries(readiness::deadline(), attempt).await;
        result.map_or_else(|error| error_body(error)["code"].take(), |()| json!(201))
    }

    #[tokio::test(start_paused = true)]
    async fn clients_retry_only_creates_that_had_no_effect() {
        let no_leader = || OpError::unavailable("no leader", 1);
        let full = || OpError::NoCapacity("full".into());

        assert_eq!(status_after(&[no_leader(), OpError::TimedOut("slow".into())]).await, 201);
        assert_eq!(status_after(&[full()]).await, 503);
        assert_eq!(status_after(&vec![no_leader(); ATTEMPTS_MAX]).await, 500);
        assert_eq!(status_after(&[vec![no_leader()], vec![full(); ATTEMPTS_MAX]].concat()).await, 500);
    }
}
