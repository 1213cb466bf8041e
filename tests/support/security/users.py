"""Nodes with one admin in their auth file, and requests to ``/v1/users``."""

import httpx

from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.api.calls import retry_unavailable
from tests.support.ports import free_port


class Admin:
    def __init__(self, directory):
        self.file = directory / "auth.conf"
        self.token = create_token(self.file, Principal("ops", admin=True))

    def settings(self, **more):
        return {
            "SPRAWL_AUTH_FILE": str(self.file),
            "SPRAWL_CLUSTER_SECRET": "s" * 32,
            "SPRAWL_KAFKA_PORT": str(free_port()),
        } | more

    def request(self, node, method, path, body=None):
        return retry_unavailable(lambda: send(node, self.token, method, path, body))

    def call(self, node, method, path, **body):
        response = self.request(node, method, path, body or None)
        assert response.is_success, response.text
        return response.json()

    def create(self, node, name, **fields):
        return self.call(node, "POST", "/v1/users", name=name, **fields).get("token")


def send(node, token, method="GET", path="/v1/whoami", body=None):
    """Send a request on a new connection."""
    headers = {"Authorization": f"Bearer {token}"}
    # The nodes have no TLS, and loading the CA bundle for each request is slow.
    return httpx.request(
        method, node.url + path, json=body, headers=headers, timeout=60, verify=False
    )


def login_status(node, token):
    return send(node, token).status_code
