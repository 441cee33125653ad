"""Reads and writes the files in cases/. README.md describes their format."""

import platform
import re
from dataclasses import dataclass
from pathlib import Path

DIRECTORY = Path(__file__).parent / "cases"
# Editors and git would change or hide these characters.
CHARACTERS = {"<BOM>": "\ufeff", "<CR>": "\r", "<TAB>": "\t", "<SPACE>": " "}
ON_ARM = {"amd64/v1": "arm64/v8", "amd64": "arm64", "x86_64": "aarch64"}


@dataclass
class Case:
    title: str
    source: str
    sections: dict[str, str]

    @property
    def name(self):
        return self.title.split()[0]

    @property
    def image(self):
        return f"case-{self.name}"

    @property
    def clients(self):
        return self.title.split()[1:] or ["api"]

    @property
    def bases(self):
        """The images of the other cases that the Dockerfile names, starting with the one in the last FROM."""
        in_from = re.findall(r"^FROM .*\b(case-[a-z-]+)", self.source, re.MULTILINE)
        return list(dict.fromkeys(in_from[::-1] + re.findall(r"\bcase-[a-z-]+", self.source)))

    @property
    def expected(self):
        differing = (text for title, text in self.sections.items() if title.startswith("atoll: "))
        return decode(next(differing, self.sections["buildkit"]))

    def dockerfile(self, url):
        return decode(self.source).replace("<URL>", url)

    def files(self):
        """The files that this case adds to the build context."""
        return {title: decode(text) for title, text in self.sections.items() if title.endswith(".dockerignore")}


def decode(text):
    for old, new in (CHARACTERS | (ON_ARM if platform.machine() == "aarch64" else {})).items():
        text = text.replace(old, new)
    return text


def read(path):
    def split(marker, text):
        head, *rest = re.split(rf"^{marker} (.*)\n", text, flags=re.MULTILINE)
        return head, dict(zip(rest[::2], rest[1::2], strict=True))

    _, blocks = split("===", path.read_text())
    return [Case(title, *split("---", block.rstrip("\n") + "\n")) for title, block in blocks.items()]


def write(path, cases):
    def block(case):
        return f"=== {case.title}\n{case.source}" + "".join(f"--- {k}\n{v}" for k, v in case.sections.items())

    path.write_text("\n".join(map(block, cases)))


def read_all():
    """Returns the cases by file. Bases precede the cases that use them."""
    return {path: read(path) for path in sorted(DIRECTORY.glob("*.txt"), key=lambda path: (path.stem != "bases", path))}
