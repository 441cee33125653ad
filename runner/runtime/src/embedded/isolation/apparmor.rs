//! Runs sandboxes under an AppArmor profile that allows everything.
//!
//! The host's profiles attach by path to the programs that an unconfined process executes, also inside a sandbox. For
//! example, Ubuntu's profile for `unix_chkpwd` breaks `sudo` in Fedora images. Ubuntu also restricts the user
//! namespaces of unconfined processes. If the profile cannot be used, sandboxes stay unconfined.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::embedded::sys::SYSTEM_PATH;

const NAME: &str = "atoll-sandbox";
const PROFILE: &str = include_str!("atoll-sandbox.apparmor");
/// Marks the rules that older parsers reject. The profiles that those parsers compile do not need them.
const NEW_RULE_MARK: &str = "# AppArmor 4";
/// AppArmor's conventional place for disabling a profile.
const DISABLED_DIR: &str = "/etc/apparmor.d/disable";
const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";

/// Loads the profile into the kernel, if sandboxes should use it. Blocking.
pub(crate) fn load() -> io::Result<()> {
    if !is_wanted() {
        return Ok(());
    }
    let loaded = run_parser(PROFILE).or_else(|_| run_parser(&profile_for_old_parsers()));
    // A container may have no parser, while its host has loaded the profile.
    let is_ours = |line: &str| line.split(' ').next() == Some(NAME);
    let was_loaded = || fs::read_to_string(LOADED_PROFILES).is_ok_and(|all| all.lines().any(is_ours));
    loaded.or_else(|error| if was_loaded() { Ok(()) } else { Err(error) })
}

/// Moves this process, and so its future children, into the profile.
///
/// The caller must be the host's root. With `apparmor_restrict_unprivileged_unconfined`, the kernel keeps any other
/// process unconfined too, in addition to the profile. The change cannot wait for the daemon's `exec`, because recent
/// kernels check the privileges at that point.
pub(crate) fn enter() {
    if is_wanted() {
        // This fails if the profile is not loaded, which the runtime's check reports.
        let _ = fs::write("/proc/self/attr/apparmor/current", format!("changeprofile {NAME}"));
    }
}

/// Whether AppArmor is active, and the operator has neither confined this process nor disabled the profile.
fn is_wanted() -> bool {
    fs::read_to_string("/proc/self/attr/apparmor/current").is_ok_and(|label| label.trim() == "unconfined")
        && Path::new(DISABLED_DIR).join(NAME).symlink_metadata().is_err()
}

fn profile_for_old_parsers() -> String {
    PROFILE.split_inclusive('\n').filter(|line| !line.contains(NEW_RULE_MARK)).collect()
}

fn run_parser(profile: &str) -> io::Result<()> {
    let mut parser = Command::new("apparmor_parser")
        .args(["--replace", "--skip-cache"])
        .env("PATH", SYSTEM_PATH)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("cannot run apparmor_parser: {error}")))?;
    // The profile fits in the pipe's buffer. If the parser exits early, its own error is more useful.
    let _ = parser.stdin.take().map(|mut stdin| stdin.write_all(profile.as_bytes()));
    let output = parser.wait_with_output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(stderr.lines().last().unwrap_or("apparmor_parser failed").to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_parsers_get_the_same_profile_without_the_new_rules() {
        let old = profile_for_old_parsers();

        assert!(old.contains(&format!("\nprofile {NAME} ")) && old.ends_with("  pivot_root,\n}\n"), "{old}");
    }
}
