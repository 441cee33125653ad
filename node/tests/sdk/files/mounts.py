"""Tests volumes that are mounted in each other and in the user's home."""

import time
import uuid

from daytona.v2 import VolumeMount
from daytona.v2.errors import SandboxTerminalStateError
from sandbox_case import SandboxCase, client, main

HOME = "/home/daytona"


class Mounts(SandboxCase):
    def setUp(self):
        self.volume = client.v0.volume.get(f"mounts-{uuid.uuid4().hex}", create=True)
        self.addCleanup(client.v0.volume.delete, self.volume)
        while client.v0.volume.get(self.volume.name).state != "ready":
            time.sleep(1)

    def mount(self, path, subpath, read_only=False):
        return VolumeMount(volume_id=self.volume.id, mount_path=path, subpath=subpath or None, read_only=read_only)

    def check(self, mounts, writable, read_only, probe):
        """Checks which directories the user can write to, before and after a restart."""
        sandbox = client.v0.get(client.v2.create(volumes=mounts).id)
        self.addCleanup(sandbox.delete)
        write = f"for dir in {' '.join(writable + read_only)}; do echo run 2>/dev/null >> $dir/file && echo $dir; done"
        self.assertEqual(sandbox.process.exec(write).result.split(), writable)
        sandbox.stop(timeout=240)
        sandbox.start(timeout=240)
        self.assertEqual(sandbox.process.exec(write).result.split(), writable)
        self.assertEqual(sandbox.process.exec(f"cat {probe}/file").result, "run\nrun\n")

    def test_nested_in_either_order_and_in_the_home(self):
        mounts = [
            self.mount("/team", "", read_only=True),
            self.mount("/team/members/a", "members/a"),
            # The outer subpath exists only because the inner mount creates it.
            self.mount("/other/members/b", "other/members/b"),
            self.mount("/other", "other", read_only=True),
            self.mount(f"{HOME}/.cache/pip", "pip"),
        ]
        writable = ["/team/members/a", "/other/members/b", HOME, f"{HOME}/.cache", f"{HOME}/.cache/pip"]
        self.check(mounts, writable, ["/team", "/team/members", "/other", "/other/members"], "/team/other/members/b")

    def test_as_the_home(self):
        mounts = [self.mount(f"{HOME}/.cache/pip", "pip"), self.mount(HOME, "home"), self.mount("/all", "", True)]
        self.check(mounts, [HOME, f"{HOME}/.cache", f"{HOME}/.cache/pip"], ["/all/pip"], "/all/pip")

    def test_missing_mount_point_in_a_read_only_volume(self):
        name = self.volume.name
        self.addCleanup(lambda: client.v0.get(name).delete())
        with self.assertRaises(SandboxTerminalStateError):
            client.v2.create(name=name, volumes=[self.mount("/team", "", True), self.mount("/team/new", "other")])
        self.assertIn("/team/new does not exist in the read-only volume", client.v0.get(name).error_reason)


main()
