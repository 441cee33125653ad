//! The expected process of each gVisor sandbox, which keeps files open on the disk and on the volume.

use serde_json::{Value, json};

use super::sandboxes::MOUNT_PATH;
use super::{Model, Sandbox};

#[derive(Debug, Clone, PartialEq)]
pub enum Process {
    /// The process with this description runs, or is in the sandbox's saved memory.
    Alive(String),
    Ended,
    /// The node was killed. If the process has ended, the sandbox must report another termination than this one.
    AtRisk {
        last_termination: Value,
    },
    /// Whether a snapshot's processes resume depends on the request that uses it.
    Unknown,
}

/// Prints the process's ID and arguments, and the inode numbers of its files, both by descriptor and by name.
const DESCRIBE: &str = "pid=$(pgrep -x sleep) || exit 0; pgrep -ax sleep; \
                        stat -Lc %i /proc/$pid/fd/[34] $(readlink /proc/$pid/fd/[34])";

impl Model {
    /// Checks the process of a running sandbox, and starts a new one if it has ended as expected.
    pub fn verify_process(&mut self, index: usize) {
        if !self.setup.is_gvisor() {
            return;
        }
        let Sandbox { id, process, has_volume, .. } = &mut self.sandboxes[index];
        let mut found = self.cluster.exec(id, DESCRIBE);
        match process {
            Process::Alive(expected) => assert_eq!(found, *expected, "{}", self.cluster.sandbox(id)),
            Process::Ended => assert_eq!(found, "", "{id} has resumed a process"),
            Process::AtRisk { last_termination } if found.is_empty() => {
                let termination = self.cluster.sandbox(id)["lastTermination"].take();
                assert!(
                    termination.is_object() && termination != *last_termination,
                    "{id} has restarted silently"
                );
            }
            Process::AtRisk { .. } | Process::Unknown => {}
        }
        if found.is_empty() {
            let (seconds, dir) = (1_000_000 + self.step, if *has_volume { MOUNT_PATH } else { "data" });
            let start = format!("setsid sleep {seconds} 3>>open 4>>{dir}/0 >/dev/null 2>&1 &");
            found = self
                .cluster
                .exec(id, &format!("{start} until pgrep -x sleep >/dev/null; do :; done; {DESCRIBE}"));
        }
        *process = Process::Alive(found);
    }

    pub fn has_replicated_memory(&self, index: usize) -> bool {
        let Sandbox { state, has_volume, .. } = &self.sandboxes[index];
        self.setup.is_gvisor() && *state == "paused" && !has_volume
    }

    /// Records that the sandbox's node is about to be killed.
    pub fn endanger_process(&mut self, index: usize) {
        let keeps_memory = self.has_replicated_memory(index);
        let Sandbox { id, process, .. } = &mut self.sandboxes[index];
        if matches!(process, Process::Alive(_)) && !keeps_memory {
            *process =
                Process::AtRisk { last_termination: self.cluster.sandbox(id)["lastTermination"].take() };
        }
    }

    /// A client that requires the memory of a sandbox whose node was killed must not get an ordinary response.
    pub fn verify_lost_memory_is_reported(&self, index: usize) {
        let path = format!("/e2b/sandboxes/{}/connect", self.sandboxes[index].id);
        self.cluster.wait_for(&self.sandboxes[index].id, "error");
        self.cluster
            .try_post(&path, &json!({ "memory": true, "timeout": super::sandboxes::E2B_TIMEOUT_S }))
            .expect(409);
    }
}
