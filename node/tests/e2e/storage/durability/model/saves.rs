//! Performs the operations that save data, and records what they have promised.

use reqwest::Method;
use serde_json::{Value, json};

use super::sandboxes::MOUNT_PATH;
use super::{Contents, Model, Process, Save, Setup, Snapshot};

const MAX_SNAPSHOTS: usize = 6;
const MAX_CHECKPOINTS: usize = 5;

impl Model {
    /// Performs a save, after the operations that establish its precondition.
    pub fn save(&mut self, save: Save, index: usize) {
        let must_run = match (save, self.sandboxes[index].state) {
            (Save::Pause | Save::V2Pause | Save::E2bPause | Save::E2bPauseWithoutMemory, state) => {
                state != "started"
            }
            (Save::Stop | Save::V2Stop | Save::Archive, state) => state == "archived",
            _ => false,
        };
        if must_run {
            self.start_and_verify(index);
        }
        let (id, state) = (self.sandboxes[index].id.clone(), self.sandboxes[index].state);
        let (v2, e2b) = (format!("/api/v2/sandboxes/{id}"), format!("/e2b/sandboxes/{id}"));
        let post = |path: String, body: Value| self.cluster.post(&path, body);
        let name = format!("saved-{}", self.step);
        let state = match save {
            Save::RollBack => return self.roll_back(index),
            Save::StopEphemeral | Save::Delete => return self.write_to_volume_and_delete(save),
            Save::Stop => self.save_with_v1(&id, "stop", "stopped"),
            Save::Pause => self.save_with_v1(&id, "pause", "paused"),
            Save::Backup => self.save_with_v1(&id, "backup", state),
            Save::Archive => {
                self.save_with_v1(&id, "stop", "stopped");
                self.save_with_v1(&id, "archive", "archived")
            }
            Save::V2Stop => (post(format!("{v2}/stop"), json!({})), "stopped").1,
            Save::V2Pause => (post(format!("{v2}/pause"), json!({})), "paused").1,
            Save::E2bPause => (post(format!("{e2b}/pause"), json!({})), "paused").1,
            Save::E2bPauseWithoutMemory => {
                (post(format!("{e2b}/pause"), json!({ "memory": false })), "stopped").1
            }
            Save::Checkpoint => {
                post(format!("/api/sandbox/{id}/checkpoints"), json!({ "name": name }));
                self.add_checkpoint(index, name);
                state
            }
            Save::Snapshot | Save::V2Snapshot => {
                let path = if save == Save::Snapshot {
                    format!("/api/sandbox/{id}/snapshot")
                } else {
                    format!("{v2}/images")
                };
                post(path, json!({ "name": name }));
                self.add_snapshot(index, name, false);
                state
            }
            Save::E2bSnapshot => {
                let template = post(format!("{e2b}/snapshots"), json!({ "name": name }));
                self.add_snapshot(index, template["snapshotID"].as_str().unwrap().to_owned(), true);
                state
            }
        };
        self.sandboxes[index].state = state;
        if matches!(state, "stopped" | "archived") {
            self.sandboxes[index].process = Process::Ended;
        }
        self.mark_saved(index);
        if self.setup == Setup::Evicting && state != "started" && !self.sandboxes[index].has_volume {
            self.cluster.wait_for_eviction(&id);
        }
    }

    pub fn mark_saved(&mut self, index: usize) {
        let sandbox = &mut self.sandboxes[index];
        sandbox.has_restore_point = true;
        sandbox.files.mark_saved();
        if sandbox.has_volume {
            self.volume.mark_saved();
        }
    }

    #[track_caller]
    fn save_with_v1(&self, id: &str, action: &str, state: &'static str) -> &'static str {
        let response = self.cluster.act(id, action);
        assert_eq!([&response["state"], &response["backupState"]], [state, "Completed"], "{response}");
        state
    }

    pub fn add_checkpoint(&mut self, index: usize, name: String) {
        let sandbox = &mut self.sandboxes[index];
        if sandbox.checkpoints.len() == MAX_CHECKPOINTS {
            let (oldest, _) = sandbox.checkpoints.remove(0);
            self.cluster.call(
                Method::DELETE,
                &format!("/api/sandbox/{}/checkpoints/{oldest}", sandbox.id),
                None,
            );
        }
        sandbox.checkpoints.push((name, sandbox.contents()));
    }

    /// Sandboxes that were created from a deleted snapshot must keep working.
    fn add_snapshot(&mut self, index: usize, name: String, is_e2b_template: bool) {
        if self.snapshots.len() == MAX_SNAPSHOTS {
            let oldest = self.snapshots.remove(0);
            let collection = if oldest.is_e2b_template { "/e2b/templates" } else { "/api/snapshots" };
            self.cluster.call(Method::DELETE, &format!("{collection}/{}", oldest.name), None);
        }
        let Contents { files, settings, .. } = self.sandboxes[index].contents();
        let contents =
            Contents { files, process: Process::Unknown, settings: settings.inherited_by_snapshot() };
        self.snapshots.push(Snapshot { name, contents, is_e2b_template });
    }

    fn write_to_volume_and_delete(&mut self, save: Save) {
        let mut body = self.new_sandbox(None, true);
        body["autoDeleteInterval"] = json!(0);
        let id = self.cluster.create(body);
        self.verify_volume(&id);
        self.cluster.exec(&id, &self.volume.write(MOUNT_PATH, self.step));
        match save {
            Save::Delete => drop(self.cluster.call(Method::DELETE, &format!("/api/sandbox/{id}"), None)),
            _ => assert!(matches!(
                self.cluster.act(&id, "stop")["backupState"].as_str(),
                Some("None" | "Completed")
            )),
        }
        self.volume.mark_saved();
    }
}
