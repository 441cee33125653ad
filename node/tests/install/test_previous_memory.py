"""Memory that the previous release has saved resumes on a node that never had that release's gVisor."""

import os

from machines import INSTALL, BindMount, ClusterTest, DebianMachine, wait_until
from test_install import ARCH, DEPENDENCIES


class PreviousMemory(ClusterTest):
    def test_resumes_on_a_node_that_joined_after_the_upgrade(self):
        old = DebianMachine(12)
        old.bind_mounts.append(BindMount(os.environ["ATOLL_PREVIOUS_PACKAGES"], "/srv/previous"))
        self.admin = self.boot(old)
        old.run(f"{DEPENDENCIES}; dpkg -i /srv/previous/*.deb /srv/release/atoll-base_*_{ARCH}.deb")
        key = old.output("atoll cluster init --enable --isolation gvisor --region eu")
        pids = {name: self.create_with_process(name) for name in ("paused", "running", "checkpointed")}
        old.run("atoll sandbox pause paused")
        old.run("""atoll api -X POST sandbox/checkpointed/checkpoints -f name=before
            atoll sandbox exec checkpointed 'pkill -x sleep'""")

        old.run(INSTALL)
        wait_until(lambda: "All nodes are upgraded" in old.attempt("atoll cluster upgrade-status").stdout)
        new = self.join("eu")
        old.run(f"atoll node leave {old.name}")
        old.cut_power()

        new.run(f"echo {key} | atoll login http://127.0.0.1:9100")
        new.eventually("atoll sandbox start paused")
        new.eventually("atoll api -X POST sandbox/checkpointed/checkpoints/before/restore")
        for name, pid in pids.items():
            self.assertEqual(new.eventually(f"atoll sandbox exec {name} 'pgrep -x sleep'"), pid, name)

    def create_with_process(self, name):
        self.admin.eventually(f"atoll sandbox create --name {name}")
        self.admin.eventually(f"atoll sandbox exec {name} 'setsid nohup sleep 7777 >/dev/null 2>&1 &'")
        return self.admin.eventually(f"atoll sandbox exec {name} 'pgrep -x sleep'")
