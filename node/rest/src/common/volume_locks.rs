//! Warns about a new sandbox that shares a volume on which file locks do not hold.

use atoll_ops::OpResponse;

use super::auth::Requester;

pub(super) fn check(requester: &Requester, response: &OpResponse) {
    let volumes = match response {
        OpResponse::Sandbox(view) => Some(&view.volumes_without_locks),
        OpResponse::Forks(forks) => forks.iter().flatten().next().map(|view| &view.volumes_without_locks),
        _ => None,
    };
    let Some(volumes) = volumes.filter(|volumes| !volumes.is_empty()) else { return };
    // The names come last, because a long warning is truncated.
    requester.warn(format!(
        "file locks do not hold if a sandbox is a virtual machine, nor does flock between isolation levels, so \
         concurrent writers can corrupt files; run all of them on gVisor, or give each its own subpath. This sandbox \
         shares these volumes with others: {}",
        volumes.join(", ")
    ));
}
