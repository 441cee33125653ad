//! Operations on services. Declarations are stored in the sandbox's record, and the owner delivers them to
//! the daemon. States and logs are read from the daemon.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::services::{
    Service, ServiceSource, ServiceSpec, ServiceState, WAIT_SECONDS_MAX, validate_name,
};
use atoll_common::clock::now_ms;
use atoll_consensus::state::region::RegionCommand;
use atoll_daemon_client::{Limits, Request, Response};
use atoll_mesh::dial::IdleTimer;
use atoll_ops::regional::{self as ops, ServiceOp};
use atoll_ops::{OpError, OpResponse, SandboxView, TypedOp};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::daemons::Daemons;
use crate::records::Records;

const DAEMON_TIMEOUT: Duration = Duration::from_secs(WAIT_SECONDS_MAX as u64 + 8);
const LIMITS: Limits = Limits { timeout: DAEMON_TIMEOUT, body_bytes_max: 4 * 1024 * 1024 };

/// Declares services and reads their state.
pub(crate) struct ServiceHandler {
    records: Arc<Records>,
    daemons: Daemons,
}

impl ServiceHandler {
    pub(crate) fn new(records: Arc<Records>, daemons: Daemons) -> ServiceHandler {
        ServiceHandler { records, daemons }
    }

    pub(crate) async fn perform(&self, caller: &Caller, op: ServiceOp) -> Result<OpResponse, OpError> {
        let (sandbox, name) = op.target();
        name.map(validate_name).transpose().map_err(OpError::BadRequest)?;
        let mut services =
            SandboxServices { handler: self, caller, view: self.records.find_latest(caller, sandbox).await? };
        Ok(match op {
            ServiceOp::ListServices(_) => ops::ListServices::reply(services.list().await?),
            ServiceOp::GetService(get) => ops::GetService::reply(services.get(&get.name, get.wait_s).await?),
            ServiceOp::SetService(set) => ops::SetService::reply(services.set(&set.name, set.spec).await?),
            ServiceOp::DeleteService(delete) => {
                ops::DeleteService::reply(services.delete(&delete.name).await?)
            }
            ServiceOp::RestartService(ops::RestartService { name, .. }) => {
                let service = services.request("POST", &format!("/{name}/restart"), "").await?;
                ops::RestartService::reply(service.ok_or_else(not_running)?)
            }
            ServiceOp::GetServiceLogs(ops::GetServiceLogs { name, offset, timestamps, .. }) => {
                let query = format!("offset={offset}&timestamps={timestamps}");
                let logs = services.request("GET", &format!("/{name}/logs"), &query).await?;
                ops::GetServiceLogs::reply(logs.ok_or_else(not_running)?)
            }
        })
    }
}

/// The services of a sandbox that the caller may access.
struct SandboxServices<'a> {
    handler: &'a ServiceHandler,
    caller: &'a Caller,
    view: SandboxView,
}

impl SandboxServices<'_> {
    async fn list(&self) -> Result<Vec<Service>, OpError> {
        let specs = &self.view.record.spec.services.specs;
        let services = self.request("GET", "", "").await?;
        Ok(services.unwrap_or_else(|| specs.iter().map(|(name, spec)| stopped(name, spec)).collect()))
    }

    async fn get(&self, name: &str, wait_s: u32) -> Result<Service, OpError> {
        let service = self.request("GET", &format!("/{name}"), &format!("wait={wait_s}")).await?;
        let declared = || Some(stopped(name, self.view.record.spec.services.specs.get(name)?));
        service
            .or_else(declared)
            .ok_or_else(|| OpError::NotFound(format!("the sandbox has no service {name}")))
    }

    async fn set(&mut self, name: &str, spec: ServiceSpec) -> Result<Service, OpError> {
        spec.validate().map_err(OpError::BadRequest)?;
        self.store(name, Some(spec.clone())).await?;
        // The declaration is committed, so the operation has succeeded even if the daemon is unreachable.
        Ok(self.get(name, 0).await.unwrap_or_else(|error| Service {
            state: ServiceState::Starting,
            error: Some(error.to_string()),
            ..stopped(name, &spec)
        }))
    }

    async fn delete(&mut self, name: &str) -> Result<(), OpError> {
        let is_declared = self.view.record.spec.services.specs.contains_key(name);
        if !is_declared && self.get(name, 0).await?.source == ServiceSource::File {
            return Err(OpError::Conflict(format!(
                "{name} is declared in /etc/atoll/services/{name}.json; remove that file, then restart the service"
            )));
        }
        self.store(name, None).await
    }

    async fn store(&mut self, name: &str, spec: Option<ServiceSpec>) -> Result<(), OpError> {
        let (sandbox_id, name) = (self.view.sandbox_id, name.to_owned());
        self.handler
            .records
            .propose(RegionCommand::SetService { sandbox_id, name, spec, now_ms: now_ms() })
            .await?;
        self.view = self.handler.records.find(self.caller, &sandbox_id.into())?;
        Ok(())
    }

    /// Calls the daemon, which responds once it has applied the record's declarations. Returns `None` if the
    /// sandbox is not running.
    async fn request<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        query: &str,
    ) -> Result<Option<T>, OpError> {
        let facts = self.view.record.facts_of(self.view.sandbox_id);
        let Some(stream) = self.handler.daemons.dial_daemon(self.caller, &facts, IdleTimer::Ignore).await?
        else {
            return Ok(None);
        };
        let path = format!("/services{path}?revision={}&{query}", self.view.record.spec.services.revision);
        match Request::new(method, &path, LIMITS).send(Box::new(stream)).await.map_err(unavailable)? {
            Response { status: 200, body } => serde_json::from_str(&body).map(Some).map_err(unavailable),
            Response { status, body } => Err(daemon_error(status, &body)),
        }
    }
}

fn daemon_error(status: u16, body: &str) -> OpError {
    let body: Value = serde_json::from_str(body).unwrap_or_default();
    let message = body["message"].as_str().unwrap_or("invalid response");
    match status {
        404 if body["code"] == "SERVICE_NOT_FOUND" => OpError::NotFound(message.to_owned()),
        404 => OpError::Conflict(
            "the sandbox was started by a release that does not support services; stop and start it".into(),
        ),
        _ => unavailable(message),
    }
}

fn stopped(name: &str, spec: &ServiceSpec) -> Service {
    Service::new(name, ServiceSource::Api, Some(spec.clone()), ServiceState::Stopped)
}

fn not_running() -> OpError {
    OpError::Conflict("the sandbox is not running; start it first".into())
}

fn unavailable(error: impl Display) -> OpError {
    OpError::unavailable(format!("cannot read the sandbox's services: {error}"), 1)
}
