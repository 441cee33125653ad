"""Tests admission under memory pressure. Swap needs a VM: see scripts/vm/trials/overcommit.sh."""

from cluster import ApiError, ClusterTest, wait_until


class Pressure(ClusterTest):
    def limit_memory(self, mib):
        """Limits all sandboxes of the node together, without swap."""
        cgroup = next(self.dir.glob("data/*/runner.cgroup"))
        settings = {"max": f"{mib}M", "swap.max": "0", "limit_in_bytes": f"{mib}M", "memsw.limit_in_bytes": f"{mib}M"}
        for name, value in settings.items():
            if (file := cgroup / f"memory.{name}").exists():
                file.write_text(value)

    def test_creates_wait_while_memory_is_low(self):
        self.start_cluster()
        self.limit_memory(512)
        large = self.create()
        # The process stays busy, so that a host with swap does not reclaim it.
        self.execute(large, "setsid python3 -c 'heap = b\"x\" * (450 << 20)\nwhile True: pass' >/dev/null 2>&1 &")
        wait_until(lambda: self.call("GET", "/api/cluster")["nodes"][0]["load"]["fault"] == "is low on memory")

        self.assertRaisesRegex(ApiError, "is low on memory", self.create)
        queued = self.create(queueTimeout=10)
        self.assertIsNone(self.get(queued).get("runnerId"))
        self.delete(large)
        self.wait_for(queued, "started")
