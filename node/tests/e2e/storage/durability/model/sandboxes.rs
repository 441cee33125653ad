//! Creates, starts, reads and writes the model's sandboxes.

use rand::Rng;
use rand::seq::IndexedRandom;
use reqwest::Method;
use serde_json::{Value, json};

use super::history::HISTORY_LENGTH;
use super::{Contents, Files, Model, Process, Sandbox, Save, Setup, Snapshot, VOLUME};
use crate::storage::durability::cluster::TIMEOUT;
use crate::storage::durability::pulled;

const MAX_SANDBOXES: usize = 6;
const BATCH_SIZE: usize = 2;
pub const E2B_TIMEOUT_S: u32 = 24 * 3600;
pub const MOUNT_PATH: &str = "/volume";

impl Model {
    pub fn write(&mut self, index: usize) {
        self.start_and_verify(index);
        let sandbox = &mut self.sandboxes[index];
        // The padding makes a checkpoint take longer than a kill.
        let mut command =
            format!("head -c 500000 /dev/urandom > padding && {}", sandbox.files.write("data", self.step));
        if sandbox.has_volume {
            command = format!("{command} && {}", self.volume.write(MOUNT_PATH, self.step));
        }
        self.cluster.exec(&sandbox.id, &command);
    }

    pub fn start_and_verify(&mut self, index: usize) {
        let id = &self.sandboxes[index].id;
        // A start that coincides with the loss of the node returns before the failover.
        self.cluster.world.eventually(TIMEOUT, || {
            let sandbox = self.cluster.act(id, "start");
            (sandbox["state"] == "started", sandbox)
        });
        self.verify(index);
    }

    pub fn connect(&mut self, index: usize) {
        let path = format!("/e2b/sandboxes/{}/connect", self.sandboxes[index].id);
        self.cluster.post(&path, json!({ "timeout": E2B_TIMEOUT_S }));
        self.verify(index);
    }

    fn verify(&mut self, index: usize) {
        let Sandbox { id, state, files, has_volume, .. } = &mut self.sandboxes[index];
        *state = "started";
        if self.setup == Setup::PulledWithHistory {
            pulled::assert_readable(&self.cluster, id, self.step);
        }
        let found = self.cluster.exec(id, "cat data/*");
        files.verify(id, found, || self.cluster.sandbox(id)["lastFailover"].take());
        if *has_volume {
            let id = id.clone();
            self.verify_volume(&id);
        }
        self.verify_process(index);
        self.verify_settings(index);
    }

    pub fn verify_volume(&mut self, user: &str) {
        let found = self.cluster.exec(user, &format!("cat {MOUNT_PATH}/*"));
        self.volume.verify("the volume", found, || self.cluster.volume(VOLUME)["lastFailover"].take());
    }

    /// Returns the body of a request to create a sandbox.
    pub fn new_sandbox(&self, snapshot: Option<&str>, has_volume: bool) -> Value {
        let mut body = json!({ "autoStopInterval": 0 });
        if let Some(name) = snapshot {
            body["snapshot"] = json!(name);
        }
        if has_volume {
            body["volumes"] = json!([{ "volumeId": VOLUME, "mountPath": MOUNT_PATH }]);
        }
        if self.setup == Setup::PulledWithHistory {
            body["labels"] = json!({ "atoll/checkpoint-history": HISTORY_LENGTH.to_string() });
        } else if has_volume {
            body["labels"] = json!({ "atoll/checkpoint-interval": "0" });
        }
        body
    }

    pub fn create_empty(&mut self, snapshot: Option<&str>, has_volume: bool) {
        let id = self.cluster.create(self.new_sandbox(snapshot, has_volume));
        self.cluster.exec(&id, "mkdir -p data && touch data/0");
        if has_volume && self.sandboxes.is_empty() {
            self.cluster.exec(&id, &format!("touch {MOUNT_PATH}/0"));
        }
        let index = self.add(id, Contents::of_files(String::new()), has_volume);
        self.save(Save::Backup, index);
        // A release that does not save the volume with the sandbox needs this before a test of that can begin.
        if self.cluster.volume(VOLUME)["backupCreatedAt"].is_null() {
            self.drain_node_of_volume();
        }
    }

