"""A host of the internet: repeats the headers and body of each request, and prints them.

Arguments: its certificate, and the key."""

import http.server
import json
import ssl
import sys


class Host(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        seen = json.dumps({"path": self.path, "headers": dict(self.headers), "body": body})
        print(seen, flush=True)
        self.send_response(200)
        self.send_header("content-length", str(len(seen.encode())))
        self.end_headers()
        self.wfile.write(seen.encode())

    do_GET = do_POST

    def log_message(self, *_: object) -> None:
        pass


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(*sys.argv[1:])
class Server(http.server.ThreadingHTTPServer):
    def handle_error(self, *_: object) -> None:
        """Clients that do not trust us go away."""


server = Server(("", 443), Host)
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
