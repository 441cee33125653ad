"""Serves /tmp/served over git's smart HTTP protocol and the Git LFS batch API, behind Basic authentication.

The argument is the SHA-256 hash of the Authorization header, so that this server's files do not hold the password.
"""

import hashlib
import json
import os
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

ROOT = Path("/tmp/served")


class Handler(BaseHTTPRequestHandler):
    def respond(self, status, headers, body=b""):
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def serve(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if hashlib.sha256(self.headers.get("Authorization", "").encode()).hexdigest() != sys.argv[1]:
            self.respond(401, {"WWW-Authenticate": 'Basic realm="git"'})
        elif self.path.endswith("/info/lfs/objects/batch"):
            self.batch(json.loads(body))
        elif "/info/lfs/" in self.path:
            self.respond(404, {})
        elif self.command == "PUT":
            (ROOT / self.path[1:]).write_bytes(body)
            self.respond(200, {})
        elif self.path.startswith("/lfs-"):
            self.respond(200, {}, (ROOT / self.path[1:]).read_bytes())
        else:
            self.git(body)

    do_GET = do_POST = do_PUT = serve

    def batch(self, request):
        for item in request["objects"]:
            item["actions"] = {request["operation"]: {"href": f"http://{self.headers['Host']}/lfs-{item['oid']}"}}
        response = json.dumps({"objects": request["objects"]}).encode()
        self.respond(200, {"Content-Type": "application/vnd.git-lfs+json"}, response)

    def git(self, body):
        path, _, query = self.path.partition("?")
        variables = {
            "GIT_PROJECT_ROOT": ROOT,
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            "REMOTE_USER": "me",
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
        }
        output = subprocess.check_output(["git", "http-backend"], input=body, env={**os.environ, **variables})
        head, _, content = output.partition(b"\r\n\r\n")
        self.respond(200, dict(line.split(": ", 1) for line in head.decode().splitlines()), content)


server = ThreadingHTTPServer(("127.0.0.1", 8000), Handler)
# The command returns once the port is open.
if os.fork() == 0:
    server.serve_forever()
