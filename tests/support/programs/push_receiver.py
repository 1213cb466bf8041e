"""Threaded HTTP servers for push subscription tests, and a test certificate authority.

The test chooses each response. Requests are recorded in arrival order.
"""

import ssl
import threading
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import SimpleQueue
from types import TracebackType
from typing import Final, Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

OK: Final = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


def answer(status: int, **headers: str) -> bytes:
    """Encode a response without a body. Underscores in header names become hyphens."""
    lines = [f"HTTP/1.1 {status} Because", "Content-Length: 0"]
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode()


@dataclass(frozen=True)
class Received:
    """A request; names of headers are in lower case."""

    path: str
    headers: dict[str, str]
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()


class _Server(ThreadingHTTPServer):
    request_queue_size = 1_024


class Receiver:
    """An HTTP server on a free loopback port.

    ``respond`` returns the raw response, or None to block until ``release``. The connection closes
    after an incomplete response.
    """

    def __init__(
        self, respond: Callable[[Received], bytes | None], tls: ssl.SSLContext | None = None
    ) -> None:
        self.requests: Final[list[Received]] = []
        self.connections: Final[list[str]] = []
        """Each connection's SNI name, or an empty string."""
        self.respond = respond
        self._released = threading.Event()
        self._held = b""
        self._server = _Server(("127.0.0.1", 0), self._handler())
        self._server.daemon_threads = True
        self._is_tls = tls is not None
        if tls is not None:
            tls.sni_callback = self._named
            self._server.socket = tls.wrap_socket(
                self._server.socket, server_side=True, do_handshake_on_connect=False
            )
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))

    @property
    def port(self) -> int:
        return self._server.server_port

    def url(self, host: str = "127.0.0.1") -> str:
        """Return the webhook URL. ``host`` must resolve to this server."""
        return f"http{'s' if self._is_tls else ''}://{host}:{self.port}/hook?x=1"

    @property
    def texts(self) -> list[str]:
        """The bodies so far."""
        return [request.text for request in self.requests]

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.release(b"")
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def release(self, reply: bytes) -> None:
        """Send ``reply`` to blocked requests. An empty reply closes their connections."""
        self._held = reply
        self._released.set()

    def _named(self, _socket: ssl.SSLObject, name: str | None, _tls: ssl.SSLContext) -> None:
        self.connections.append(name or "")

    def _handler(self) -> type[BaseHTTPRequestHandler]:
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def setup(self) -> None:
                super().setup()
                if not receiver._is_tls:
                    receiver.connections.append("")

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                headers = {name.lower(): value for name, value in self.headers.items()}
                request = Received(self.path, headers, body)
                receiver.requests.append(request)
                reply = receiver.respond(request)
                if reply is None:
                    receiver._released.wait()
                    reply = receiver._held
                self.wfile.write(reply)
                self.close_connection = not reply.endswith((b"\r\n\r\n", b"\r\n\r\nok"))

            def log_message(self, *_: object) -> None:
                """Suppress access logging."""

        return Handler


class GatedReceiver(Receiver):
    """Holds each request until the test responds, and counts the concurrent ones."""

    def __init__(self) -> None:
        super().__init__(self._hold)
        self.held: list[tuple[Received, SimpleQueue[bytes]]] = []
        self.held_max = 0
        self._lock = threading.Lock()
        self._immediate_reply: bytes | None = None

    def respond_to_held(self, reply: bytes) -> list[Received]:
        """Respond to the requests that are held now, and return them."""
        with self._lock:
            held, self.held = self.held, []
        for _, replies in held:
            replies.put(reply)
        return [request for request, _ in held]

    def release(self, reply: bytes) -> None:
        """Respond to the held requests and to all later ones."""
        self._immediate_reply = reply
        self.respond_to_held(reply)

    def _hold(self, request: Received) -> bytes:
        replies: SimpleQueue[bytes] = SimpleQueue()
        with self._lock:
            if self._immediate_reply is not None:
                return self._immediate_reply
            self.held.append((request, replies))
            self.held_max = max(self.held_max, len(self.held))
        return replies.get()


class Authority:
    """A test CA whose certificate is at ``path``.

    Certificates are valid from one day ago until ``life`` from now.
    """

    def __init__(self, folder: Path, name: str = "tests") -> None:
        self.life = timedelta(days=1)
        self.path: Final = folder / "authority.pem"
        self._folder = folder
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        constraints = x509.BasicConstraints(ca=True, path_length=0)
        certificate = self._sign(name, self._key.public_key(), constraints)
        self.path.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))

    def serve(self, host: str) -> ssl.SSLContext:
        """Return a server TLS context with a new certificate for ``host``."""
        key = ec.generate_private_key(ec.SECP256R1())
        names = x509.SubjectAlternativeName([x509.DNSName(host)])
        certificate = self._sign(host, key.public_key(), names)
        path = self._folder / f"{host}.pem"
        path.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
            + certificate.public_bytes(serialization.Encoding.PEM)
        )
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(path)
        return tls

    def equip(self, folder: Path, name: str, *others: Authority) -> None:
        """Write a node's ``tls.crt``, ``tls.key`` and ``ca.crt``, also trusting ``others``."""
        self.serve(name)
        both = (self._folder / f"{name}.pem").read_bytes()
        folder.mkdir(exist_ok=True)
        for file, text in (
            ("tls.crt", both),
            ("tls.key", both),
            ("ca.crt", b"".join(known.path.read_bytes() for known in (self, *others))),
        ):
            (folder / file).write_bytes(text)

    def _sign(
        self, name: str, key: ec.EllipticCurvePublicKey, extension: x509.ExtensionType
    ) -> x509.Certificate:
        now = datetime.now(UTC)
        return (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
            .issuer_name(self._name)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(days=1))
            .not_valid_after(now + self.life)
            .add_extension(extension, critical=False)
            .sign(self._key, hashes.SHA256())
        )
