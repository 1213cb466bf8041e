"""Create the certificate and tokens of a secured benchmark cluster, and connect to it."""

import secrets
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from bench.peers.measure import Invalid
from sprawl.security.auth_file import create_token, replace_private
from sprawl.security.authority import create_authority, issue
from sprawl.security.principal import Principal
from tests.support.kafka.wire import Wire

HOST = "127.0.0.1"
NODE_NAME, APPLICATION_USER = "node", "application"
# The user name that ``Wire.login`` sends.
ADMIN_USER = "token"
PLAIN_LOGIN = "org.apache.kafka.common.security.plain.PlainLoginModule required"


class Credentials:
    """The files and tokens that both brokers use. The application may write and read ``topic``."""

    def __init__(self, directory: Path, topic: str) -> None:
        directory.mkdir()
        authority = create_authority("Benchmark CA", now := datetime.now(UTC))
        pair = issue(authority, NODE_NAME, [HOST], now, days=1)
        files = {
            "ca.crt": authority.certificate_pem,
            "tls.crt": pair.certificate_pem,
            "tls.key": pair.key_pem,
            "keystore.pem": pair.key_pem + pair.certificate_pem,
            "cluster.secret": secrets.token_hex(32),
        }
        for name, text in files.items():
            replace_private(directory / name, text.encode())
        application = Principal(APPLICATION_USER, publish=(topic,), read=(topic,))
        self.directory = directory
        self.admin_token = create_token(directory / "auth.conf", Principal("admin", admin=True))
        self.application_token = create_token(directory / "auth.conf", application)
        self.tls_context = ssl.create_default_context(cafile=directory / "ca.crt")

    def client_properties(self) -> dict[str, object]:
        """Return the application's settings for Kafka's Java client."""
        login = f'username="{APPLICATION_USER}" password="{self.application_token}"'
        return {
            "security.protocol": "SASL_SSL",
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": self.directory / "ca.crt",
            "sasl.mechanism": "PLAIN",
            "sasl.jaas.config": f"{PLAIN_LOGIN} {login};",
        }


@contextmanager
def connect(port: int, credentials: Credentials | None) -> Iterator[Wire]:
    """Connect to a Kafka port, as the administrator if the cluster is secured."""
    with Wire(port) as wire:
        if credentials is not None:
            wire.start_tls(credentials.tls_context, HOST)
            if (response := wire.login(credentials.admin_token)).error_code:
                raise Invalid(f"the login on port {port} failed: {response.error_message}")
        yield wire
