//! Adopts the sandboxes that a previous runner process has left.

use std::fs;
use std::io;

use crate::embedded::context::HostContext;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::embedded::sandbox::record::{Record, parse_dir_name};
use crate::embedded::saved_memory;
use crate::runtime::Incarnation;

/// Loads the sandbox records from disk. Unreadable records are logged and their sandboxes are left
/// untouched.
pub(super) fn find_sandboxes(context: &HostContext) -> io::Result<Vec<(Incarnation, Sandbox)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(context.sandboxes_dir())? {
        let dir = entry?.path();
        let Some(incarnation) = dir.file_name().and_then(|name| parse_dir_name(name.to_str()?)) else {
            continue;
        };
        let record = match Record::load(&dir) {
            Ok(record) => record,
            // An interrupted create, which the node will request again.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                context.disks.destroy(&dir)?;
                continue;
            }
            Err(error) => {
                tracing::error!(dir = %dir.display(), %error, "cannot read a sandbox's record");
                continue;
            }
        };
        saved_memory::remove_stale_copies(&dir)?;
        let live = match record.run {
            Some(run) => Live::adopt(run, context.cgroups.slot(run.slot))?,
            None => None,
        };
        if let Some(live) = &live {
            context.pool.adopt(live.run.slot);
        }
        let (exited_unobserved, is_suspended) = (record.run.is_some() && live.is_none(), record.is_suspended);
        let was_guest_paused = record.run.is_some_and(|run| run.is_guest_paused);
        let sandbox = Sandbox::existing(dir, record, live);
        if exited_unobserved {
            sandbox.update_record(|record| record.run = None)?;
        }
        match sandbox.live().filter(|_| is_suspended) {
            // The memory was fully saved, so finish the suspend.
            Some(live) if live.is_guest_paused() => live.kill()?,
            // A restore was in progress.
            Some(_) => saved_memory::discard(&sandbox)?,
            // A restore was in progress, and the sandbox may have resumed and modified its disk.
            None if exited_unobserved && !was_guest_paused => saved_memory::discard(&sandbox)?,
            None => {}
        }
        found.push((incarnation, sandbox));
    }
    Ok(found)
}
