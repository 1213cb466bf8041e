"""Both clients, sprawlctl and webhooks follow ``HTTPS_PROXY`` and ``NO_PROXY``."""

import json
import os
import select
import socket
import subprocess
import threading
from base64 import b64encode
from contextlib import suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer

import pytest

from sprawl.client import sync
from sprawl.client.address import parse
from sprawl.delivery.push.connector import Connector
from sprawl.delivery.push.target import read_target
from sprawl.errors import InvalidRequest
from tests.support.nodes.sprawlctl import run_ctl
from tests.support.programs.push_receiver import OK, Authority, Receiver
from tests.support.security.tls import TlsNode

NO_PROXY = "Example.com, .corp.test 10.0.0.0/8,fd00::/8,192.0.2.7,,10.1/99"
IS_PROXIED = {
    "https://broker.test": True,
    "http://broker.test": False,
    "https://localhost:8443": False,
    "https://127.0.0.2": False,
    "https://[::1]:8443": False,
    "https://example.com": False,
    "https://a.EXAMPLE.com.": False,
    "https://notexample.com": True,
    "https://corp.test": False,
    "https://10.2.3.4": False,
    "https://192.0.2.7": False,
    "https://192.0.2.70": True,
    "https://[fd00::1]": False,
    "https://[2001:db8::1]": True,
}
LOGIN = b64encode(b"me:s3cr3t")


class Tunnel(StreamRequestHandler):
    """Connects a CONNECT request to its port on loopback, whatever host it names."""

    def handle(self):
        head = b"".join(iter(lambda: self.rfile.readline().strip(), b""))
        authority = head.split()[1].decode()
        self.server.tunnels.append((authority, LOGIN in head))
        port = int(authority.rpartition(":")[2])
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as upstream:
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            peers = {self.connection: upstream, upstream: self.connection}
            while data := (ready := select.select(list(peers), [], [])[0][0]).recv(65_536):
                peers[ready].sendall(data)


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.fixture
def tunnels(monkeypatch, clean_environment):
    with ThreadingTCPServer(("127.0.0.1", 0), Tunnel) as server:
        server.tunnels, server.daemon_threads = [], True
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        monkeypatch.setenv("HTTPS_PROXY", f"http://me:s3cr3t@127.0.0.1:{server.server_address[1]}")
        yield server.tunnels
        server.shutdown()


@pytest.fixture(scope="module")
def tls_node(tmp_path_factory):
    with TlsNode(tmp_path_factory.mktemp("proxied")) as node:
        node.ca.issue("server", ("127.0.0.1", "broker.test"))
        node.start()
        yield node


def run_javascript(client, script, **variables):
    command = ["node", "--input-type=module", "--eval", script]
    environment = os.environ | variables
    return json.loads(subprocess.check_output(command, cwd=client, env=environment, timeout=120))


def test_python_selects_the_proxy_as_curl_does(monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", "socks5://me:s3cr3t@proxy.test")
    monkeypatch.setenv("NO_PROXY", NO_PROXY)
    with pytest.raises(InvalidRequest, match="HTTPS_PROXY is not a URL") as invalid:
        parse("https://broker.test")
    assert "s3cr3t" not in str(invalid.value) and parse("https://example.com").proxy is None
    monkeypatch.setenv("https_proxy", "proxy.test:3128")
    assert {url: parse(url).proxy is not None for url in IS_PROXIED} == IS_PROXIED
    # Each discovered leader gets its own decision.
    assert parse("https://broker.test").at("10.0.0.5", 8080).proxy is None
    assert parse("https://example.com").at("broker.test", 8080).proxy is not None
    monkeypatch.setenv("no_proxy", "*")
    assert parse("https://broker.test").proxy is None


@pytest.mark.medium
@pytest.mark.needs("javascript-client")
def test_javascript_selects_the_same_proxy(compiled_client):
    script = f"""
        import {{ EnvironmentProxy }} from "./dist/environment-proxy.js";
        const [proxy, urls] = [new EnvironmentProxy(), {json.dumps(list(IS_PROXIED))}];
        console.log(JSON.stringify(Object.fromEntries(urls.map((url) => [url, proxy.isUsedFor(url)]))));
    """
    variables = {"HTTPS_PROXY": "proxy.test:3128", "NO_PROXY": NO_PROXY}
    assert run_javascript(compiled_client, script, **variables) == IS_PROXIED


@pytest.mark.long
@pytest.mark.needs("javascript-client")
@pytest.mark.parametrize("host", ["broker.test", "127.0.0.1"])
@pytest.mark.parametrize("program", ["python", "sprawlctl", "javascript"])
def test_clients_use_the_proxy_except_for_loopback(
    tls_node, tunnels, compiled_client, program, host
):
    url, ca_file = f"https://{host}:{tls_node.port}", str(tls_node.ca.file)
    variables = {"SPRAWL_URL": url, "SPRAWL_CA_FILE": ca_file}
    if program == "python":
        with sync.Client(url, ca_file=ca_file) as client:
            assert client.publish("t", "a").id
    elif program == "sprawlctl":
        assert run_ctl("pub", "t", "a", env=os.environ | variables).returncode == 0
    else:
        script = """
            import { Client } from "./dist/node.js";
            const client = Client.fromEnv();
            console.log(JSON.stringify(await client.publish("t", "a")));
            await client.close();
        """
        assert run_javascript(compiled_client, script, **variables)["id"]
    assert set(tunnels) == ({(f"{host}:{tls_node.port}", True)} if host == "broker.test" else set())


@pytest.mark.medium
async def test_webhooks_use_the_proxy_unless_their_host_is_excluded(tunnels, tmp_path, monkeypatch):
    async def resolve(host, port):
        return ["127.0.0.1"]

    authority = Authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.path))
    connector = Connector(["hook.test"], resolve=resolve)
    with Receiver(lambda _: OK, authority.serve("hook.test")) as receiver:
        for excluded in ("", "hook.test"):
            monkeypatch.setenv("NO_PROXY", excluded)
            (await connector.connect(read_target(receiver.url("hook.test")))).close()
            assert tunnels == [(f"hook.test:{receiver.port}", True)]
