"""Packs the client-only binary as a tarball or zip archive, and as a wheel for pipx and uvx.

    pack_client.py BINARY RUST_TARGET VERSION DIRECTORY

Both install it under the name `atoll`.
"""

import base64
import hashlib
import io
import stat
import sys
import tarfile
import time
import zipfile
from pathlib import Path

LICENCE = Path(__file__).resolve().parents[2] / "LICENSE"
# The archive's platform and the wheel's platform tags. A static binary runs with either C library.
PLATFORMS = {
    "x86_64-unknown-linux-gnu": ("linux-amd64", ["manylinux_2_17_x86_64", "musllinux_1_1_x86_64"]),
    "aarch64-unknown-linux-gnu": ("linux-arm64", ["manylinux_2_17_aarch64", "musllinux_1_1_aarch64"]),
    "x86_64-apple-darwin": ("macos-amd64", ["macosx_10_14_x86_64"]),
    "aarch64-apple-darwin": ("macos-arm64", ["macosx_11_0_arm64"]),
    "x86_64-pc-windows-gnu": ("windows-amd64", ["win_amd64"]),
}


def mode_of(name: str) -> int:
    return 0o755 if Path(name).stem == "atoll" else 0o644


def write_tarball(path: Path, files: dict[str, bytes]) -> None:
    with tarfile.open(path, "w:gz") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode, member.mtime = len(content), mode_of(name), int(time.time())
            archive.addfile(member, io.BytesIO(content))


def write_zip(path: Path, files: dict[str, bytes]) -> None:
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in files.items():
            member = zipfile.ZipInfo(name)
            member.external_attr = (stat.S_IFREG | mode_of(name)) << 16
            archive.writestr(member, content, zipfile.ZIP_DEFLATED)


def record_line(name: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return f"{name},sha256={digest},{len(content)}\n"


def write_wheel(directory: Path, program: str, binary: bytes, version: str, platforms: list[str]) -> None:
    package = f"atoll_cli-{version}"
    info = f"{package}.dist-info"
    metadata = f"Metadata-Version: 2.1\nName: atoll-cli\nVersion: {version}\nLicense: Apache-2.0\n"
    metadata += "Summary: The command-line client and MCP server for Atoll sandboxes\n"
    tags = "".join(f"Tag: py3-none-{platform}\n" for platform in platforms)
    files = {
        f"{package}.data/scripts/{program}": binary,
        f"{info}/LICENSE": LICENCE.read_bytes(),
        f"{info}/METADATA": metadata.encode(),
        f"{info}/WHEEL": f"Wheel-Version: 1.0\nGenerator: atoll\nRoot-Is-Purelib: false\n{tags}".encode(),
    }
    record = "".join(record_line(name, content) for name, content in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    write_zip(directory / f"{package}-py3-none-{'.'.join(platforms)}.whl", files)


def main(binary: Path, target: str, version: str, directory: Path) -> None:
    if target not in PLATFORMS:
        sys.exit(f"error: cannot pack the client for {target}; the targets are: {', '.join(PLATFORMS)}")
    platform, tags = PLATFORMS[target]
    content = binary.read_bytes()
    program = f"atoll{binary.suffix}"
    files = {program: content, "LICENSE": LICENCE.read_bytes()}
    if platform.startswith("windows"):
        write_zip(directory / f"atoll-cli-{version}-{platform}.zip", files)
    else:
        write_tarball(directory / f"atoll-cli-{version}-{platform}.tar.gz", files)
    write_wheel(directory, program, content, version, tags)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], sys.argv[3], Path(sys.argv[4]))
