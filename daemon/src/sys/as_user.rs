//! Runs single operations with the sandbox user's credentials, where both the kernel and a socket's peer must
//! see that user.
//!
//! The file workers cannot be used for this: they keep root's effective id (see `sys::workers`), so a peer
//! would identify them as root.

use std::io;

use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use tokio::sync::oneshot;

use super::accounts::Account;

const STACK_BYTES: usize = 64 * 1024;

/// Runs `work` on a temporary thread with the user's effective IDs. `work` must not block.
pub async fn as_user<T: Send + 'static>(
    account: &Account,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let account = account.clone();
    let (done, result) = oneshot::channel();
    std::thread::Builder::new().name("as-user".into()).stack_size(STACK_BYTES).spawn(move || {
        // The caller may have been cancelled.
        let _ = done.send(set_effective_ids(&account).and_then(|()| work()));
    })?;
    result.await.unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()))
}

/// Sets the effective IDs of the calling thread only, with raw system calls because glibc's wrappers affect
/// the whole process. The real and saved IDs remain root, so the user cannot signal or trace the thread.
pub fn set_effective_ids(account: &Account) -> io::Result<()> {
    if account.uid == 0 {
        return Ok(());
    }
    let groups: Vec<_> = account.groups.iter().copied().map(Gid::from_raw).collect();
    let (gid, uid) = (Gid::from_raw(account.gid), Uid::from_raw(account.uid));
    set_thread_groups(&groups)?;
    set_thread_res_gid(Gid::ROOT, gid, Gid::ROOT)?;
    set_thread_res_uid(Uid::ROOT, uid, Uid::ROOT)?;
    let changed = rustix::process::getegid() == gid && rustix::process::geteuid() == uid;
    if changed { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
}
