//! Words a stored event, so that all clients show the same text.

use atoll_api::ids::NodeId;
use atoll_api::incidents::IncidentKind;
use atoll_api::termination::TerminationReason;
use atoll_api_rest::{TimelineEvent, Timestamp};
use atoll_consensus::state::region::{EventKind, SUPERSEDED_RETENTION_DAYS, TimelineEntry};

pub(super) fn describe(entry: &TimelineEntry, name: &dyn Fn(NodeId) -> String) -> TimelineEvent {
    let normal = |kind: &str, message: String| TimelineEvent {
        at: Timestamp(entry.at_ms),
        kind: kind.to_owned(),
        message,
        count: entry.count,
        warning: false,
        reason: reason(&entry.kind).map(|reason| reason.name().to_owned()),
        node: node(&entry.kind).map(name),
        service: None,
        lost_from: None,
        lost_until: None,
    };
    let warning = |kind: &str, message: String| TimelineEvent { warning: true, ..normal(kind, message) };
    match &entry.kind {
        EventKind::Created => normal("created", "Created".into()),
        EventKind::Started(node) => normal("started", format!("Started on {}", name(*node))),
        EventKind::Paused => normal("paused", "Paused".into()),
        EventKind::Resumed => normal("resumed", "Resumed".into()),
        EventKind::Stopped { reason, detail } => {
            let cause = detail.as_deref().unwrap_or(reason.map_or("its processes exited", cause));
            normal("stopped", format!("Stopped: {cause}"))
        }
        EventKind::Failed { detail, .. } => warning("failed", format!("Failed: {detail}")),
        EventKind::Restarted { reason, detail } => warning(
            "restarted",
            format!("Lost its processes: {}", detail.as_deref().unwrap_or(cause(*reason))),
        ),
        EventKind::Archived => normal("archived", "Archived".into()),
        EventKind::RolledBack { checkpoint } => {
            normal("rolled_back", format!("Rolled back to checkpoint {checkpoint}"))
        }
        EventKind::Moved { from, to, has_memory } => {
            let kept = if *has_memory { "with its processes" } else { "with its files only" };
            normal("moved", format!("Moved from {} to {} {kept}", name(*from), name(*to)))
        }
        EventKind::NodeLost(node) => warning("node_lost", format!("Node {} is down", name(*node))),
        EventKind::NodeReturned(node) => normal("node_returned", format!("Node {} is back", name(*node))),
        EventKind::FailedOver { from, to, lost_ms } => {
            let action = match to.filter(|to| to != from) {
                Some(to) => format!("Failed over from {} to {}", name(*from), name(to)),
                None => format!("Replaced its disk on {} with a restore point", name(*from)),
            };
            TimelineEvent {
                lost_from: lost_ms.map(|(from_ms, _)| Timestamp(from_ms)),
                lost_until: lost_ms.map(|(_, until_ms)| Timestamp(until_ms)),
                ..warning("failed_over", format!("{action}; {}", loss(*lost_ms)))
            }
        }
        EventKind::ChangesKept { from, checkpoint } => normal(
            "changes_kept",
            format!(
                "Kept the newer files from {} as checkpoint {checkpoint}, for {SUPERSEDED_RETENTION_DAYS} days",
                name(*from)
            ),
        ),
        EventKind::SaveFailed { detail } => warning("save_failed", format!("Cannot save the disk: {detail}")),
        EventKind::Incident(incident) => {
            let (kind, message) = describe_incident(incident);
            TimelineEvent { service: incident.service().map(str::to_owned), ..warning(kind, message) }
        }
        EventKind::Deleted(reason) => normal("deleted", format!("Deleted: {}", cause(*reason))),
    }
}

fn describe_incident(incident: &IncidentKind) -> (&'static str, String) {
    let exit = |code: Option<i32>| {
        code.map_or("could not start".to_owned(), |code| format!("exited with code {code}"))
    };
    match incident {
        IncidentKind::OomKill => {
            ("oom_kill", "A process was OOM-killed; use less memory or resize the sandbox".into())
        }
        IncidentKind::ServiceRestart { service, exit_code } => {
            ("service_restarted", format!("Service {service} {} and restarts", exit(*exit_code)))
        }
        IncidentKind::ServiceFailure { service, exit_code } => {
            ("service_failed", format!("Service {service} {} and does not restart", exit(*exit_code)))
        }
    }
}

fn reason(kind: &EventKind) -> Option<TerminationReason> {
    match kind {
        EventKind::Stopped { reason, .. } | EventKind::Failed { reason, .. } => *reason,
        EventKind::Restarted { reason, .. } | EventKind::Deleted(reason) => Some(*reason),
        _ => None,
    }
}

fn node(kind: &EventKind) -> Option<NodeId> {
    match kind {
        EventKind::Started(node)
        | EventKind::NodeLost(node)
        | EventKind::NodeReturned(node)
        | EventKind::ChangesKept { from: node, .. }
        | EventKind::Moved { to: node, .. } => Some(*node),
        EventKind::FailedOver { to, .. } => *to,
        _ => None,
    }
}

fn loss(lost_ms: Option<(u64, u64)>) -> String {
    let Some((from_ms, until_ms)) = lost_ms else { return "no changes were lost".into() };
    let seconds = until_ms.saturating_sub(from_ms).div_ceil(1_000);
    format!("lost any changes in the {seconds} s after {}", Timestamp(from_ms))
}

fn cause(reason: TerminationReason) -> &'static str {
    match reason {
        TerminationReason::Stopped => "a client stopped it",
        TerminationReason::Deleted => "a client deleted it",
        TerminationReason::Idle => "it was idle",
        TerminationReason::Ttl => "its time to live expired",
        TerminationReason::Oom => "it ran out of memory",
        TerminationReason::Failed => "it had failed",
        TerminationReason::NodeLost => "its node was lost",
        TerminationReason::NodeRestarted => "its node restarted",
        TerminationReason::Drained => "its node was drained",
        TerminationReason::QueueTimeout => "no node had capacity in time",
        TerminationReason::LinkEnded => "the sandbox that it was linked to stopped",
        TerminationReason::OrganizationSuspended => "its organization was suspended",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failover_names_its_nodes_and_the_lost_interval() {
        let kind =
            EventKind::FailedOver { from: NodeId(1), to: Some(NodeId(2)), lost_ms: Some((1_000, 8_500)) };

        let event =
            describe(&TimelineEntry { at_ms: 9_000, count: 1, kind }, &|id: NodeId| format!("n{}", id.0));

        assert_eq!(
            event.message,
            "Failed over from n1 to n2; lost any changes in the 8 s after 1970-01-01T00:00:01.000Z"
        );
        assert_eq!((event.node.as_deref(), event.lost_until), (Some("n2"), Some(Timestamp(8_500))));
    }
}
