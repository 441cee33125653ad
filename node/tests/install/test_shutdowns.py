"""Clean shutdowns of installed machines, while clients commit to databases in sandboxes."""

import contextlib
import http.client
import itertools
import json
import os
import shutil
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

from machines import INSTALL, ClusterTest, wait_until
from three_nodes import ThreeNodeTest

ROLLING_REBOOTS = int(os.environ.get("ATOLL_ROLLING_REBOOTS", 10))
# These lines show which step of a move has caused a gap.
MOVE_LOG = "handed over|move failed|evacuated this node"


class Writer:
    """A sandbox whose service is writer.py, and a thread that keeps committing through the node `via`."""

    program = "writer.py"

    def __init__(self, test, name, arguments, options="", archive=None):
        self.test, self.name, self.via = test, name, test.admin
        self.commits = []
        admin = test.admin
        admin.run(f"atoll sandbox create {name} --public --auto-stop 0 {options}")
        self.upload(Path(__file__).with_name(self.program), "writer.py")
        if archive:
            self.upload(archive, "/dev/shm/files.tar")
            admin.run(f"atoll sandbox exec {name} 'sudo tar -xf /dev/shm/files.tar -C / && rm /dev/shm/files.tar'")
        admin.run(f"atoll service set {name} db --port 8000 --wait 0 -- python3 writer.py {arguments}")
        self.url = urlsplit(json.loads(admin.output(f"atoll api sandbox/{name}/ports/8000/preview-url"))["url"])
        self.tls = ssl.create_default_context(cadata=admin.output("cat /var/lib/atoll/ca.pem"))
        self.stopped = threading.Event()
        thread = threading.Thread(target=self.run)
        thread.start()
        test.addCleanup(thread.join)
        test.addCleanup(self.stopped.set)
        self.check()

    def upload(self, file, path):
        admin = self.test.admin
        shutil.copy(file, admin.root / "root/upload")
        sandbox = json.loads(admin.output(f"atoll sandbox info {self.name} --output json"))["id"]
        url = f"http://127.0.0.1:9100/toolbox/{sandbox}/files/upload?path={path}"
        admin.run(f"curl --fail-with-body --oauth2-bearer {self.test.key} --form file=@upload '{url}'")

    def run(self):
        while not self.stopped.wait(0.1):
            connection = http.client.HTTPSConnection(self.via.address, 9101, timeout=20, context=self.tls)
            with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
                connection.request("GET", self.url.path, headers={"Host": self.url.netloc})
                response = connection.getresponse()
                if response.status == 200:
                    self.commits.append((time.monotonic(), *json.load(response)))

    def check(self, processes=1):
        """Waits for new commits, and checks that none was lost. A commit whose response was lost may be there."""
        seen = len(self.commits)
        wait_until(lambda: len(self.commits) > seen + 1, description=f"{self.name} commits")
        _, writers, counts = zip(*self.commits.copy(), strict=True)
        self.test.assertEqual([pair for pair in itertools.pairwise(counts) if pair[0] >= pair[1]], [], self.name)
        if processes:
            self.test.assertEqual(len(set(writers)), processes, self.name)

    def longest_gap_s(self, since):
        return max(b[0] - a[0] for a, b in itertools.pairwise(self.commits.copy()) if b[0] > since)


class ThreeMachines(ThreeNodeTest):
    def owner(self, writer):
        node_id = self.info(writer.name)["runnerId"]
        [name] = [node["name"] for node in self.status()["nodes"] if node["id"] == node_id]
        return next(node for node in self.nodes if node.name == name)

    def test_rolling_reboots_lose_no_commit_and_restart_no_process(self):
        self.admin.run("atoll volume create data --size 1")
        writers = [
            Writer(self, "sqlite", "sqlite /data/db", "--volume data:/data"),
            Writer(self, "postgres", "postgres /opt/postgresql/bin", archive=os.environ["ATOLL_POSTGRESQL"]),
        ]
        # An unoptimized build needs most of a shutdown's time to replicate PostgreSQL's installation.
        self.admin.eventually("atoll api -X POST sandbox/postgres/backup")
        for moving in itertools.islice(itertools.cycle(writers), ROLLING_REBOOTS):
            node, started = self.owner(moving), time.monotonic()
            for writer in writers:
                writer.via = next(other for other in self.nodes if other is not node)

            node.shut_down("systemctl reboot")

            for writer in writers:
                writer.check()
            print(node.name, {writer.name: round(writer.longest_gap_s(started), 1) for writer in writers}, flush=True)
            node.boot()
            self.wait_until_healthy()
            print(node.attempt(f"journalctl --boot -1 --unit atoll-node | grep -E '{MOVE_LOG}'").stdout, flush=True)

    def test_a_shutdown_of_all_machines_loses_no_commit_and_restarts_no_process(self):
        writer = Writer(self, "sqlite", "sqlite db")

        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda node: node.shut_down(), self.nodes))
        for node in self.nodes:
            node.boot()
        writer.check()
        self.wait_until_healthy()

        # The owner shuts down without a quorum, and boots when the others could already have replaced it.
        writer.via = owner = self.owner(writer)
        others = [node for node in self.nodes if node is not owner]
        for node in [*others, owner]:
            node.shut_down()
        for node in others:
            node.boot()
        others[0].eventually("systemctl is-active atoll-node")
        time.sleep(10)
        owner.boot()
        writer.check()


class OneMachine(ClusterTest):
    def test_services_survive_reboots_power_cuts_and_a_reinstallation(self):
        machine = self.create_cluster()
        machine.run("atoll cluster isolation gvisor --minimum shared-kernel; atoll volume create data --size 1")
        resumed = Writer(self, "resumed", "sqlite /data/db", "--volume data:/data")
        restarted = Writer(self, "restarted", "sqlite db", "--label atoll/isolation=shared-kernel")

        machine.run("systemctl restart atoll-runner atoll-node")
        restarted.check()

        machine.reboot()
        resumed.check()
        restarted.check(processes=2)
        info = json.loads(machine.output("atoll sandbox info restarted --output json"))
        self.assertEqual(info["lastTermination"]["reason"], "node_restarted")

        machine.run("apt-get remove --yes atoll")
        self.assertNotRegex(machine.output("cat /proc/[0-9]*/cmdline || true"), "runsc|atoll-daemon")
        machine.run(INSTALL)
        machine.eventually("systemctl is-active atoll-runner && systemctl is-active atoll-node")
        resumed.check()
        restarted.check(processes=3)

        machine.cut_power()
        machine.boot()
        resumed.check(processes=2)
        restarted.check(processes=4)
