"""A loopback mock of STS and of the EC2 and container metadata services."""

import contextlib
import json
import ssl
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qsl

from minio import Minio
from minio.credentials import AssumeRoleProvider, Credentials

from sprawl.cloud.store.location import StoreLocation
from tests.support.cloud.servers import ROOT

ROLES_PATH = "/latest/meta-data/iam/security-credentials/"
ROLE_ARN = "arn:aws:iam::123456789012:role/sprawl"


def restricted_credentials(root: StoreLocation, bucket: str) -> Credentials:
    """Create a bucket on the local MinIO, and return temporary keys with the manual's policy."""
    keys = {"access_key": root.access_key, "secret_key": root.secret_key}
    Minio(endpoint=root.host, secure=False, **keys).make_bucket(bucket_name=bucket)
    policy = (ROOT / "docs/tiers.md").read_text().split("```json")[1].split("```")[0]
    policy = policy.replace("sprawl-messages", bucket)
    return AssumeRoleProvider(sts_endpoint=root.url, policy=policy, **keys).retrieve()


class CredentialsServer(HTTPServer):
    def __init__(self, credentials: Credentials, token_file: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.credentials = credentials
        self.token_file = token_file
        self.failure: tuple[int, str] | None = None
        self.paths: list[str] = []
        token_file.write_text("identity-token\n")

    def variables(self, platform: str) -> dict[str, str]:
        """Return the environment of a node on a platform."""
        keys = self.credentials
        role = {
            "SPRAWL_S3_CREDENTIALS": "instance-role",
            "SPRAWL_S3_CREDENTIALS_ENDPOINT": self.url,
        }
        return {
            "session": {
                "SPRAWL_S3_ACCESS_KEY": keys.access_key,
                "SPRAWL_S3_SECRET_KEY": keys.secret_key,
                "SPRAWL_S3_SESSION_TOKEN": keys.session_token or "",
            },
            "aws-variables": {
                "AWS_ACCESS_KEY_ID": keys.access_key,
                "AWS_SECRET_ACCESS_KEY": keys.secret_key,
                "AWS_SESSION_TOKEN": f"{keys.session_token}\n",
            },
            "ec2": role,
            "ecs": {**role, "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI": "/task"},
            "pod": {
                **role,
                "SPRAWL_S3_CREDENTIALS_ENDPOINT": f"{self.url}/pod",
                "AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{self.url}/pod",
                "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": str(self.token_file),
            },
            "oidc": {
                **role,
                "SPRAWL_S3_CREDENTIALS": "web-identity",
                "AWS_WEB_IDENTITY_TOKEN_FILE": str(self.token_file),
                "AWS_ROLE_ARN": ROLE_ARN,
            },
        }[platform]


class _Handler(BaseHTTPRequestHandler):
    server: CredentialsServer
    timeout = 5  # A client stops reading a response that is too large.

    def do_PUT(self) -> None:
        self._respond("imds-token", is_allowed=self.path == "/latest/api/token")

    def do_GET(self) -> None:
        has_session = self.headers["X-aws-ec2-metadata-token"] == "imds-token"
        allowed = {
            ROLES_PATH: has_session,
            f"{ROLES_PATH}node": has_session,
            "/task": True,
            "/pod": self.headers["Authorization"] == self.server.token_file.read_text().strip(),
        }
        body = "node" if self.path == ROLES_PATH else json.dumps(self._fields("Token"))
        self._respond(body, is_allowed=allowed.get(self.path, False))

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        action = "AssumeRoleWithWebIdentity"
        token = self.server.token_file.read_text().strip()
        expected = {"Action": action, "RoleArn": ROLE_ARN, "WebIdentityToken": token}
        body = "".join(f"<{k}>{v}</{k}>" for k, v in self._fields("SessionToken").items())
        for tag in ("Credentials", f"{action}Result", f"{action}Response"):
            body = f"<{tag}>{body}</{tag}>"
        self._respond(body, is_allowed=expected.items() <= form.items())

    def _fields(self, token_name: str) -> dict[str, str | None]:
        keys = self.server.credentials
        return {
            "AccessKeyId": keys.access_key,
            "SecretAccessKey": keys.secret_key,
            token_name: keys.session_token,
            "Expiration": f"{datetime.now(UTC) + timedelta(hours=1):%Y-%m-%dT%H:%M:%SZ}",
        }

    def _respond(self, body: str, *, is_allowed: bool) -> None:
        self.server.paths.append(self.path)
        status, body = self.server.failure or ((200, body) if is_allowed else (403, ""))
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


@contextlib.contextmanager
def credentials_server(
    credentials: Credentials, folder: Path, tls: ssl.SSLContext | None = None
) -> Iterator[CredentialsServer]:
    with CredentialsServer(credentials, folder / "token") as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
            server.url = server.url.replace("http", "https")
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
