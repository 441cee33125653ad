"""A minimal OpenID Connect provider over HTTPS, which exchanges any code for an ID token of the user of that name."""

import base64
import json
import ssl
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread
from urllib.parse import parse_qs

CLIENT_ID = "atoll"
CLIENT_SECRET = "client-secret"
TOKEN_LIFETIME_S = 3600


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class IdentityProvider(ThreadingHTTPServer):
    def __init__(self, address: str, directory: Path) -> None:
        super().__init__((address, 0), Handler)
        self.directory, self.issuer = directory, f"https://{address}:{self.server_port}"
        new = "req -x509 -newkey rsa:2048 -nodes"
        self.openssl(f"{new} -subj /CN=ca -keyout ca.key -out ca.pem")
        extensions = f"-addext subjectAltName=IP:{address} -addext basicConstraints=CA:FALSE"
        self.openssl(f"{new} -subj /CN=login -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca.key {extensions}")
        self.ca_pem = (directory / "ca.pem").read_text()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)

    def openssl(self, arguments: str, data: bytes = b"") -> bytes:
        command = ["openssl", *arguments.split()]
        return subprocess.run(command, input=data, cwd=self.directory, capture_output=True, check=True).stdout

    def public_key(self) -> dict[str, str]:
        modulus = self.openssl("rsa -in key.pem -noout -modulus").decode().removeprefix("Modulus=")
        return {"kty": "RSA", "e": "AQAB", "n": encode(bytes.fromhex(modulus))}

    def id_token(self, user: str) -> str:
        claims = {"iss": self.issuer, "aud": CLIENT_ID, "sub": user, "exp": int(time.time()) + TOKEN_LIFETIME_S}
        claims |= {"email": f"{user}@example.org", "email_verified": True}
        signed = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
        return f"{signed}.{encode(self.openssl('dgst -sha256 -sign key.pem', signed.encode()))}"


class Handler(BaseHTTPRequestHandler):
    server: IdentityProvider

    def do_GET(self) -> None:
        issuer = self.server.issuer
        urls = {name: f"{issuer}/{name}" for name in ("jwks_uri", "authorization_endpoint", "token_endpoint")}
        if self.path == "/jwks_uri":
            self.respond(200, {"keys": [self.server.public_key()]})
        else:
            self.respond(200, {"issuer": issuer, **urls})

    def do_POST(self) -> None:
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        credentials = base64.b64encode(f"{CLIENT_ID}:{CLIENT_SECRET}".encode()).decode()
        if self.headers["Authorization"] == f"Basic {credentials}":
            self.respond(200, {"id_token": self.server.id_token(form["code"][0])})
        else:
            self.respond(401, {"error": "invalid_client"})

    def respond(self, status: int, document: object) -> None:
        body = json.dumps(document).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@contextmanager
def identity_provider(address: str) -> Iterator[IdentityProvider]:
    with TemporaryDirectory() as directory, IdentityProvider(address, Path(directory)) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
