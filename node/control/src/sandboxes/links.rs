//! Region selection and validation for linked sandboxes.

use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, RequestId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_ops::regional::Get;
use atoll_ops::*;

use crate::organizations::default_region;
use crate::plane::{ControlPlane, not_found};
use crate::region::RegionHandler;
use crate::requirements::{confirm_rejection, require_region};

impl ControlPlane {
    /// Chooses the region for a new sandbox. In order of precedence: the region of its volumes, that of its
    /// linked sandbox, `target`, and the default region.
    pub(crate) async fn region_of(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        create: &CreateSandbox,
    ) -> Result<RegionName, OpError> {
        if let Some(region) = &create.target {
            confirm_rejection(&self.cluster, || require_region(&self.cluster, region)).await?;
        }
        if let Some(node_id) = create.node_id {
            self.cluster_handler.require_admin(caller)?;
            let region = self.cluster.read(|state| state.nodes.get(&node_id).map(|node| node.region.clone()));
            let region = region.filter(|region| create.target.as_ref().is_none_or(|target| target == region));
            return region.ok_or_else(|| {
                OpError::BadRequest(format!(
                    "there is no node {node_id} in the target; see `atoll node list`"
                ))
            });
        }
        if let Some(region) = self.region_of_volumes(caller, request_id, create).await? {
            return Ok(region);
        }
        let Some(sandbox) = &create.linked_to else {
            return Ok(create
                .target
                .clone()
                .unwrap_or_else(|| default_region(&self.cluster, &self.home, caller)));
        };
        let region = match sandbox {
            SandboxReference::Id(id) => self.region_by_ordinal(id.region()).ok_or_else(|| not_found(id))?,
            SandboxReference::Name(_) => {
                let get = Get { sandbox: sandbox.clone() };
                Get::read(self.perform_by_name(caller, request_id, get.into()).await?)?.region
            }
        };
        match &create.target {
            Some(target) if *target != region => Err(OpError::BadRequest(format!(
                "sandbox {sandbox} is in region {region}, so the target of a linked sandbox cannot be {target}"
            ))),
            _ => Ok(region),
        }
    }
}

impl RegionHandler {
    /// Finds the sandbox to link to, and checks that it accepts links.
    pub(crate) async fn find_linkable(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let view = self.find_latest(caller, sandbox).await?;
        let record = &view.record;
        let reason = if let Some(link) = &record.spec.link {
            format!("it is itself linked to {}: link to that one", link.to_name)
        } else if (record.desired, &record.phase) != (Desired::Running, &Phase::Running) {
            "it is not running: start it first".to_owned()
        } else if !self.peers.features(record.placement.node_id).links {
            "the Docker runtime does not support links; use nodes with the embedded runtime".to_owned()
        } else {
            return Ok(view);
        };
        Err(OpError::BadRequest(format!("nothing can be linked to sandbox {sandbox}: {reason}")))
    }
}
