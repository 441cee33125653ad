//! Rolls the model's sandboxes back to named and automatic checkpoints.

use rand::seq::IndexedRandom;
use serde_json::Value;

use super::{Contents, Files, Model, Process, Save};
use crate::storage::durability::cluster::TIMEOUT;

pub const HISTORY_LENGTH: usize = 10;
const CHECKPOINTS_IN_FLIGHT_MAX: usize = 2;

impl Model {
    pub fn roll_back(&mut self, index: usize) {
        let (name, contents) = self.any_checkpoint(index);
        self.restore(index, &name, contents);
    }

    /// Returns the name and the contents of a named checkpoint.
    pub fn any_checkpoint(&mut self, index: usize) -> (String, Contents) {
        if self.sandboxes[index].checkpoints.is_empty() {
            self.save(Save::Checkpoint, index);
            self.write(index);
        }
        self.sandboxes[index].checkpoints.choose(&mut self.rng).unwrap().clone()
    }

    /// Lists a sandbox's automatic checkpoints, oldest first.
    fn history(&self, index: usize) -> Vec<Value> {
        let listed = self.cluster.get(&format!("/api/sandbox/{}/checkpoints", self.sandboxes[index].id));
        listed.as_array().unwrap().iter().filter(|entry| entry["automatic"] == true).cloned().collect()
    }

    pub fn automatic_checkpoint(&mut self, index: usize) {
        self.write(index);
        let saved = self.cluster.act(&self.sandboxes[index].id, "backup");
        let saved_at = saved["backupCreatedAt"].as_str().unwrap();
        // A periodic checkpoint may have saved the write first. Another change guarantees a newer entry.
        self.cluster.exec(&self.sandboxes[index].id, "touch padding");
        self.save(Save::Backup, index);
        let entry = self.cluster.world.eventually(TIMEOUT, || {
            let newest = self.history(index).pop().unwrap_or_default();
            let is_current = newest["createdAt"].as_str() > Some(saved_at);
            (is_current, newest)
        });
        let sandbox = &mut self.sandboxes[index];
        sandbox.automatic.push((entry, sandbox.files.contents.clone()));
    }

    /// Rolls back to an automatic checkpoint. Only a full history may have dropped any, starting with the oldest.
    pub fn undo(&mut self, index: usize) {
        self.write(index);
        let history = self.history(index);
        assert!(history.len() <= HISTORY_LENGTH, "{history:?}");
        // Checkpoints that are still being recorded may evict the oldest entries.
        let is_evictable = |entry: &Value| {
            let newer =
                history.iter().filter(|other| other["createdAt"].as_str() > entry["createdAt"].as_str());
            newer.count() + CHECKPOINTS_IN_FLIGHT_MAX >= HISTORY_LENGTH
        };
        self.sandboxes[index].automatic.retain(|(entry, _)| !is_evictable(entry));
        for (entry, _) in &self.sandboxes[index].automatic {
            assert!(history.iter().any(|other| other["id"] == entry["id"]), "{entry} is lost: {history:?}");
        }
        if self.sandboxes[index].automatic.is_empty() {
            self.automatic_checkpoint(index);
            self.write(index);
        }
        let (entry, contents) = self.sandboxes[index].automatic.choose(&mut self.rng).unwrap().clone();
        self.restore(index, entry["id"].as_str().unwrap(), Contents::of_files(contents));
    }

    fn restore(&mut self, index: usize, name: &str, contents: Contents) {
        let restored = self.cluster.act(&self.sandboxes[index].id, &format!("checkpoints/{name}/restore"));
        self.record_rollback(index, &restored, contents);
    }

    pub fn record_rollback(&mut self, index: usize, response: &Value, contents: Contents) {
        assert_eq!(response["state"], "started", "{response}");
        let sandbox = &mut self.sandboxes[index];
        (sandbox.files, sandbox.has_restore_point) = (Files::restored(contents.files), true);
        sandbox.process = if sandbox.has_volume { Process::Ended } else { contents.process };
        self.start_and_verify(index);
    }
}
