"""Debian machines with systemd, on which Atoll is installed as users install it."""

import os
import shutil
import subprocess
import uuid
from functools import cache
from pathlib import Path

from .cgroup import IS_V2
from .host import WORK, run, wait_until
from .machine import BindMount, Machine

INSTALL = "sh /srv/release/install.sh"
# systemd 257 starts on cgroup v1 only with these arguments.
CGROUP_V1_ARGUMENTS = [
    "systemd.unified_cgroup_hierarchy=0",
    "systemd.legacy_systemd_cgroup_controller=1",
    "SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1",
]
# The machines have no console, and apt's timers would take its lock at random times.
MASKED_UNITS = ["console-getty.service", "getty.target", "apt-daily.timer", "apt-daily-upgrade.timer"]


def release_directory():
    return Path(os.environ["ATOLL_MACHINES_RELEASE"])


class DebianMachine(Machine):
    """A minimal Debian system, with the release under test in /srv/release."""

    # Without CAP_SYS_BOOT, systemd ends every shutdown by exiting.
    init = ["/usr/bin/setpriv", "--bounding-set", "-sys_module,-sys_time,-sys_boot,-sys_rawio", "/lib/systemd/systemd"]
    init += [] if IS_V2 else CGROUP_V1_ARGUMENTS

    def __init__(self, debian, template=None):
        super().__init__(template=template)
        self.bind_mounts.append(BindMount(release_directory(), "/srv/release"))
        etc = self.root / "etc"
        if not template:
            run("tar", "--numeric-owner", "-C", self.root, "-xf", os.environ[f"ATOLL_DEBIAN_{debian}"])
            for unit in MASKED_UNITS:
                (etc / "systemd/system" / unit).symlink_to("/dev/null")
        (etc / "hostname").write_text(f"{self.name}\n")
        (etc / "hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n")
        (etc / "machine-id").write_text(f"{uuid.uuid4().hex}\n")
        # The archive names the resolver of the machine that built it.
        (etc / "resolv.conf").write_text("")
        run("sync", "--file-system", self.root)

    @classmethod
    def installed(cls, debian):
        """Returns a machine on which install.sh has installed the packages. It belongs to no cluster."""
        template, output = installed_image(debian)
        machine = cls(debian, template)
        machine.install_output = output
        return machine

    def share_layers(self):
        """Keeps unpacked image layers in a directory of all machines, which saves each node 20 seconds of CPU time."""
        layers = WORK / "layers"
        layers.mkdir(exist_ok=True)
        self.bind_mounts.append(BindMount(layers, "/srv/shared", "rw"))
        # `cluster init` and `node join` save the setting in node.toml.
        self.environment["ATOLL_RUNTIME_LAYERS_DIR"] = "/srv/shared/layers"
        (self.root / "etc/sudoers.d/layers").write_text("Defaults env_keep += ATOLL_RUNTIME_LAYERS_DIR\n")

    def boot(self):
        """Returns when systemd starts the services, which may take any time to become ready."""
        super().boot()
        self.eventually("systemctl is-active basic.target")

    def shut_down(self, command="systemctl poweroff"):
        """Shuts down cleanly, and stays off until `boot`, even if the command asks for a reboot."""
        # The shutdown may kill the command before it exits.
        result = self.attempt(command)
        wait_until(self._is_init_exiting, description=f"{self.name} is off after {result}")
        self.release()

    def reboot(self):
        self.shut_down("systemctl reboot")
        self.boot()

    def journal(self):
        return self.run("journalctl --sync; journalctl --no-pager").stdout

    def keep_journal(self, suite):
        """Copies the journal of all boots to target/test-logs/SUITE. The machine may be off."""
        directory = Path(os.environ["CARGO_TARGET_DIR"], "test-logs", suite)
        directory.mkdir(parents=True, exist_ok=True)
        command = ["journalctl", "--directory", "/var/log/journal", "--output", "short-precise"]
        with (directory / f"{self.name}.log").open("w") as file:
            subprocess.run(["chroot", self.root, *command], stdout=file, stderr=file, check=False)

    def recent_log(self):
        return self.attempt("journalctl --no-pager --lines 40").stdout

    def _is_init_exiting(self):
        # PID 1 leaves its namespaces first, and then waits for all other processes, including frozen ones.
        return not os.path.exists(f"/proc/{self.pid}/ns/mnt")


@cache
def installed_image(debian):
    """Runs install.sh once, and returns the disk image and the script's messages. Copying the image is much faster."""
    machine, image = DebianMachine(debian), WORK / f"installed-{debian}.ext4"
    try:
        machine.boot()
        output = machine.run(INSTALL).stderr
        machine.run("apt-get install --yes --no-install-recommends curl iputils-ping sudo")
        machine.shut_down()
        for journal in machine.root.glob("var/log/journal/*"):
            shutil.rmtree(journal)
        run("sync", "--file-system", machine.root)
        run("fstrim", machine.root)
        image.hardlink_to(machine.disk.image)
    finally:
        machine.destroy()
    return image, output
