"""The files that a sandbox or volume may have, according to the failure table in docs/reference/failures.md.

Each write is atomic and leads to a new version. Only a failover may return to an older version, and then neither to
one before the last save nor to one before the checkpoint that it reports. This module does no I/O.
"""

import math
from dataclasses import dataclass


class WrongFiles(Exception):
    pass


@dataclass
class Version:
    # The digest of each file, by name.
    files: dict[str, str]
    # Infinite if the call failed, in which case it may or may not have had its effect.
    acknowledged_at: float = math.inf


class FileModel:
    def __init__(self, files=None):
        # The first version is the newest one that is known to be saved.
        self.versions = [Version(dict(files or {}), -math.inf)]

    @property
    def files(self):
        return self.versions[-1].files

    def begin(self, files):
        """Records a call that is about to replace the files with these."""
        assert self.versions[-1].acknowledged_at < math.inf, "the files must be verified after a failed call"
        self.versions.append(Version(dict(files)))

    def begin_write(self, name, digest):
        """Records a call that is about to write a file, or to delete it if the digest is None."""
        self.begin({key: value for key, value in {**self.files, name: digest}.items() if value is not None})

    def acknowledge(self, now):
        self.versions[-1].acknowledged_at = now

    def mark_saved(self):
        assert self.versions[-1].acknowledged_at < math.inf, "the files must be verified after a failed call"
        del self.versions[:-1]

    def verify(self, found, now, restored_from=None):
        """Compares the files with those that were found, and returns how many acknowledged writes were lost.

        `restored_from` is the time of the checkpoint, if there was a failover since the last comparison.
        """
        required_until = now if restored_from is None else restored_from
        required = [index for index, version in enumerate(self.versions) if version.acknowledged_at <= required_until]
        oldest = max(required, default=0)
        matches = [index for index, version in enumerate(self.versions) if version.files == found]
        if not matches:
            raise WrongFiles(f"these files never existed since the last save: {self.difference(found)}")
        if matches[-1] < oldest:
            reason = "without a failover" if restored_from is None else "although they precede the restored checkpoint"
            raise WrongFiles(f"{oldest - matches[-1]} writes were lost {reason}: {self.difference(found)}")
        lost = sum(version.acknowledged_at < math.inf for version in self.versions[matches[-1] + 1 :])
        del self.versions[matches[-1] + 1 :]
        self.acknowledge(min(self.versions[-1].acknowledged_at, now))
        return lost

    def difference(self, found):
        names = sorted(name for name in {*found, *self.files} if found.get(name) != self.files.get(name))
        return "; ".join(f"{name} is {found.get(name)} instead of {self.files.get(name)}" for name in names)
