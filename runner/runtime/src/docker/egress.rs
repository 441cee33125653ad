//! Egress control for Docker sandboxes. Access is all or nothing, depending on whether the container is
//! attached to the node's network. Allowlists need per-sandbox firewall rules, which only the embedded
//! runtime has.

use atoll_api::runner::{RunnerEgress, RunnerSpec};
use bollard::models::{NetworkConnectRequest, NetworkDisconnectRequest};
use bollard::query_parameters as query;

use super::engine::{Engine, RequestError};
use crate::runtime::RuntimeError;

/// Docker's name for having no network.
const NO_NETWORK: &str = "none";

/// Fails closed on allowlists and egress policies, which this runtime cannot enforce.
pub(super) fn reject_allowlists(egress: &RunnerEgress) -> Result<(), RuntimeError> {
    if egress.has_policy() && !egress.block_all {
        return Err(RuntimeError::Spec(
            "the docker runtime cannot enforce egress policies: use nodes with the embedded runtime".into(),
        ));
    }
    if egress.block_all || (egress.cidrs.is_empty() && egress.domains.is_empty()) {
        return Ok(());
    }
    Err(RuntimeError::Spec(
        "the docker runtime cannot enforce allow lists: use networkBlockAll, or nodes with the embedded runtime"
            .into(),
    ))
}

/// Rejects linked sandboxes. This is a safeguard, since the node rejects them earlier.
pub(super) fn reject_links(spec: &RunnerSpec) -> Result<(), RuntimeError> {
    match spec.link {
        None => Ok(()),
        Some(_) => Err(RuntimeError::Spec(
            "the docker runtime cannot link sandboxes: use nodes with the embedded runtime".into(),
        )),
    }
}

pub(super) async fn set(
    engine: &Engine,
    network: &str,
    container: &str,
    egress: &RunnerEgress,
) -> Result<(), RuntimeError> {
    reject_allowlists(egress)?;
    let inspected = engine
        .request(|docker| async move {
            docker.inspect_container(container, None::<query::InspectContainerOptions>).await
        })
        .await
        .map_err(|error| error.into_sandbox_error("inspect"))?;
    let joined = inspected.network_settings.and_then(|settings| settings.networks).unwrap_or_default();
    let (is_attached, in_none) = (joined.contains_key(network), joined.contains_key(NO_NETWORK));
    match (egress.block_all, is_attached) {
        (true, true) => leave(engine, network, container).await,
        (false, false) => {
            // A container attached to `none` cannot join another network.
            if in_none {
                leave(engine, NO_NETWORK, container).await?;
            }
            join(engine, network, container).await
        }
        (true, false) | (false, true) => Ok(()),
    }
}

async fn leave(engine: &Engine, network: &str, container: &str) -> Result<(), RuntimeError> {
    let request = &NetworkDisconnectRequest { container: container.to_owned(), force: Some(false) };
    engine
        .request(|docker| async move { docker.disconnect_network(network, request.clone()).await })
        .await
        .map_err(|error| error.into_sandbox_error("disconnect"))
}

async fn join(engine: &Engine, network: &str, container: &str) -> Result<(), RuntimeError> {
    let request = &NetworkConnectRequest { container: container.to_owned(), endpoint_config: None };
    match engine.request(|docker| async move { docker.connect_network(network, request.clone()).await }).await
    {
        Ok(()) => Ok(()),
        // A concurrent call has connected it.
        Err(RequestError::Refused(message)) if message.contains("already exists") => Ok(()),
        Err(error) => Err(error.into_sandbox_error("connect")),
    }
}
