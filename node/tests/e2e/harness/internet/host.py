"""A host of the internet: repeats the headers and body of each request, and prints them.
It serves HTTP and HTTPS, and resolves every name to its own address.

Arguments: its certificate, and the key."""

import http.server
import json
import socket
import ssl
import sys
import threading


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


def serve_dns(listener: socket.socket) -> None:
    one_answer = bytes.fromhex("8180 0001 0001 0000 0000")
    record = bytes.fromhex("c00c 0001 0001 0000003c 0004") + socket.inet_aton("203.0.113.10")
    while True:
        query, client = listener.recvfrom(1500)
        question = query[12 : query.index(0, 12) + 5]
        listener.sendto(query[:2] + one_answer + question + record, client)


dns = socket.socket(type=socket.SOCK_DGRAM)
dns.bind(("", 53))
threading.Thread(target=serve_dns, args=[dns], daemon=True).start()
threading.Thread(target=Server(("", 80), Host).serve_forever, daemon=True).start()
server = Server(("", 443), Host)
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
