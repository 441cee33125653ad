"""Test machines in namespaces, with reboots, power cuts and link faults. See docs/internals/test-machines.md."""

from .cluster import ClusterTest, MachineTest
from .debian import INSTALL, DebianMachine, release_directory
from .host import TIMEOUT_S, WORK, wait_until
from .lan import GATEWAY, network
from .machine import BindMount
from .overlay import ClientMachine, OverlayMachine
from .regions import ROUND_TRIPS_MS, RegionsTest, wide_area_links

__all__ = [
    "GATEWAY",
    "INSTALL",
    "ROUND_TRIPS_MS",
    "TIMEOUT_S",
    "WORK",
    "BindMount",
    "ClientMachine",
    "ClusterTest",
    "DebianMachine",
    "MachineTest",
    "OverlayMachine",
    "RegionsTest",
    "network",
    "release_directory",
    "wait_until",
    "wide_area_links",
]
