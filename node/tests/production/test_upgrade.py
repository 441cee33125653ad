"""A rolling upgrade from the previous release with install.sh, followed by reboots."""

import os
import time

from deployment import Deployment
from modeled import Files
from test_shutdowns import Writer


class Upgrade(Deployment):
    def test_no_file_commit_or_process_is_lost(self):
        postgres = Writer(self, "postgres", "postgres /opt/postgresql/bin", archive=os.environ["ATOLL_POSTGRESQL"])
        started = time.monotonic()

        self.upgrade()

        postgres.check()
        for writer in postgres, *(database.writer for database in self.databases):
            print(f"{writer.name}: the longest gap between two commits was {writer.longest_gap_s(started):.1f} s")
        self.verify_and_change([Files(self, region, "paused") for region in self.nodes])

        # These processes still run on the previous release's gVisor.
        for database in self.databases:
            database.node.reboot()
            self.wait_until_healed()
            self.verify_and_change(self.modeled)
        postgres.check()
