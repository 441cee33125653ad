//! Detects whether the machine has rebooted since the runner last ran.

use std::fs;
use std::path::PathBuf;

use atoll_runtime::boot_id::BootId;

/// The boot ID file, which the runner updates once it has handled a reboot.
#[derive(Debug)]
pub(crate) struct LastBoot {
    file: PathBuf,
    current: Option<BootId>,
    noted: Option<BootId>,
}

impl LastBoot {
    pub(crate) fn look(file: PathBuf) -> LastBoot {
        let noted = BootId::read(&file).ok();
        LastBoot { file, current: BootId::current().ok(), noted }
    }

    /// Returns whether the machine has rebooted since the boot ID was recorded, or `false` if there is no
    /// record.
    pub(crate) fn is_over(&self) -> bool {
        self.noted.is_some() && !self.is_current()
    }

    pub(crate) fn is_current(&self) -> bool {
        self.noted == self.current
    }

    pub(crate) fn note_current(&mut self) {
        let Some(current) = self.current else { return };
        if let Err(error) = fs::write(&self.file, String::from(current)) {
            tracing::warn!(file = %self.file.display(), %error, "cannot record the boot ID");
        }
        self.noted = self.current;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boot_is_over_when_another_one_was_noted() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("boot-id");
        let mut first = LastBoot::look(file.clone());
        assert!(!first.is_over() && !first.is_current(), "no boot ID is recorded yet");

        first.note_current();
        assert!(LastBoot::look(file.clone()).is_current());

        fs::write(&file, "e0a1b2c3-0000-4000-8000-000000000000\n").unwrap();
        assert!(LastBoot::look(file).is_over());
    }
}
