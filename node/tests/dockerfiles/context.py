"""The build context of all cases, and an HTTP server with the same files."""

import bz2
import gzip
import io
import lzma
import tarfile
import threading
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

APPLETS = ["sh", "cat", "chmod", "chown", "env", "grep", "id", "ln", "ls", "mkdir", "mv", "rm", "sort", "stat", "touch"]
ACCOUNTS = {
    "etc/passwd": "root:x:0:0::/root:/bin/sh\napp:x:1000:1001::/home/app:/bin/sh\n",
    "etc/group": "root:x:0:\napp:x:1001:\nstaff:x:50:app\n",
}


def tar(entries, owner=(0, 0)):
    """A name may end with a mode, as in `bin/ 700`. Contents that start with `->` or `=>` are links."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for key, content in entries.items():
            name, _, mode = key.rpartition(" ") if key[-1].isdigit() and " " in key else (key, "", "")
            data = content.encode() if isinstance(content, str) else content
            info = tarfile.TarInfo(name)
            info.uid, info.gid = owner
            info.mode = int(mode or ("755" if name.endswith("/") else "644"), 8)
            if name.endswith("/"):
                info.type = tarfile.DIRTYPE
            elif data.startswith(b"->"):
                info.type, info.linkname, info.mode = tarfile.SYMTYPE, data[2:].decode(), 0o777
            elif data.startswith(b"=>"):
                info.type, info.linkname = tarfile.LNKTYPE, data[2:].decode()
            else:
                info.size = len(data)
            archive.addfile(info, io.BytesIO(data))
    return out.getvalue()


def without_magic(archive):
    """Converts an archive with one entry to the format of Unix V7."""
    header = bytearray(archive[:257].ljust(512, b"\0"))
    header[148:156] = b" " * 8
    header[148:156] = b"%06o\0 " % sum(header)
    return bytes(header) + archive[512:]


def zstd(data):
    """Returns a frame with one raw block."""
    return b"\x28\xb5\x2f\xfd\xa0" + len(data).to_bytes(4, "little") + (len(data) << 3 | 1).to_bytes(3, "little") + data


@cache
def binary_files():
    package = tar({"pkg/ 750": "", "pkg/run 4755": "run", "pkg/hard 4755": "=>pkg/run", "pkg/soft": "->run"}, (7, 8))
    directories = ["dev/", "etc/", "home/", "proc/", "root/ 700", "srv/ 750", "sys/", "tmp/ 1777", "usr/", "usr/bin/"]
    root = dict.fromkeys(directories, "") | ACCOUNTS | {"bin": "->usr/bin", "srv/old 600": "old"}
    busybox = Path("/bin/busybox").read_bytes()
    return {
        "root.tar": tar(root),
        "shell.tar": tar({"busybox 755": busybox} | dict.fromkeys(APPLETS, "->busybox")),
        "pkg.tar": package,
        "pkg.tar.gz": gzip.compress(package, mtime=0),
        "pkg.tar.xz": lzma.compress(package[:1024]) + lzma.compress(package[1024:]),
        "pkg.tar.bz2": bz2.compress(package[:1024]) + bz2.compress(package[1024:]),
        "pkg.tar.zst": zstd(package),
        "cut.tar.gz": gzip.compress(tar({"a": "a", "b": bytes(range(256)) * 400}), 0, mtime=0)[:50_000],
        "empty.tar": tar({}),
        "v7.tar": without_magic(tar({"v7": "v7"})),
        "dot.tar": tar({"./ 700": "", "./x": "x"}, (7, 8)),
        "bare.tar": tar({"tmp/x": "x", "new/y": "y"}, (7, 8)),
        "swap.tar": tar({"old/": "", "old/x": "x", "sub": "file"}),
        "text.gz": gzip.compress(b"text", mtime=0),
        "text.xz": lzma.compress(b"text" * 500),
        "text.bz2": bz2.compress(b"text"),
        "fake.bz2": b"BZh is not enough" * 50,
    }


def entries():
    return {
        ".git/": "",
        ".git/HEAD": "head",
        ".git/config": "config",
        "a.txt": "a",
        "b.txt 600": "b",
        "x[1].txt": "brackets",
        "with space": "space",
        "package.json": "{}",
        "link": "->src/main.py",
        "lib": "->src/sub",
        "repo.git/": "",
        "repo.git/HEAD": "bare",
        "src/ 750": "",
        "src/main.py": "main",
        "src/run.sh 755": "run",
        "src/dangling": "->/nowhere",
        "src/empty/": "",
        "src/sub/ 700": "",
        "src/sub/deep.py": "deep",
        "src/sub/note.md": "note",
        "tars/": "",
    } | {f"tars/{name}": data for name, data in binary_files().items()}


def write(directory, dockerfile, files):
    with tarfile.open(fileobj=io.BytesIO(tar(entries()))) as archive:
        archive.extraction_filter = lambda member, _: member
        archive.extractall(directory)
    for name, text in ({"Dockerfile": dockerfile} | files).items():
        (directory / name).write_bytes(text.encode())
        (directory / name).chmod(0o644)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        path = unquote(urlsplit(self.path).path)
        body = binary_files().get(path[1:], b"page")
        self.send_response(404 if path == "/missing" else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def serve():
    """Starts the server and returns its URL."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}"
