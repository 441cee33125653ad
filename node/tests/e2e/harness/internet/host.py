"""A host of the internet: repeats the headers and body of each request, and prints them.
It serves HTTP and HTTPS on two ports each, and resolves every name to its own address.
The directory `mirror` beside the certificate is served as `/mirror/` and by git's protocol.

Arguments: its certificate, and the key."""

import http.server
import json
import os
import socket
import ssl
import subprocess
import sys
import threading


class Host(http.server.SimpleHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        seen = json.dumps({"path": self.path, "headers": dict(self.headers), "body": body})
        print(seen, flush=True)
        self.send_response(200)
        self.send_header("content-length", str(len(seen.encode())))
        self.end_headers()
        self.wfile.write(seen.encode())

    def do_GET(self) -> None:
        if self.path.startswith("/mirror/"):
            super().do_GET()
        else:
            self.do_POST()

    def log_message(self, *_: object) -> None:
        pass


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(*sys.argv[1:])
class Server(http.server.ThreadingHTTPServer):
    def handle_error(self, *_: object) -> None:
        """Clients that do not trust us go away."""


def serve_dns(listener: socket.socket) -> None:
    one_answer = bytes.fromhex("8180 0001 0001 0000 0000")
    record = bytes.fromhex("c00c 0001 0001 0000003c 0004") + socket.inet_aton("203.0.113.10")
    while True:
        query, client = listener.recvfrom(1500)
        question = query[12 : query.index(0, 12) + 5]
        listener.sendto(query[:2] + one_answer + question + record, client)


def serve_git(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as client:
            command = ["git", "daemon", "--inetd", "--export-all", "--base-path=mirror"]
            subprocess.run(command, stdin=client.fileno(), stdout=client.fileno(), check=False)


os.chdir(os.path.dirname(os.path.abspath(sys.argv[1])))
dns = socket.socket(type=socket.SOCK_DGRAM)
dns.bind(("", 53))
threading.Thread(target=serve_dns, args=[dns], daemon=True).start()
for port in [80, 8080, 443, 8443]:
    server = Server(("", port), Host)
    if port in [443, 8443]:
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()
serve_git(socket.create_server(("", 9418)))
