//! Writes `settings.sh`, from which the scripts on the host and in the guest read everything about one sandbox.

use std::net::Ipv4Addr;

use atoll_api::daemon::relay;

use super::guest_bytes;
use crate::embedded::isolation::cgroup::Limits;
use crate::embedded::spawn::init::OPEN_FILES;
use crate::embedded::spawn::messages::StartRequest;

/// The guest fetches the daemon's configuration from this port of [`relay::RUNNER`], and sends the hello there.
const HELLO_PORT: u16 = 2281;
const MAC_ADDRESS: &str = "02:00:00:00:00:02";
/// QEMU's user and group within the sandbox's ID range. It has no capabilities.
const QEMU_ID: u32 = 65_534;

pub(super) struct Guest {
    pub(super) address: Ipv4Addr,
    pub(super) gateway: Ipv4Addr,
    pub(super) limits: Limits,
    pub(super) disk_gib: u32,
    pub(super) has_docker: bool,
    pub(super) emulated: bool,
}

/// `request` is the one that would start the daemon on the host's kernel. Its strings come from the image and from the
/// user, and a script with privileges reads them, so each is quoted.
pub(super) fn render(guest: &Guest, request: &StartRequest) -> String {
    let variables = [
        ("hostname", request.hostname.clone()),
        ("address", guest.address.to_string()),
        ("gateway", guest.gateway.to_string()),
        ("relay_runner", relay::RUNNER.to_string()),
        ("relay_sandbox", relay::SANDBOX.to_string()),
        ("hello_port", HELLO_PORT.to_string()),
        ("mac", MAC_ADDRESS.to_owned()),
        ("qemu_uid", QEMU_ID.to_string()),
        ("emulated", guest.emulated.to_string()),
        ("cpus", guest.limits.cpus.to_string()),
        ("guest_mib", (guest_bytes(guest.limits.memory_bytes) >> 20).to_string()),
        ("memory_bytes", guest.limits.memory_bytes.to_string()),
        ("pids_max", guest.limits.pids.to_string()),
        ("shared_memory_bytes", request.shared_memory_bytes.to_string()),
        ("disk_gib", guest.disk_gib.to_string()),
        ("open_files", OPEN_FILES.0.to_string()),
        ("open_files_max", OPEN_FILES.1.to_string()),
        ("has_docker", guest.has_docker.to_string()),
        ("has_volumes", (!request.volumes.is_empty()).to_string()),
        ("no_new_privileges", request.no_new_privileges.to_string()),
        ("work_dir", request.work_dir.clone().unwrap_or_else(|| "/".to_owned())),
    ];
    // `env` would execute an entry that is not an assignment.
    let mut command: Vec<String> = request.env.iter().filter(|entry| entry.contains('=')).cloned().collect();
    command.push(request.program.to_string_lossy().into_owned());
    command.extend(request.arguments.iter().skip(1).cloned());

    let mut lines = variables.map(|(name, value)| format!("{name}={}", quote(&value))).to_vec();
    lines.push(list("with_volumes", &request.volumes));
    lines.push(list("with_command", &command));
    lines.join("\n") + "\n"
}

/// The shell has no arrays, so a list is a function that runs its arguments with the items appended.
fn list(name: &str, items: &[String]) -> String {
    let items: Vec<String> = items.iter().map(|item| quote(item)).collect();
    format!("{name}() {{ \"$@\" {}; }}", items.join(" "))
}

/// No process can receive a NUL byte, and shells differ in how they treat one, so it is removed.
fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\0', "").replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::embedded::spawn::launch::Launch;

    #[test]
    fn the_shell_reads_every_string_unchanged() {
        let odd = "it's \"$(a)\" `b` \\\n; c";
        let guest = Guest {
            address: Ipv4Addr::new(10, 88, 0, 2),
            gateway: Ipv4Addr::new(10, 88, 0, 1),
            limits: Limits { memory_bytes: 1 << 30, cpus: 1, pids: 2048 },
            disk_gib: 3,
            has_docker: false,
            emulated: true,
        };
        let request = StartRequest {
            hostname: "box".into(),
            env: vec![format!("A={odd}"), "not-an-assignment".into()],
            program: "/daemon".into(),
            arguments: vec!["daemon".into(), "--flag".into()],
            work_dir: Some(odd.into()),
            no_new_privileges: false,
            seccomp: Default::default(),
            shared_memory_bytes: 1,
            volumes: vec![odd.into()],
            launch: Launch::Vm { vm: () },
        };
        let print =
            r#"printf '%s|' "$guest_mib" "$work_dir"; with_volumes printf '%s|'; with_command printf '%s|'"#;

        let output = Command::new("sh").arg("-c").arg(render(&guest, &request) + print).output().unwrap();

        let expected = format!("1184|{odd}|{odd}|A={odd}|/daemon|--flag|");
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
    }
}
