"""Tests the git calls with Git LFS, and in repositories whose layout is unusual."""

import base64
import hashlib
import uuid
from pathlib import Path

from sandbox_case import SandboxCase, main

URL = "http://127.0.0.1:8000/private.git"
LOGIN = {"username": "me", "password": uuid.uuid4().hex}
BASIC = base64.b64encode(":".join(LOGIN.values()).encode()).decode()
STATES = {"Unmodified": " ", "Untracked": "?", "Modified": "M", "Added": "A", "Deleted": "D", "Renamed": "R"}


class GitCalls(SandboxCase):
    @classmethod
    def setUpClass(cls):
        cls.create()
        cls.git = cls.sandbox.git
        cls.git.configure_user("Me", "me@example.org")

    def commit(self, path, *files):
        self.git.add(path, list(files))
        return self.git.commit(path, "message", "Me", "me@example.org").sha

    def commit_large_file(self, path, content):
        self.sandbox.fs.upload_file(content.encode(), f"{path}/large.bin")
        return self.commit(path, ".")

    def test_private_repository_with_lfs(self):
        self.sandbox.fs.upload_file(Path(__file__).with_name("lfs_server.py").read_bytes(), "/tmp/server.py")
        self.shell(f"""
            git init -q --bare -b main /tmp/served/private.git
            setsid python3 /tmp/server.py {hashlib.sha256(f"Basic {BASIC}".encode()).hexdigest()} >/tmp/log 2>&1
            git init -q -b main first && git -C first remote add origin {URL}
            echo '*.bin filter=lfs -text' > first/.gitattributes""")
        old = self.commit_large_file("first", "old")
        self.commit_large_file("first", "new")
        self.git.push("first", **LOGIN)
        stored = self.shell(f"cd /tmp/served/private.git; git tag v1 {old}; git show main:large.bin")
        self.assertIn(f"oid sha256:{hashlib.sha256(b'new').hexdigest()}", stored)

        for path, options, expected in [
            ("tag", {"branch": "v1"}, b"old"),
            ("commit", {"commit_id": old, "depth": 1}, b"old"),
            ("shallow", {"depth": 1}, b"new"),
        ]:
            with self.subTest(path):
                self.git.clone(URL, path, **options, **LOGIN)
                self.assertEqual(self.sandbox.fs.download_file(f"{path}/large.bin"), expected)
        self.commit_large_file("shallow", "newest")
        self.git.push("shallow", **LOGIN)
        self.git.pull("first", **LOGIN)
        self.assertEqual(self.sandbox.fs.download_file("first/large.bin"), b"newest")
        search = f"grep -rlsF -D skip -e {LOGIN['password']} -e {BASIC} ~ /tmp /var/tmp /dev/shm /etc/gitconfig || true"
        self.assertEqual(self.shell(search), "")

    def test_sparse_checkout_worktree_and_submodule(self):
        self.shell("""
            git init -q -b main full && cd full && mkdir in out && echo 1 | tee in/a in/b out/c
            git add . && git commit -qm first
            git clone -q --sparse . ../sparse && git -C ../sparse sparse-checkout set --sparse-index in
            git worktree add -q ../tree
            git -c protocol.file.allow=always submodule -q add "$PWD" module && git commit -qm module""")
        for path, branch in [("sparse", "main"), ("tree", "tree"), ("full/module", "main")]:
            with self.subTest(path):
                self.assertEqual(self.git.status(path).file_status, [])
                self.shell(f"cd {path}; echo 2 | tee in/a in/b in/new")
                self.commit(path, "in/b")
                self.git.add(path, ["in/a"])
                self.assert_status(path, branch, ["M  in/a", "?? in/new"])
        self.assert_status("full", "main", [" M module"])

    def assert_status(self, path, branch, expected):
        status = self.git.status(path)
        lines = [
            f"{STATES[file.staging.value]}{STATES[file.worktree.value]} {file.name}" for file in status.file_status
        ]
        self.assertEqual((status.current_branch, lines), (branch, expected))
        self.assertEqual(lines, self.shell(f"git -C {path} status --porcelain").splitlines())


main()
