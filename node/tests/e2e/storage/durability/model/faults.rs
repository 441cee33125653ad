//! Removes nodes, damages replicas and fills disks.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rand::seq::{IndexedRandom, SliceRandom};
use serde_json::json;

use super::{Model, Sandbox, Save, VOLUME};
use crate::storage::durability::cluster::TIMEOUT;

/// Below the reserve for new sandboxes, and between that and the reserve for named checkpoints.
const FREE_MIB: [u64; 3] = [620, 900, 1500];

impl Model {
    pub fn drain(&mut self) {
        let node = self.random_node();
        self.drain_node(&node);
    }

    pub fn drain_node_of_volume(&self) {
        self.drain_node(&self.cluster.node_name(&self.cluster.volume(VOLUME)["runnerId"]).unwrap());
    }

    fn drain_node(&self, node: &str) {
        self.cluster.atoll(&["node", "drain", node]);
        self.cluster.atoll(&["node", "uncordon", node]);
    }

    /// Stopped sandboxes stay without a node, so that later operations must use their replicas.
    pub fn leave_any_node(&mut self) {
        let node = self.random_node();
        let affected = self.sandboxes_on(&node);
        self.leave(&node);
        for index in affected {
            if self.sandboxes[index].state != "stopped" {
                self.start_and_verify(index);
            }
        }
    }

    /// Resumes the node's sandboxes first if necessary, because it does not leave with memory that cannot move.
    pub fn leave(&mut self, node: &str) {
        for index in self.sandboxes_on(node) {
            if self.sandboxes[index].state == "paused" && !self.setup.is_gvisor() {
                self.start_and_verify(index);
            }
        }
        self.cluster.leave(node);
    }

    pub fn save_and_kill(&mut self, index: usize) {
        if self.pending_kills.is_empty() {
            self.pending_kills = Save::ALL.into_iter().map(Some).chain([None; 3]).collect();
            self.pending_kills.shuffle(&mut self.rng);
        }
        let save = self.pending_kills.pop().unwrap();
        println!("killing the owner after {save:?}");
        self.write(index);
        let owner = match save {
            Some(Save::StopEphemeral | Save::Delete) => self.cluster.volume(VOLUME)["runnerId"].take(),
            _ => self.cluster.sandbox(&self.sandboxes[index].id)["runnerId"].take(),
        };
        let node = self.cluster.node_name(&owner).unwrap();
        let (affected, has_volume) =
            (self.sandboxes_on(&node), self.cluster.volume(VOLUME)["runnerId"] == owner);
        if let Some(save) = save {
            self.save(save, index);
        }

        // After a move, the new owner replicates paused memory in the background. A pause waits for that.
        for index in
            affected.iter().filter(|it| self.has_replicated_memory(**it) && (**it != index || save.is_none()))
        {
            self.cluster.act(&self.sandboxes[*index].id, "pause");
        }
        affected.iter().for_each(|index| self.endanger_process(*index));
        let killed = self.cluster.kill(&node);

        if has_volume {
            self.volume.lose_node();
        }
        let running: Vec<usize> =
            affected.iter().copied().filter(|it| self.sandboxes[*it].state == "started").collect();
        running.iter().for_each(|it| self.sandboxes[*it].files.lose_node());
        // Whatever was saved must be available while the node is still down.
        for index in affected {
            let Sandbox { id, state, has_restore_point, .. } = &self.sandboxes[index];
            match *state {
                "started" if !has_restore_point => {}
                "started" => {
                    self.cluster.world.eventually(TIMEOUT, || {
                        let sandbox = self.cluster.sandbox(id);
                        (sandbox["runnerId"] != owner, sandbox)
                    });
                    self.start_and_verify(index);
                }
                "paused" if self.has_replicated_memory(index) => self.connect(index),
                "paused" => {
                    self.verify_lost_memory_is_reported(index);
                    self.connect(index);
                }
                _ => self.start_and_verify(index),
            }
        }
        self.cluster.restart(killed);
        running.into_iter().for_each(|index| self.start_and_verify(index));
        if let Some(index) = self.sandboxes.iter().position(|sandbox| sandbox.has_volume) {
            self.start_and_verify(index);
        }
        if matches!(save, Some(Save::Snapshot | Save::V2Snapshot | Save::E2bSnapshot)) {
            self.create_from(self.snapshots.last().unwrap().clone());
        }
    }

