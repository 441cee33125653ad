//! Routes changes of settings. During an upgrade, an atomic update becomes a read and the writes that older nodes
//! support.

use atoll_api::access::Caller;
use atoll_api::ids::RequestId;
use atoll_consensus::Feature;
use atoll_ops::regional::{Get, RegionOp, SetIntervals, SetLabels, SettingsOp, UpdateLabels};
use atoll_ops::{IntervalChange, OpError, OpResponse, SandboxReference, TypedOp};

use super::partial_update::changed_intervals;
use crate::plane::ControlPlane;

impl ControlPlane {
    pub(crate) async fn route_settings(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: SettingsOp,
    ) -> Result<OpResponse, OpError> {
        let perform =
            |sandbox: SandboxReference, op: RegionOp| self.perform_for(sandbox, caller, request_id, op);
        match op {
            SettingsOp::SetIntervals(SetIntervals { sandbox, change: change @ IntervalChange::Idle(_) })
                if !self.cluster.supports(Feature::IdlePolicies) =>
            {
                let view = Get::read(perform(sandbox.clone(), Get { sandbox }.into()).await?)?;
                let (id, intervals) = (view.sandbox_id, changed_intervals(&view.record, change)?);
                let set = |change| perform(id.into(), SetIntervals { sandbox: id.into(), change }.into());
                set(IntervalChange::Delete(intervals.auto_delete_minutes)).await?;
                set(IntervalChange::Pause(intervals.auto_pause_minutes)).await?;
                set(IntervalChange::Stop(intervals.auto_stop_minutes)).await
            }
            SettingsOp::UpdateLabels(UpdateLabels { sandbox, update })
                if !self.cluster.supports(Feature::LabelUpdates) =>
            {
                let view = Get::read(perform(sandbox.clone(), Get { sandbox }.into()).await?)?;
                let (id, labels) = (view.sandbox_id, update.apply_to(&view.record.labels));
                perform(id.into(), SetLabels { sandbox: id.into(), labels }.into()).await
            }
            op => perform(op.sandbox().clone(), op.into()).await,
        }
    }
}
