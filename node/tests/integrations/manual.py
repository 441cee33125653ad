"""Tests a page in docs/integrations."""

import re
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

INTERPRETERS = {"bash": ["bash", "-euo", "pipefail", "-c"], "python": [sys.executable, "-c"]}


class Page:
    def __init__(self, name):
        self.text = (Path(__file__).parents[3] / "docs/integrations" / name).read_text()
        self.blocks = re.findall(r"^```(\w+)\n(.*?)^```", self.text, re.DOTALL | re.MULTILINE)

    def block(self, language):
        """Returns the page's only code block in this language."""
        [code] = [code for other, code in self.blocks if other == language]
        return code

    def check(self, directory):
        """Checks the page's package versions, and compares each example's output with the block that follows it."""
        for package, documented in re.findall(r"([\w-]+)(?:\[\w+\])?==([\d.]+)", self.text):
            assert version(package) == documented, package
        examples = [index for index, (language, _) in enumerate(self.blocks) if language in INTERPRETERS]
        assert examples
        for index in examples:
            (language, code), (_, expected) = self.blocks[index : index + 2]
            command = [*INTERPRETERS[language], code]
            result = subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
            assert (result.returncode, result.stdout.strip()) == (0, expected.strip()), result

    def mark_known_failure(self, test):
        """Requires the test to fail if the page lists it as a known failure."""
        if row := re.search(rf"^\| `{test.originalname}` \| (.+) \|$", self.text, re.MULTILINE):
            test.add_marker(pytest.mark.xfail(reason=row[1]))
