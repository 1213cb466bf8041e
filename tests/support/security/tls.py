"""Certificates and HTTPS nodes for tests."""

import socket
import ssl
from datetime import UTC, datetime, timedelta

import httpx

from sprawl.security.authority import create_authority, issue
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until


class Authority:
    """A CA that writes its files to ``folder``."""

    def __init__(self, folder, name="ca"):
        self.folder = folder
        self.pair = create_authority(name, datetime.now(UTC))
        self.file = folder / f"{name}.crt"
        self.file.write_text(self.pair.certificate_pem)

    def issue(self, name, hosts=("127.0.0.1",), age_days=0):
        """Return the paths of a new certificate that is valid for 30 days, and of its key."""
        pair = issue(self.pair, name, hosts, datetime.now(UTC) - timedelta(age_days), 30)
        cert, key = self.folder / f"{name}.crt", self.folder / f"{name}.key"
        cert.write_text(pair.certificate_pem)
        key.write_text(pair.key_pem)
        return cert, key

    def context(self):
        return ssl.create_default_context(cafile=self.file)


class TlsNode(NodeProcess):
    """A node that serves HTTPS with a certificate from its own CA."""

    def __init__(self, folder, **settings):
        self.ca = Authority(folder)
        self.cert, self.key = self.ca.issue("server")
        settings |= {"SPRAWL_TLS_CERT": self.cert, "SPRAWL_TLS_KEY": self.key}
        super().__init__(
            folder / "data", folder / "node.log", {k: str(v) for k, v in settings.items()}
        )

    @property
    def url(self):
        return f"https://127.0.0.1:{self.port}"

    def start(self, path="/ready"):
        """Start the node and wait on its health port, which is plain HTTP."""
        self.spawn()
        until(lambda: not self.is_running() or returns_ok(self._health_port, path))
        assert self.is_running(), self.log.read_text()

    def connect_tcp(self):
        return socket.create_connection(("127.0.0.1", self.port), timeout=60)

    def connect(self, context=None):
        context = context or self.ca.context()
        return context.wrap_socket(
            self.connect_tcp(), server_hostname="127.0.0.1", suppress_ragged_eofs=False
        )

    def http(self, **options):
        return httpx.Client(base_url=self.url, verify=self.ca.context(), timeout=60, **options)


def returns_ok(port, path):
    try:
        return httpx.get(f"http://127.0.0.1:{port}{path}").status_code == 200
    except httpx.TransportError:
        return False
