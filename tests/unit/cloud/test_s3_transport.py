"""The connection pool against a server that closes idle connections."""

import socket
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from sprawl.cloud.store.s3_transport import VerifiedPool
from tests.support.polling import until
from tests.support.security.tls import Authority


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.server.requesters.append(self.connection)
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_connections_that_the_server_closed_are_released_and_can_be_used_again(
    scheme, tmp_path, monkeypatch
):
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server,
        VerifiedPool(maxsize=4, block=True, retries=False) as pool,
    ):
        if scheme == "https":
            authority, context = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*authority.issue("store"))
            server.socket = context.wrap_socket(server.socket, server_side=True)
            monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
        server.requesters = []
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        url = f"{scheme}://127.0.0.1:{server.server_port}"

        def send_burst(count):
            options = {"preload_content": False, "pool_timeout": 1}
            responses = [pool.urlopen("GET", url, **options) for _ in range(count)]
            used = [response.connection for response in responses]
            assert [response.read() for response in responses] == count * [b"ok"]
            return used

        try:
            connections = send_burst(4)
            for idle in server.requesters[1:3]:
                idle.shutdown(socket.SHUT_RDWR)
            until(lambda: not any(one.is_connected for one in connections[1:3]))
            send_burst(1)
            assert [one.is_closed for one in connections] == [False, True, True, False]
            send_burst(4)
            assert len(set(server.requesters)) == 6
        finally:
            server.shutdown()