    pub fn import(&mut self) {
        let name = format!("imported-{}", self.step);
        pulled::import_snapshot(&self.cluster, &name);
        self.create_empty(Some(&name), false);
    }

    pub fn create_from_any_snapshot(&mut self, index: usize) {
        if self.snapshots.is_empty() {
            self.save(Save::Snapshot, index);
        }
        let snapshot = self.snapshots.choose(&mut self.rng).unwrap().clone();
        self.create_from(snapshot);
    }

    pub fn create_from(&mut self, Snapshot { name, contents, is_e2b_template }: Snapshot) {
        let has_volume = !is_e2b_template && self.rng.random_bool(0.5);
        let id = match is_e2b_template {
            true => {
                let mut body = json!({ "templateID": name, "timeout": E2B_TIMEOUT_S });
                body["metadata"] = self.new_sandbox(None, false)["labels"].take();
                self.cluster.post("/e2b/sandboxes", body)["sandboxID"].as_str().unwrap().to_owned()
            }
            false => self.cluster.create(self.new_sandbox(Some(&name), has_volume)),
        };
        self.add(id, contents, has_volume);
    }

    pub fn fork(&mut self, index: usize) {
        let parent @ Sandbox { id, has_volume, .. } = &self.sandboxes[index];
        let fork = self.cluster.act(id, "fork")["id"].as_str().unwrap().to_owned();
        // This route copies only files.
        self.add(fork, Contents { process: Process::Ended, ..parent.contents() }, *has_volume);
    }

    pub fn fork_batch(&mut self, index: usize) {
        let parent @ Sandbox { id, has_volume, .. } = &self.sandboxes[index];
        let (contents, has_volume) = (parent.contents(), *has_volume);
        let batch = self.cluster.post(&format!("/api/sandbox/{id}/forks"), json!({ "count": BATCH_SIZE }));
        for position in 0..BATCH_SIZE {
            let fork = batch["results"][position]["sandbox"]["id"].as_str();
            let fork = fork.unwrap_or_else(|| panic!("a fork failed: {batch}"));
            self.add(fork.to_owned(), contents.clone(), has_volume);
        }
    }

    pub fn resize(&mut self, index: usize) {
        self.start_and_verify(index);
        self.save(Save::Stop, index);
        let id = &self.sandboxes[index].id;
        let memory = 3 - self.cluster.sandbox(id)["memory"].as_u64().unwrap();
        self.cluster.post(&format!("/api/sandbox/{id}/resize"), json!({ "memory": memory }));
        self.cluster.wait_for(id, "stopped");
    }

    /// Adds a new sandbox and returns its index. This may delete another one, which changes the indexes.
    fn add(
        &mut self,
        id: String,
        Contents { files, process, settings }: Contents,
        has_volume: bool,
    ) -> usize {
        self.cluster.wait_for(&id, "started");
        let (files, checkpoints, automatic) = (Files::restored(files), Vec::new(), Vec::new());
        let state = "started";
        self.sandboxes.push(Sandbox {
            id,
            state,
            files,
            process,
            settings,
            has_volume,
            has_restore_point: false,
            checkpoints,
            automatic,
        });
        self.verify(self.sandboxes.len() - 1);
        if self.sandboxes.len() > MAX_SANDBOXES {
            self.delete_oldest();
        }
        self.sandboxes.len() - 1
    }

    /// Keeps the newest sandbox, and the last one that mounts the volume.
    fn delete_oldest(&mut self) {
        let users = self.sandboxes.iter().filter(|sandbox| sandbox.has_volume).count();
        // A sandbox that has forks cannot be deleted.
        let is_deleted = |sandbox: &Sandbox| {
            let request = self.cluster.request(Method::DELETE, &format!("/api/sandbox/{}", sandbox.id));
            (users > 1 || !sandbox.has_volume) && self.cluster.world.send(request).status == 200
        };
        if let Some(index) = self.sandboxes[..self.sandboxes.len() - 1].iter().position(is_deleted) {
            self.sandboxes.remove(index);
        }
    }
}
