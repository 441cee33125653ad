"""Nodes behind one-to-one NAT, whose public addresses do not work within their own network."""

from machines import ClusterTest


def private(machine):
    return machine.address.replace("192.0.2.", "10.99.0.")


def public(machine):
    return machine.address.replace("192.0.2.", "198.51.100.")


class Nat(ClusterTest):
    def translated_machine(self, outsider):
        """Only `outsider` has a route to the public address, and it has none to the private address."""
        machine = self.machine()
        machine.run(f"ip address add {private(machine)}/24 dev eth0")
        machine.run(f"""nft 'table ip cloud {{ chain inbound {{ type nat hook prerouting priority -100;
            ip daddr {public(machine)} dnat to {private(machine)}; }}; }}'""")
        outsider.run(f"ip route add {public(machine)} via {machine.address}")
        return machine

    def test_a_region_uses_private_addresses_and_other_regions_use_public_addresses(self):
        outsider = self.create_cluster()
        first, second = self.translated_machine(outsider), self.translated_machine(outsider)
        first.run(f"{self.join_line('us')} --address {private(first)} --public-address {public(first)}")
        self.wait_until_ready(first)
        line = self.join_line("us")

        refusal = second.fails(f"{line} --address {public(second)}")
        self.assertIn(f"{first.name} cannot reach this machine at {public(second)}:9103", refusal)

        line += f" --address {private(second)} --public-address {public(second)}"
        second.run(f"""nft 'table ip test {{ chain output {{ type filter hook output priority 0;
            ip daddr {private(first)} udp dport 9103 drop; }}; }}'""")
        self.assertIn(f"{second.name} cannot reach {first.name} at {private(first)}:9103", second.fails(line))
        self.assertNotIn(second.name, self.health())
        second.run("nft delete table ip test")

        second.run(line)
        self.wait_until_ready(second)
        outsider.eventually(f"curl --fail --cacert /var/lib/atoll/ca.pem https://{public(second)}:9101/api/health")

    def test_a_translated_address_is_advertised_but_not_bound(self):
        machine = self.machine()

        machine.run(f"atoll cluster init --region eu --data-dir /var/lib/other --address {public(machine)}")

        config = machine.output("cat /var/lib/other/node.toml")
        self.assertIn('mesh = "0.0.0.0:9103"', config)
        self.assertIn(f'mesh = "{public(machine)}:9103"', config)
