//! Chooses the isolation level of a new cluster. Its sandboxes share the host's kernel only on request.

use anyhow::{Result, bail, ensure};
use atoll_api::isolation::Isolation;
use atoll_common::config::{RuntimeConfig, RuntimeKind};

/// Returns the level for `atoll cluster init`, or fails if the first node does not offer it.
pub fn for_new_cluster(runtime: &RuntimeConfig, requested: Option<Isolation>) -> Result<Isolation> {
    let level = requested.unwrap_or(runtime.min_isolation().max(Isolation::Gvisor));
    match level {
        Isolation::SharedKernel => {}
        Isolation::Gvisor => require_gvisor(runtime, "--isolation shared-kernel")?,
        Isolation::Vm => ensure!(
            runtime.vm().is_some(),
            "this node does not offer virtual machines; install atoll-vm and use the embedded runtime, or omit --isolation"
        ),
    }
    Ok(level)
}

/// Fails with both remedies unless the node has gVisor. `opt_out` is the option that selects the shared kernel.
pub(super) fn require_gvisor(runtime: &RuntimeConfig, opt_out: &str) -> Result<()> {
    let remedy = match (runtime.gvisor(), runtime.kind) {
        (Some(gvisor), _) if gvisor.runsc.is_file() => return Ok(()),
        (_, RuntimeKind::Docker | RuntimeKind::Vm) => {
            format!("Use the embedded runtime instead of {}", runtime.kind)
        }
        _ if runtime.runsc.is_some() => "Correct the setting runtime.runsc, which names no file".to_owned(),
        _ => "Install it with `sudo atoll node install-gvisor`".to_owned(),
    };
    bail!(
        "this node does not offer gVisor, which isolates sandboxes from the host's kernel. {remedy}, or pass {opt_out} \
         to run only trusted code"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runtime(kind: RuntimeKind, runsc: &str) -> RuntimeConfig {
        RuntimeConfig { kind, runsc: Some(runsc.into()), ..RuntimeConfig::default() }
    }

    #[test]
    fn a_new_cluster_shares_the_kernel_only_on_request() {
        use Isolation::{Gvisor, SharedKernel, Vm};
        let (installed, missing) = ("/bin/sh", "/nonexistent/runsc");
        for (kind, runsc, requested, expected) in [
            (RuntimeKind::Embedded, installed, None, Some(Gvisor)),
            (RuntimeKind::Gvisor, installed, None, Some(Gvisor)),
            (RuntimeKind::Vm, missing, None, Some(Vm)),
            (RuntimeKind::Embedded, missing, None, None),
            (RuntimeKind::Gvisor, missing, None, None),
            (RuntimeKind::Docker, installed, None, None),
            (RuntimeKind::Embedded, missing, Some(SharedKernel), Some(SharedKernel)),
            (RuntimeKind::Docker, missing, Some(SharedKernel), Some(SharedKernel)),
            (RuntimeKind::Docker, installed, Some(Vm), None),
        ] {
            let level = for_new_cluster(&runtime(kind, runsc), requested).ok();

            assert_eq!(level, expected, "{kind} {runsc} {requested:?}");
        }
    }
}