    /// Flips a bit in one of the replicas of an archive, which must then be restored from another.
    pub fn damage_replica(&mut self, index: usize) {
        self.start_and_verify(index);
        let (id, marker) = (self.sandboxes[index].id.clone(), format!("marker-{}-end", self.step));
        let written_at = SystemTime::now();
        self.cluster.exec(&id, &format!("echo {marker} > marker"));
        self.save(Save::Archive, index);
        let mut replicas: Vec<_> =
            self.cluster.nodes.iter().map(|node| blobs_with(&node.data_dir, &marker, written_at)).collect();
        replicas.retain(|blobs| !blobs.is_empty());
        assert!(replicas.len() >= 2, "{replicas:?}");
        let damaged = replicas.choose(&mut self.rng).unwrap().clone();
        damaged.iter().for_each(|blob| replace(blob, &marker, &marker.replacen('m', "l", 1)));

        self.start_and_verify(index);

        assert_eq!(self.cluster.exec(&id, "cat marker"), format!("{marker}\n"));
        // Until the scrubber finds the damage, the loss of the other replica would be a second fault.
        damaged.iter().for_each(|blob| replace(blob, &marker.replacen('m', "l", 1), &marker));
        self.save(Save::Backup, index);
    }

    /// On a nearly full disk, each operation must either succeed or change nothing.
    pub fn fill_disk(&mut self, index: usize) {
        let (checkpoint, contents) = self.any_checkpoint(index);
        self.write(index);
        let (id, name) = (self.sandboxes[index].id.clone(), format!("full-{}", self.step));
        self.disk.as_ref().unwrap().leave_free(FREE_MIB.choose(&mut self.rng).unwrap() << 20);
        let attempt = |model: &Model, action: &str, body| {
            let response = model.cluster.try_post(&format!("/api/sandbox/{id}/{action}"), &body);
            assert!([200, 409, 503].contains(&response.status), "{action}: {}", response.body);
            (response.status == 200).then(|| response.json())
        };
        if attempt(self, "backup", json!({})).is_some() {
            self.mark_saved(index);
        }
        if attempt(self, "checkpoints", json!({ "name": name })).is_some()
            && self.sandboxes[index].checkpoints.len() < 2
        {
            self.add_checkpoint(index, name);
        }
        let restored = attempt(self, &format!("checkpoints/{checkpoint}/restore"), json!({}));
        self.disk.as_ref().unwrap().clear();
        match restored {
            Some(response) => self.record_rollback(index, &response, contents),
            None => self.start_and_verify(index),
        }
    }

    pub fn restore_cluster(&mut self) {
        let dir = tempfile::tempdir().unwrap();
        let [file, passphrase] =
            ["backup", "passphrase"].map(|name| format!("{}/{name}", dir.path().display()));
        fs::write(&passphrase, "correct horse").unwrap();
        self.cluster.atoll(&["cluster", "backup", &file, "--passphrase-file", &passphrase, "--disks"]);
        while let Some(name) = self.cluster.nodes.first().map(|node| node.name.clone()) {
            self.cluster.kill(&name);
        }

        self.cluster
            .add(&["cluster", "restore", &file, "--passphrase-file", &passphrase, "--region", "eu"])
            .unwrap();
        self.cluster.join();
        self.cluster.join();

        self.volume.lose_node();
        for index in 0..self.sandboxes.len() {
            if self.sandboxes[index].state == "started" {
                self.sandboxes[index].files.lose_node();
            }
            self.start_and_verify(index);
            self.save(Save::Backup, index);
        }
        // A backup has one copy of each image. The next kill must wait until they have replicas again.
        self.cluster.world.eventually(TIMEOUT, || {
            let status = self.cluster.get("/api/cluster/replication");
            (status["underReplicated"] == 0, status)
        });
    }

    fn random_node(&mut self) -> String {
        self.cluster.nodes.choose(&mut self.rng).unwrap().name.clone()
    }

    fn sandboxes_on(&self, node: &str) -> Vec<usize> {
        let is_on_node = |Sandbox { id, state, .. }: &Sandbox| {
            *state != "archived" && self.cluster.owner(id).as_deref() == Some(node)
        };
        (0..self.sandboxes.len()).filter(|index| is_on_node(&self.sandboxes[*index])).collect()
    }
}

/// Returns the node's blobs that were stored since `time` and contain `text`.
fn blobs_with(data_dir: &Path, text: &str, time: SystemTime) -> Vec<PathBuf> {
    let blobs = fs::read_dir(data_dir.join("store/blobs/sha256")).unwrap().map(|entry| entry.unwrap().path());
    let is_new = |blob: &PathBuf| {
        blob.metadata().is_ok_and(|it| it.modified().unwrap() >= time && it.len() < 16 << 20)
    };
    blobs.filter(is_new).filter(|blob| find(blob, text).is_some()).collect()
}

/// Replaces text in a blob, unless the node has deleted or repaired it.
fn replace(blob: &Path, old: &str, new: &str) {
    if let Some((offset, file)) = find(blob, old).zip(fs::File::options().write(true).open(blob).ok()) {
        std::os::unix::fs::FileExt::write_all_at(&file, new.as_bytes(), offset as u64).unwrap();
    }
}

fn find(blob: &Path, text: &str) -> Option<usize> {
    fs::read(blob).ok()?.windows(text.len()).position(|window| window == text.as_bytes())
}
