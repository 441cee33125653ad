//! The expected files of one sandbox or volume.

use serde_json::Value;

#[derive(Default)]
pub struct Files {
    /// One line for each write.
    pub contents: String,
    /// The length of `contents` when it was last saved.
    saved: usize,
    /// Set from the loss of the node until the files are next read.
    is_at_risk: bool,
    /// The last failover that explained a loss.
    failover: Value,
}

impl Files {
    /// Returns files that start from an image with these contents.
    pub fn restored(contents: String) -> Files {
        Files { saved: contents.len(), contents, ..Files::default() }
    }

    /// Records a write, and returns the command that performs it in `dir`. The rename makes the write atomic.
    pub fn write(&mut self, dir: &str, step: usize) -> String {
        assert!(!self.is_at_risk, "the files must be read first");
        // A step can write several times, so the files are named after their position.
        let position = self.contents.len();
        self.contents += &format!("{step}\n");
        format!("echo {step} > {dir}/.new && mv {dir}/.new {dir}/{position:06}")
    }

    pub fn mark_saved(&mut self) {
        if !self.is_at_risk {
            self.saved = self.contents.len();
        }
    }

    pub fn lose_node(&mut self) {
        self.is_at_risk = true;
    }

    /// Compares the files with those that were found. `last_failover` returns that field from the API.
    #[track_caller]
    pub fn verify(&mut self, name: &str, found: String, last_failover: impl FnOnce() -> Value) {
        let (Files { contents, saved, .. }, is_at_risk) = (&*self, self.is_at_risk);
        if found != *contents {
            let required = if is_at_risk { &contents[..*saved] } else { contents };
            assert!(
                found.starts_with(required) && contents.starts_with(&found),
                "{name} has {found:?}, but must have {required:?} of {contents:?}"
            );
            let failover = last_failover();
            assert!(failover.is_object() && failover != self.failover, "{name} has lost writes silently");
            (self.contents, self.failover) = (found, failover);
        }
        self.is_at_risk = false;
    }
}
