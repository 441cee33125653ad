//! The command line of `runsc`.

use std::collections::BTreeSet;

use super::{ALLOW_SUID, CONTAINER_ID, PASS_FD, RUNSC, TCP_MIGRATION};
use crate::embedded::sandbox::record::{NetworkMode, StartMode};
use crate::embedded::spawn::init::gvisor::{BUNDLE_DIR, STATE_DIR};
use crate::embedded::spawn::init::{CONFIG_FD, HELLO_FD};

const SIDECAR_POLICY: &str = "sidecar-usage-policy";
const DISABLE_FAST_PATH: &str = "systrap-disable-fast-path";

/// Uses the host kernel's stack in the sandbox's network namespace, so addresses, rules, limits and port
/// access work as for any other sandbox.
const HOST_NETWORK_FLAGS: [(&str, &str); 1] = [("network", "host")];
/// Uses gVisor's netstack on the namespace's devices.
const NETSTACK_FLAGS: [(&str, &str); 2] = [
    ("network", "sandbox"),
    // A restore closes all connections except those on loopback. Their peers are gone, or belong to the parent
    // of a fork.
    (TCP_MIGRATION, "false"),
];

/// Whether the host threads of gVisor may poll for each other before they sleep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Polling {
    Adaptive,
    /// For threads that share one host CPU, where a polling thread only delays the one that it waits for.
    Disabled,
}

/// Builds the command line, including `argv[0]`. Flags that are not in `known` are omitted.
pub(super) fn build(
    known: &BTreeSet<String>,
    network: NetworkMode,
    docker: bool,
    has_sidecars: bool,
    polling: Polling,
    mode: StartMode,
) -> Vec<String> {
    let mut arguments = vec![RUNSC.to_owned()];
    let mut set = |flag: &str, value: &str| {
        if known.contains(flag) {
            arguments.push(format!("--{flag}={value}"));
        }
    };
    set("root", &format!("/{STATE_DIR}"));
    let network = match network {
        NetworkMode::Host => &HOST_NETWORK_FLAGS[..],
        NetworkMode::Netstack => &NETSTACK_FLAGS[..],
    };
    network.iter().for_each(|(flag, value)| set(flag, value));
    if docker {
        // Raw sockets are safe, because the host firewall treats all sandbox packets as untrusted.
        set("net-raw", "true");
        set("allow-packet-socket-write", "true");
    }
    // The runtime has already created the cgroups.
    set("ignore-cgroups", "true");
    // Write through to the sandbox's disk, so that checkpoints see all changes.
    set("overlay2", "none");
    // With `exclusive`, a write through a shared mapping keeps the modification time, so Git misses the change.
    set("file-access", "shared");
    set("file-access-mounts", "shared");
    // Required for sudo.
    set(ALLOW_SUID, "true");
    set("host-settings", "ignore");
    // As on Linux, processes in the sandbox cannot kill PID 1, the daemon.
    set("signal-unkillable-policy", "linux");
    // Resources and environment may change between save and restore. The `memory` module checks what must
    // match.
    set("restore-spec-validation", "ignore");
    if polling == Polling::Disabled {
        set(DISABLE_FAST_PATH, "true");
    }
    if !has_sidecars {
        set(SIDECAR_POLICY, "LEGACY_DEPRECATED_SLOW_EMBEDDED_FALLBACK");
    }
    let bundle = format!("--bundle=/{BUNDLE_DIR}");
    match mode {
        StartMode::Fresh => {
            arguments.extend(["run".to_owned(), bundle]);
            arguments.extend([CONFIG_FD, HELLO_FD].map(|fd| format!("--{PASS_FD}={fd}:{fd}")));
        }
        StartMode::Restore => {
            arguments.extend([
                "restore".to_owned(),
                bundle,
                format!("--image-path=/proc/self/fd/{CONFIG_FD}"),
            ]);
        }
    }
    arguments.push(CONTAINER_ID.to_owned());
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_flags_are_omitted() {
        let known = ["root", "network", "overlay2", SIDECAR_POLICY].map(str::to_owned).into();

        let fresh = build(&known, NetworkMode::Host, false, false, Polling::Adaptive, StartMode::Fresh);
        assert_eq!(fresh[..4], ["runsc", "--root=/run", "--network=host", "--overlay2=none"]);
        assert!(fresh[4].starts_with("--sidecar-usage-policy="), "{fresh:?}");
        assert_eq!(fresh[5..], ["run", "--bundle=/bundle", "--pass-fd=3:3", "--pass-fd=4:4", "sandbox"]);

        assert_eq!(
            build(&known, NetworkMode::Host, false, true, Polling::Adaptive, StartMode::Fresh).len(),
            fresh.len() - 1
        );
        let restore = build(&known, NetworkMode::Host, false, true, Polling::Adaptive, StartMode::Restore);
        assert_eq!(restore[4..], ["restore", "--bundle=/bundle", "--image-path=/proc/self/fd/3", "sandbox"]);
    }

    #[test]
    fn polling_can_be_disabled_for_starts_and_restores() {
        let known = [DISABLE_FAST_PATH.to_owned()].into();

        for (mode, command) in [(StartMode::Fresh, "run"), (StartMode::Restore, "restore")] {
            let arguments = |polling| build(&known, NetworkMode::Netstack, false, true, polling, mode);
            assert_eq!(arguments(Polling::Disabled)[1..3], ["--systrap-disable-fast-path=true", command]);
            assert_eq!(arguments(Polling::Adaptive)[1], command);
        }
    }

    #[test]
    fn only_docker_gets_raw_sockets() {
        let known = ["net-raw", "allow-packet-socket-write"].map(str::to_owned).into();
        let arguments =
            |docker| build(&known, NetworkMode::Netstack, docker, true, Polling::Adaptive, StartMode::Fresh);

        assert_eq!(arguments(true)[1..3], ["--net-raw=true", "--allow-packet-socket-write=true"]);
        assert_eq!(arguments(false)[1], "run");
    }
}
