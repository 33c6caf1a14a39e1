"""An ACME authority that accepts accounts, prints the host of each order, and refuses it."""

import base64
import json
import secrets
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

ADDRESS = (sys.argv[1], int(sys.argv[2]))
BASE = f"https://{ADDRESS[0]}:{ADDRESS[1]}"


class Handler(BaseHTTPRequestHandler):
    def send(self, status: int, document: object, headers: dict[str, str]) -> None:
        body = json.dumps(document).encode()
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Replay-Nonce", secrets.token_hex(8))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def do_GET(self) -> None:
        self.send(200, {name: f"{BASE}/{name}" for name in ("newNonce", "newAccount", "newOrder")}, {})

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_POST(self) -> None:
        payload = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["payload"]
        if self.path != "/newOrder":
            self.send(201, {"status": "valid"}, {"Location": f"{BASE}/account"})
            return
        host = json.loads(base64.urlsafe_b64decode(payload + "=="))["identifiers"][0]["value"]
        print(host, flush=True)
        if host.startswith("limited."):
            problem = {"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many orders"}
            self.send(429, problem, {"Retry-After": "7200"})
        else:
            self.send(403, {"type": "urn:ietf:params:acme:error:unauthorized"}, {})


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("root.pem", "key.pem")
server = ThreadingHTTPServer(ADDRESS, Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
