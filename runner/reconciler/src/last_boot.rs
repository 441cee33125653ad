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
        // No boot has this ID.
        write(file, &"0".repeat(32));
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
        write(&self.file, &String::from(current));
        self.recorded = self.current;
    }
}

/// Overwrites the file in place, which works on a full disk. If a power cut left it empty, the next start would take the
/// ended sandboxes for failures.
fn write(path: &Path, boot_id: &str) {
    let written =
        fs::File::options().write(true).create(true).truncate(false).open(path).and_then(|mut file| {
            file.write_all(boot_id.as_bytes())?;
            file.set_len(boot_id.len() as u64)?;
            file.sync_all()
        });
    if let Err(error) = written {
        tracing::warn!(file = %path.display(), %error, "cannot record the boot ID");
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
