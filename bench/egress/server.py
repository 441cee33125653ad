"""Resolves every name to this host, and serves `/PREFIX/N` over HTTP and HTTPS with N bytes."""

import http.server
import socket
import ssl
import threading

ONE_ANSWER = bytes.fromhex("8180 0001 0001 0000 0000")
A_RECORD = bytes.fromhex("c00c 0001 0001 0000003c 0004") + socket.inet_aton("198.51.100.1")


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        size = int(self.path.rpartition("/")[2])
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size + bytes(size))


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("host.pem", "host.key")
server = http.server.ThreadingHTTPServer(("", 443), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
for listener in server, http.server.ThreadingHTTPServer(("", 80), Handler):
    threading.Thread(target=listener.serve_forever, daemon=True).start()

dns = socket.socket(type=socket.SOCK_DGRAM)
dns.bind(("", 53))
while True:
    query, client = dns.recvfrom(1500)
    question = query[12 : query.index(0, 12) + 5]
    dns.sendto(query[:2] + ONE_ANSWER + question + A_RECORD, client)
