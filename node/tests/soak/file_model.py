"""The files that a sandbox or volume may have. See docs/operate/durability.md.

Each write is atomic. An acknowledged write survives every fault, and one whose call has failed may or may not have had
its effect. This module does no I/O.
"""


class WrongFiles(Exception):
    pass


class FileModel:
    def __init__(self, files=None):
        # The digest of each file by name, without and with the call that has not been acknowledged.
        self.files, self.pending = dict(files or {}), None

    def begin(self, files):
        """Records a call that is about to replace the files with these."""
        assert self.pending is None, "the files must be verified after a failed call"
        self.pending = dict(files)

    def begin_write(self, name, digest):
        """Records a call that is about to write a file, or to delete it if the digest is None."""
        self.begin({key: value for key, value in {**self.files, name: digest}.items() if value is not None})

    def acknowledge(self):
        self.files, self.pending = self.pending, None

    def verify(self, found):
        """Compares the files with those that were found. The reply that listed them has acknowledged them."""
        if found not in (self.files, self.pending):
            names = sorted(name for name in {*found, *self.files} if found.get(name) != self.files.get(name))
            raise WrongFiles("; ".join(f"{it} is {found.get(it)} instead of {self.files.get(it)}" for it in names))
        self.files, self.pending = dict(found), None
