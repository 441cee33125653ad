//! Limits the CPU features that sandboxes see, so that their memory can be restored on other CPU models.

use std::path::Path;
use std::process::Command;

/// The OCI annotation that lists the allowed features, separated by commas.
pub(super) const ANNOTATION: &str = "dev.gvisor.internal.cpufeatures";

/// Checks that `runsc` can offer all of `features` on this host.
pub(super) fn check(runsc: &Path, features: &[String]) -> Result<(), String> {
    if features.is_empty() {
        return Ok(());
    }
    if !cfg!(target_arch = "x86_64") {
        return Err("gVisor can limit CPU features only on x86-64; remove the setting".to_owned());
    }
    let output = Command::new(runsc).arg("cpu-features").env_clear().output();
    let Some(output) = output.ok().filter(|output| output.status.success()) else {
        return Err(format!("`runsc cpu-features` failed; {}", super::INSTALL_HINT));
    };
    let available = String::from_utf8_lossy(&output.stdout);
    let mut missing = features.to_vec();
    missing.retain(|feature| !available.trim().split(',').any(|name| name == feature.as_str()));
    if missing.is_empty() {
        return Ok(());
    }
    Err(format!("this CPU lacks {}; list only features that `runsc cpu-features` prints", missing.join(", ")))
}
