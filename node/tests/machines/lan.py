"""The machines' network and its faults.

Faults are nftables rules on the bridge that scripts/machines.sh creates. They are outside the machines, so they survive
reboots and firewall reloads.
"""

import itertools
import math
from contextlib import contextmanager

from .delay import DelayLine
from .host import run

BRIDGE = "lan"
# The address of the bridge, and so of the test process.
GATEWAY = "192.0.2.254"
# ARP always passes, so that senders see timeouts instead of "No route to host", as on a routed network.
RULESET = """
table bridge faults; delete table bridge faults
table netdev delays; delete table netdev delays
table bridge faults {
    chain sent { type filter hook prerouting priority 0; ether type arp accept; }
    chain received { type filter hook postrouting priority 0; ether type arp accept; }
}
table netdev delays
"""
LOSS_RESOLUTION = 1_000_000


def as_list(side: object) -> list:
    return list(side) if isinstance(side, list | tuple) else [side]


def pairs(senders: object, receivers: object) -> list[tuple]:
    return list(itertools.product(as_list(senders), as_list(receivers)))


class Network:
    """In each fault, `machine` and `peer` may also be lists of machines."""

    def __init__(self):
        self.connected, self.drop_rules, self.delay_lines = set(), [], {}

    def connect(self, machine):
        # A fixed MAC address keeps the neighbours' caches valid after a reboot. With segmentation offload, a rule would
        # drop up to 64 packets at once.
        peer = f"peer name eth0 address {machine.mac} gso_max_segs 1 netns {machine.pid}"
        run(*f"ip link add {machine.name} master {BRIDGE} up type veth {peer}".split())
        self.connected.add(machine)
        self._apply()
        commands = f"""link set lo up
            address add {machine.address}/24 dev eth0
            link set eth0 up
            route add default via {GATEWAY}"""
        run(*machine.enter_network(), "ip", "-batch", "-", input=commands)

    def disconnect(self, machine):
        self.connected.discard(machine)
        # After a shutdown, the kernel may already have deleted the link with its namespace.
        run("ip", "link", "delete", machine.name, check=False)

    def cut(self, machine, peer=None):
        """Drops all packets of `machine`, or only those to and from `peer`, until the context exits."""
        return self._drop(machine, peer, "")

    def loss(self, machine, peer=None, *, percent):
        """Like `cut`, but drops each packet with this probability."""
        threshold = round(LOSS_RESOLUTION * percent / 100)
        return self._drop(machine, peer, f"numgen random mod {LOSS_RESOLUTION} < {threshold}")

    @contextmanager
    def delay(self, machine, peer, *, round_trip_ms, mbit_per_s=math.inf):
        """Puts a slow link between two sides, until the context exits. A side's machines share its rate."""
        shape = round_trip_ms / 2000, mbit_per_s * 1e6
        with self._delay_one_way(pairs(machine, peer), *shape), self._delay_one_way(pairs(peer, machine), *shape):
            yield

    @contextmanager
    def _delay_one_way(self, paths: list[tuple], delay_s: float, bits_per_s: float):
        name = "-".join(machine.name for machine in paths[0])
        assert self.delay_lines.keys().isdisjoint(paths), f"the link {name} overlaps another delay"
        with DelayLine(name, BRIDGE, delay_s, bits_per_s) as line:
            self.delay_lines.update(dict.fromkeys(paths, line))
            try:
                self._apply()
                yield
            finally:
                for path in paths:
                    del self.delay_lines[path]
                self._apply()

    @contextmanager
    def _drop(self, machine, peer, condition):
        if peer is not None:
            paths = pairs(machine, peer) + pairs(peer, machine)
            matches = [f"received ether saddr {a.mac} oifname {b.name}" for a, b in paths]
        else:
            matches = [f"sent ether saddr {each.mac}" for each in as_list(machine)]
            matches += [f"received oifname {each.name}" for each in as_list(machine)]
        rules = "\n".join(f"add rule bridge faults {match} {condition} drop" for match in matches)
        self.drop_rules.append(rules)
        try:
            self._apply()
            yield
        finally:
            self.drop_rules.remove(rules)
            self._apply()

    def _apply(self):
        rules = [RULESET, *self.drop_rules]
        for (sender, receiver), line in self.delay_lines.items():
            if sender in self.connected:
                chain = f"netdev delays {sender.name}"
                rules.append(f"add chain {chain} {{ type filter hook ingress device {sender.name} priority 0; }}")
                rules.append(f"add rule {chain} ether type != arp ether daddr {receiver.mac} fwd to {line.name}")
        run("nft", "--file", "-", input="\n".join(rules) + "\n")


network = Network()
