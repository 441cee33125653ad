//! Detects whether the machine has rebooted since the runner last ran.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use atoll_runtime::boot_id::BootId;

/// The boot ID file, which the runner updates once it has handled a reboot.
#[derive(Debug)]
pub(crate) struct LastBoot {
    file: PathBuf,
    current: Option<BootId>,
    recorded: Option<BootId>,
}

impl LastBoot {
    pub(crate) fn load(file: PathBuf) -> LastBoot {
        let recorded = BootId::read(&file).ok();
        LastBoot { file, current: BootId::current().ok(), recorded }
    }

    /// Makes the next start count as a reboot, also if the sandboxes were halted only to remove the package.
    pub(crate) fn record_shutdown(file: &Path) {
        // Writing in place works on a full disk. No boot has this ID.
        let written =
            fs::File::options().write(true).open(file).and_then(|mut file| file.write_all(&[b'0'; 32]));
        if let Err(error) = written {
            tracing::warn!(file = %file.display(), %error, "cannot record the shutdown");
        }
    }

    /// Returns whether the machine has rebooted since the boot ID was recorded, or `false` if there is no
    /// record.
    pub(crate) fn has_rebooted(&self) -> bool {
        self.recorded.is_some() && !self.is_current()
    }

    pub(crate) fn is_current(&self) -> bool {
        self.recorded == self.current
    }

    pub(crate) fn record_current(&mut self) {
        let Some(current) = self.current else { return };
        if let Err(error) = fs::write(&self.file, String::from(current)) {
            tracing::warn!(file = %self.file.display(), %error, "cannot record the boot ID");
        }
        self.recorded = self.current;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_boot_id_indicates_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("boot-id");
        let mut first = LastBoot::load(file.clone());
        assert!(!first.has_rebooted() && !first.is_current(), "no boot ID is recorded yet");

        first.record_current();
        assert!(LastBoot::load(file.clone()).is_current());

        fs::write(&file, "e0a1b2c3-0000-4000-8000-000000000000\n").unwrap();
        assert!(LastBoot::load(file).has_rebooted());
    }
}
