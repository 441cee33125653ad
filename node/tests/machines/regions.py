"""Seven nodes in three regions, with the round-trip times of three continents."""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager

from .cluster import ClusterTest
from .host import wait_until
from .lan import network
from .machine import Machine

NODE_COUNTS = {"us": 3, "eu": 3, "ap": 1}
ROUND_TRIPS_MS = {("eu", "us"): 83, ("ap", "us"): 152, ("ap", "eu"): 233}
MBIT_PER_S = 500


@contextmanager
def wide_area_links(sites: Mapping[str, Sequence[Machine]], mbit_per_s: float = MBIT_PER_S) -> Iterator[None]:
    """Connects each pair of regions with one link, until the context exits. `sites` has the machines of each region."""
    with ExitStack() as links:
        for a, b in itertools.combinations(sorted(sites), 2):
            link = network.delay(sites[a], sites[b], round_trip_ms=ROUND_TRIPS_MS[a, b], mbit_per_s=mbit_per_s)
            links.enter_context(link)
        yield


class RegionsTest(ClusterTest):
    def create_regions(self, node_counts: Mapping[str, int] = NODE_COUNTS, variables: str = "") -> None:
        """Sets `nodes` to the machines of each region. Their links are fast until the test calls `wide_area_links`."""
        first = next(iter(node_counts))
        self.nodes: dict[str, list[Machine]] = {region: [] for region in node_counts}
        self.nodes[first].append(self.create_cluster(variables, first))
        for region, count in node_counts.items():
            while len(self.nodes[region]) < count:
                self.nodes[region].append(self.join(region))
        wait_until(self.has_all_voters, description="each group has its voters")

    def has_all_voters(self) -> bool:
        sizes = {f"region/{region}": len(nodes) for region, nodes in self.nodes.items()}
        sizes["cluster"] = sum(sizes.values())
        voters = {group["name"]: len(group["voters"]) for group in self.status()["groups"]}
        return all(voters.get(name, 0) >= (3 if size >= 3 else 1) for name, size in sizes.items())

    def outside(self, region: str) -> list[Machine]:
        return [node for name, nodes in self.nodes.items() if name != region for node in nodes]
