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
        "file locks do not hold between sandboxes if one of them runs on gVisor, so a database such as SQLite is \
         corrupted if several use it at once; use it from one sandbox, or give each its own subpath. This sandbox \
         shares these volumes with others: {}",
        volumes.join(", ")
    ));
}
