"""Reboots, power cuts and link faults on a three-node gVisor cluster that install.sh created."""

import re

from machines import network
from three_nodes import ThreeNodeTest

BOOT_ID = "cat /proc/sys/kernel/random/boot_id"


def ping(source, target, count=3):
    """Returns the round-trip time of each reply, in milliseconds."""
    output = source.attempt(f"ping -n -c {count} -i 0.005 -W 1 {target.address}").stdout
    assert f"{count} packets transmitted" in output, output
    return [float(time) for time in re.findall(r"time=([\d.]+) ms", output)]


class Reboots(ThreeNodeTest):
    def test_reboots_keep_saved_files_and_paused_processes(self):
        for node in (self.second, self.third):
            name = f"on-{node.name}"
            self.create_sandbox(name, node)
            boot_id = node.output(BOOT_ID)
            node.run("""echo kept >unsynced; touch /run/leftover; mount -t tmpfs leftover /mnt
                systemd-run --unit leftover sleep infinity""")

            node.reboot()

            self.assertNotEqual(node.output(BOOT_ID), boot_id)
            self.assertEqual(node.output("cat unsynced"), "kept")
            self.assertNotIn("leftover", node.output("ls /run; cat /proc/mounts; ls -R /sys/fs/cgroup || true"))
            self.assertIn("Stopped atoll-node", node.output("journalctl --boot -1 --unit atoll-node"))
            self.wait_until_healthy()
            self.assert_has_file(name)

        self.create_sandbox("paused", self.second)
        self.admin.run("atoll sandbox exec paused 'setsid nohup sleep 7777 >/dev/null 2>&1 &'")
        pid = self.admin.eventually("atoll sandbox exec paused 'pgrep -x sleep'")
        self.pause("paused")

        self.second.shut_down()
        self.second.boot()

        self.second.eventually("systemctl is-active atoll-node")
        self.wait_until_healthy()
        self.admin.eventually("atoll sandbox start paused")
        self.assertEqual(self.admin.eventually("atoll sandbox exec paused 'pgrep -x sleep'"), pid)


class PowerCuts(ThreeNodeTest):
    shares_layers = False

    def test_power_cuts_lose_unsynced_writes_but_no_saved_data(self):
        self.create_sandbox("web", self.second)
        self.second.run("echo old >file; sync file; echo new | dd of=file conv=notrunc")

        self.second.cut_power()

        self.assert_has_file("web")
        self.assertEqual(self.info("web")["lastTermination"]["reason"], "node_lost")
        self.second.boot()
        self.assertEqual(self.second.output("cat file"), "old")
        self.wait_until_healthy()
        self.admin.run("atoll sandbox label web acknowledged=yes")

        for node in self.nodes:
            node.cut_power()
        for node in self.nodes:
            node.boot()

        self.wait_until_healthy()
        self.assertEqual(self.info("web")["labels"]["acknowledged"], "yes")
        self.assert_has_file("web")
        self.assertEqual(self.info("web")["lastTermination"]["reason"], "node_restarted")


class LinkFaults(ThreeNodeTest):
    def test_sandboxes_stay_reachable_during_link_faults(self):
        first, second, third = self.nodes
        self.create_sandbox("web", second)

        with self.subTest("delay"), network.delay(first, second, round_trip_ms=100):
            self.assertGreaterEqual(min(ping(first, second)), 100)
            self.assertLess(min(ping(first, second, 20)), 150)
            self.assertLess(min(ping(first, third, 20)), 50)
            self.assert_has_file("web")
        self.assertLess(min(ping(first, second, 20)), 50)

        with self.subTest("packet loss"), network.loss(second, percent=5):
            # A request and its reply both arrive with a probability of 90 %.
            self.assertIn(len(ping(first, second, 400)), range(320, 395))
            self.assert_has_file("web")

        with self.subTest("one pair is cut"), network.cut(first, third):
            self.assertFalse(ping(first, third))
            self.assertTrue(ping(first, second) and ping(third, second))
            self.assert_has_file("web", via=second)
        self.assertTrue(ping(first, third))
        self.wait_until_healthy()

        self.create_sandbox("moved", third)
        with self.subTest("one machine is cut"), network.cut(third):
            self.assertFalse(ping(first, third) or ping(third, second))
            self.assert_has_file("moved")
            self.assertEqual(self.health()[third.name], "down")
        self.wait_until_healthy()
        self.assert_has_file("moved", via=third)
