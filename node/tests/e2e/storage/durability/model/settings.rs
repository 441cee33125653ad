//! The expected network policy, timer and labels of each sandbox, and operations that overlap with changes to them.

use std::collections::BTreeMap;
use std::thread;

use serde_json::{Value, json};

use super::{Model, Sandbox};

const POLICY: &str = "/networkAllowList";
const TIMER: &str = "/autoArchiveInterval";
const LABELS: [&str; 2] = ["first", "second"];

/// Values by their JSON pointer in the API's sandbox.
#[derive(Debug, Clone, Default)]
pub struct Settings(BTreeMap<String, Value>);

impl Settings {
    pub fn inherited_by_snapshot(&self) -> Settings {
        Settings(self.0.clone().into_iter().filter(|(pointer, _)| pointer == POLICY).collect())
    }
}

impl Model {
    pub fn verify_settings(&self, index: usize) {
        let Sandbox { id, settings, .. } = &self.sandboxes[index];
        let found = self.cluster.sandbox(id);
        for (pointer, expected) in &settings.0 {
            assert_eq!(found.pointer(pointer), Some(expected), "{pointer} of {found}");
        }
    }

    /// Changes each setting and saves the disk, all at once and while the sandbox's node is being drained.
    pub fn overlap(&mut self, index: usize) {
        self.write(index);
        let (cluster, id, step) = (&self.cluster, &self.sandboxes[index].id, self.step);
        let (network, minutes) = (format!("198.51.100.{}/32", step % 256), 10_000 + step);
        let node = cluster.owner(id).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| cluster.atoll(&["node", "drain", "--strict", &node]));
            scope.spawn(|| cluster.act(id, "backup"));
            scope.spawn(|| cluster.act(id, &format!("autoarchive/{minutes}")));
            scope.spawn(|| {
                cluster.post(
                    &format!("/api/sandbox/{id}/network-settings"),
                    json!({ "networkAllowList": network }),
                )
            });
            for label in LABELS {
                scope.spawn(move || cluster.atoll(&["sandbox", "label", id, &format!("{label}={step}")]));
            }
        });
        cluster.atoll(&["node", "uncordon", &node]);

        let settings = &mut self.sandboxes[index].settings.0;
        settings.extend([(POLICY.to_owned(), json!(network)), (TIMER.to_owned(), json!(minutes))]);
        settings.extend(LABELS.map(|label| (format!("/labels/{label}"), json!(step.to_string()))));
        self.mark_saved(index);
        self.start_and_verify(index);
    }
}
