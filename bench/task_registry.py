"""A read-only registry for the images of task_images.py. It counts what it serves, and can fail."""

import enum
import itertools
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from task_images import EVALUATION_LAYERS, MANIFEST, LayerSource, TaskImages, digest_of

# While the registry limits requests, it refuses one in this many.
REFUSED_EVERY = 10


class Health(enum.Enum):
    UP = enum.auto()
    LIMITING = enum.auto()
    DOWN = enum.auto()


class Registry(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, sources: Sequence[LayerSource], address: str) -> None:
        super().__init__((address, 0), Handler)
        self.images, self.health, self.requests = TaskImages(sources), Health.UP, itertools.count()
        # The digest and size of each download of a blob.
        self.downloads: list[tuple[str, int]] = []

    def image(self, number: int) -> str:
        return f"127.0.0.1:{self.server_port}/tasks:{number}"

    def served_and_unique_bytes(self) -> tuple[int, int]:
        return sum(size for _, size in self.downloads), sum(dict(self.downloads).values())


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Registry

    def do_GET(self) -> None:
        registry = self.server
        *_, kind, name = self.path.split("/")
        if registry.health is Health.DOWN:
            self.close_connection = True
        elif registry.health is Health.LIMITING and next(registry.requests) % REFUSED_EVERY == 0:
            self.respond(HTTPStatus.TOO_MANY_REQUESTS, b"", {"Retry-After": "1"})
        elif kind == "manifests" and (manifest := registry.images.manifest(name)):
            headers = {"Content-Type": MANIFEST, "Docker-Content-Digest": digest_of(manifest)}
            self.respond(HTTPStatus.OK, manifest, headers)
        elif kind == "blobs" and name in registry.images.blobs:
            blob = registry.images.blobs[name]()
            if self.command == "GET":
                registry.downloads.append((name, len(blob)))
            self.respond(HTTPStatus.OK, blob, {})
        else:
            self.respond(HTTPStatus.OK if self.path == "/v2/" else HTTPStatus.NOT_FOUND, b"{}", {})

    def do_HEAD(self) -> None:
        self.do_GET()

    def respond(self, status: HTTPStatus, body: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def start_registry(
    sources: Sequence[LayerSource] = EVALUATION_LAYERS, address: str = "127.0.0.1"
) -> Iterator[Registry]:
    with Registry(sources, address) as registry:
        thread = threading.Thread(target=registry.serve_forever)
        thread.start()
        try:
            yield registry
        finally:
            registry.shutdown()
            thread.join()
