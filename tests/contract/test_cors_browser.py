"""Chromium uses a node with TLS and authentication from a page of another origin."""

import base64
import hashlib
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.programs.browser import open_browser
from tests.support.programs.shell import ROOT, blocks_of
from tests.support.security.tls import TlsNode

PRELUDE = """
const [node, token, ticket] = arguments;
const url = topic => `${node}/v1/topics/${topic}/messages`;
const publish = (topic, bearer) => fetch(url(topic), {
  method: "POST", body: "hello", headers: {Authorization: `Bearer ${bearer}`, "Sprawl-Key": "k"},
}).then(response => response.status, () => "blocked");
const first = stream => new Promise(resolve => {
  stream.onopen = () => stream.send?.('{"credit":{"messages":1}}');
  stream.onmessage = event => resolve(JSON.parse(event.data).payload);
  stream.onerror = () => resolve("blocked");
}).finally(() => stream.close());
const streams = (topic, ticket) => {
  const target = `${url(topic)}?from=earliest&ticket=${ticket}`;
  return Promise.all([new EventSource(target), new WebSocket(target.replace("http", "ws"))].map(first));
};
"""


@pytest.fixture
def page_port(tmp_path):
    (site := tmp_path / "site").mkdir()
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=site)
    ) as server:
        threading.Thread(target=server.serve_forever).start()
        yield server.server_port
        server.shutdown()


def trust_flag(cert):
    key = x509.load_pem_x509_certificate(cert.read_bytes()).public_key()
    digest = hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))
    return f"--ignore-certificate-errors-spki-list={base64.b64encode(digest.digest()).decode()}"


@pytest.mark.long
@pytest.mark.needs("chromium", "chromedriver", "selenium")
def test_only_a_listed_origin_can_use_fetch_eventsource_and_websocket(tmp_path, page_port):
    listed, unlisted = f"http://localhost:{page_port}", f"http://127.0.0.1:{page_port}"
    auth_file = tmp_path / "auth.conf"
    token = create_token(auth_file, Principal(name="app", publish=("a", "b"), read=("a", "b")))
    [example] = blocks_of((ROOT / "docs/reference/tls.md").read_text(), "js")
    with (
        TlsNode(tmp_path, SPRAWL_AUTH_FILE=auth_file, SPRAWL_CORS_ORIGINS=listed) as node,
        node.http(headers={"Authorization": f"Bearer {token}"}) as backend,
        open_browser(tmp_path / "profile", trust_flag(node.cert)) as browser,
    ):
        node.start()
        ticket = backend.post("/v1/tickets", json={"topics": ["a"], "ttl_s": 600}).json()["ticket"]

        def evaluate(expression):
            return browser.execute_script(
                f"{PRELUDE}{example} return {expression}", node.url, token, ticket
            )

        browser.get(listed)
        assert [evaluate(f"publish('{topic}', token)") for topic in "abc"] == [201, 201, 403]
        assert evaluate("publish('a', 'wrong')") == 401
        assert "Bearer" in evaluate("fetch(url('a')).then(r => r.headers.get('WWW-Authenticate'))")
        assert evaluate("streams('a', ticket)") == ["hello", "hello"]
        assert evaluate("streams('b', ticket)") == ["blocked", "blocked"]
        assert evaluate("streams('a', 'wrong')") == ["blocked", "blocked"]
        assert evaluate("new Promise(done => follow(node, token, 'b', done))")["payload"] == "hello"

        browser.get(unlisted)
        assert evaluate("publish('a', token)") == "blocked"
        assert evaluate("streams('a', ticket)") == ["blocked", "blocked"]
        assert len(backend.get("/v1/topics/a/messages?from=earliest").json()["messages"]) == 1
