"""Machines that run an earlier release."""

import os
from pathlib import Path

from machines import BindMount, ClusterTest, DebianMachine
from machines.machine import Machine
from test_install import ARCH, DEPENDENCIES, VERSION

# The directory with the packages of each release, from the oldest to the newest.
PACKAGES = {
    next(Path(directory).glob("atoll_*.deb")).name.split("_")[1]: directory
    for directory in os.environ["ATOLL_RELEASED_PACKAGES"].split()
}
PREVIOUS = list(PACKAGES)[-1]
RUNNING_VERSIONS = """for unit in atoll-runner atoll-node; do
    /proc/$(systemctl show --property MainPID --value $unit)/exe --version; done"""


class ReleasesTest(ClusterTest):
    def boot(self, machine: Machine) -> Machine:
        machine.bind_mounts += [BindMount(path, f"/srv/{version}") for version, path in PACKAGES.items()]
        return super().boot(machine)

    def released_machine(self, version: str = PREVIOUS, debian: int = 12) -> DebianMachine:
        self.assertNotEqual(version, VERSION, "raise the version in Cargo.toml")
        machine = self.clean_machine(debian)
        machine.run(f"{DEPENDENCIES} curl; dpkg -i /srv/{version}/*.deb /srv/release/atoll-base_*_{ARCH}.deb")
        return machine

    def join_line(self, region: str) -> str:
        return f"atoll node join --enable --region {region} --token {self.admin.output('atoll cluster token create')}"

    def assert_runs(self, machine: Machine, version: str) -> None:
        self.assertEqual(machine.output(RUNNING_VERSIONS).splitlines(), [f"atoll {version}"] * 2)

    def wait_until_upgraded(self) -> None:
        self.admin.eventually("atoll cluster upgrade-status | grep 'All nodes are upgraded'")
