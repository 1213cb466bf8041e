"""A JWT issuer on loopback, with OpenID Connect discovery."""

import json
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread

import jwt
from cryptography.hazmat.primitives.asymmetric import ec


class Issuer:
    def __init__(self):
        self.url = "https://issuer.invalid"
        self.keys = {}
        self.fetches = 0
        self.override = None
        """A status and body to send instead of the key set."""
        self.responsive = Event()
        self.responsive.set()
        self.add_key("first")

    def add_key(self, key_id, key=None, algorithm="ES256"):
        self.keys[key_id] = key or ec.generate_private_key(ec.SECP256R1()), algorithm

    def jwks(self):
        keys = [
            jwt.get_algorithm_by_name(name).to_jwk(key.public_key(), as_dict=True) | {"kid": key_id}
            for key_id, (key, name) in self.keys.items()
        ]
        return json.dumps({"keys": keys}).encode()

    def sign(self, key_id="first", **claims):
        """Return a valid JWT, modified by ``claims``. None removes a claim."""
        claims = {"iss": self.url, "aud": "sprawl", "sub": "ada", "exp": time.time() + 600} | claims
        claims = {name: value for name, value in claims.items() if value is not None}
        return jwt.encode(claims, jwt.Key.load(*self.keys[key_id]), headers={"kid": key_id})

    def respond(self, path):
        if path == "/.well-known/openid-configuration":
            return 200, json.dumps({"issuer": self.url, "jwks_uri": f"{self.url}/keys"}).encode()
        self.fetches += 1
        self.responsive.wait(60)
        return self.override or (200, self.jwks())

    @contextmanager
    def serving(self, tls=None):
        issuer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                status, body = issuer.respond(self.path)
                self.send_response_only(status)
                if status == 302:
                    self.send_header("Location", body.decode())
                self.end_headers()
                self.wfile.write(body)

        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            if tls:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            self.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
            Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            try:
                yield self
            finally:
                self.responsive.set()
                server.shutdown()
