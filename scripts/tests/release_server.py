"""Serves a release's files for the tests of install.sh, and damages them on request."""

import contextlib
import shutil
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


@contextlib.contextmanager
def serve(directory, address="127.0.0.1", replaced=None, interrupted=()):
    """Yields the URL. `replaced` maps names to other contents, and downloads of `interrupted` names end halfway."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            path = directory / self.path[1:]
            content = (replaced or {}).get(path.name)
            if not path.is_file():
                self.send_error(404)
                return
            size = path.stat().st_size if content is None else len(content)
            self.send_response(200)
            self.send_header("Content-Length", str(size))
            self.end_headers()
            with path.open("rb") as file:
                if content is not None:
                    self.wfile.write(content)
                elif path.name in interrupted:
                    self.wfile.write(file.read(size // 2))
                else:
                    shutil.copyfileobj(file, self.wfile)

        def log_message(self, *arguments):
            pass

    with ThreadingHTTPServer((address, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.005]).start()
        try:
            yield f"http://{address}:{server.server_port}"
        finally:
            server.shutdown()
