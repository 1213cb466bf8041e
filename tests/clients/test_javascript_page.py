"""The JavaScript client in a page of an ordinary insecure origin, which proxies ``/broker``."""

import secrets
import select
import socket
import threading
import uuid
from contextlib import suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from sprawl.client.sync import Client
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from sprawl.testing import Cluster
from tests.clients.drivers import BROWSER
from tests.support.programs.browser import open_browser
from tests.support.programs.child_process import wait_for

pytestmark = BROWSER

_HOST = "app.test"
_SETUP = """
    window.Client = (await import("/index.js")).Client;
    window.client = new Client(args[0], { token: args[1] });
    window.log = [];
    window.follow = async (topic, options) => {
      const reader = client.read(topic, { from: "latest", ...options });
      await reader.start();
      (async () => {
        for await (const message of reader) {
          log.push(message.text);
          await window.pause;
        }
        log.push({ cursor: reader.cursor });
      })().catch((error) => log.push(error.code));
    };
"""


class _Site(ThreadingHTTPServer):
    """Serves the client's modules. ``tunnels`` has the path of each open connection to the node."""

    request_queue_size = 128
    allows_websockets = True

    def __init__(self, directory, node_url):
        super().__init__(("127.0.0.1", 0), partial(_Handler, directory=directory))
        self.node_address = ("127.0.0.1", int(node_url.rpartition(":")[2]))
        self.tunnels = {}

    def connections(self, parameter):
        return [one for one, path in self.tunnels.copy().items() if parameter in path]

    @property
    def websockets(self):
        return self.connections("cursors=true")


class _Handler(SimpleHTTPRequestHandler):
    rbufsize = 0

    def do_GET(self):
        if not self.path.startswith("/broker/"):
            super().do_GET()
        elif "Upgrade" in self.headers and not self.server.allows_websockets:
            self.send_error(400)
        else:
            self.server.tunnels[self.connection] = self.path
            with suppress(OSError), socket.create_connection(self.server.node_address) as upstream:
                self.tunnel(upstream)
            del self.server.tunnels[self.connection]

    do_POST = do_PUT = do_GET  # noqa: N815 - names that http.server calls

    def tunnel(self, upstream):
        if "Upgrade" not in self.headers:
            self.headers.replace_header("Connection", "close")
        fields = "".join(f"{name}: {value}\r\n" for name, value in self.headers.items())
        upstream.sendall(f"{self.requestline.replace('/broker', '', 1)}\r\n{fields}\r\n".encode())
        peers = {self.connection: upstream, upstream: self.connection}
        while data := (source := select.select(peers, [], [])[0][0]).recv(65_536):
            peers[source].sendall(data)

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module", params=[1, 4], ids=["one-node", "four-nodes"])
def broker(request, tmp_path_factory):
    """Return the URL of a node, and an admin's token."""
    folder = tmp_path_factory.mktemp("cluster")
    token = create_token(folder / "auth.conf", Principal(name="admin", admin=True))
    (secret := folder / "secret").write_text(uuid.uuid4().hex * 2)
    secret.chmod(0o600)
    settings = {"authFile": folder / "auth.conf", "clusterSecretFile": secret}
    with Cluster(folder, nodes=request.param, **settings) as cluster:
        yield cluster.urls[-1], token


@pytest.fixture
def admin(broker):
    with Client(broker[0], token=broker[1], timeout_s=120) as client:
        yield client


@pytest.fixture
def topic(admin):
    admin.topics().put(name := f"t-{uuid.uuid4().hex}", partitions=4)
    return name


@pytest.fixture
def site(compiled_client, broker):
    with _Site(compiled_client / "dist", broker[0]) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    profile = tmp_path_factory.mktemp("browser")
    with open_browser(profile, "--no-proxy-server", loopback_host=_HOST) as opened:
        yield opened


@pytest.fixture
def page(browser, site, broker):
    """Return a function that runs statements in the page."""

    def run(script, *args):
        return browser.execute_script(
            f"return (async (args) => {{ {script} }})([...arguments])", *args
        )

    browser.get(f"http://{_HOST}:{site.server_port}/")
    assert not run("return isSecureContext")
    run(_SETUP, "/broker", broker[1])
    yield run
    run("await client.close()")
    wait_for(lambda: not site.websockets, "closed WebSockets")


def wait_for_log(page, count):
    wait_for(lambda: page("return log.length") >= count, f"{count} events")
    return page("return log")


def test_relative_urls_resolve_against_the_page(page, site, broker):
    script = """
        try {
          return (await new Client(args[0], { token: args[1] }).call("GET", "/v1/whoami")).name;
        } catch (error) {
          return error.message;
        }
    """
    for url in ("/broker/", "./broker", "../broker", f"//{_HOST}:{site.server_port}/broker"):
        assert page(script, url, broker[1]) == "admin"
    for url in ("broker", "api/broker"):
        page("new Client(args[0])", url)
        rejection = "try { new Client(args[0], { token: 't' }); } catch (e) { return e.message; }"
        assert "is ambiguous" in page(rejection, url)


@pytest.mark.parametrize("allows_websockets", [True, False])
def test_many_readers_leave_connections_for_a_publish(page, site, topic, allows_websockets):
    site.allows_websockets = allows_websockets
    page("for (let n = 0; n < 20; n++) await follow(args[0], { key: `${n}` })", topic)
    expected = (20, 0) if allows_websockets else (0, 3)
    wait_for(
        lambda: (len(site.websockets), len(site.connections("wait=15"))) == expected, "idle readers"
    )
    messages = [{"data": str(n), "key": str(n)} for n in range(20)]
    # A publish that queued behind the long polls would wait for 15 s.
    publish = "await client.publishBatch(...args, { signal: AbortSignal.timeout(10_000) })"
    page(publish, topic, messages)
    assert sorted(map(int, wait_for_log(page, 20))) == list(range(20))


@pytest.mark.parametrize("host", ["127.0.0.1", _HOST], ids=["secure", "insecure"])
def test_the_tabs_of_an_origin_share_the_limit_on_long_polls(browser, site, broker, topic, host):
    def run(script, *args):
        return browser.execute_script(
            f"return (async (args) => {{ {script} }})([...arguments])", *args
        )

    site.allows_websockets, first_tab, tabs = False, browser.current_window_handle, []
    try:
        for _ in range(3):
            browser.switch_to.new_window("tab")
            tabs.append(browser.current_window_handle)
            browser.get(f"http://{host}:{site.server_port}/")
            assert run("return isSecureContext") == (host != _HOST)
            run(_SETUP, "/broker", broker[1])
            run("for (let n = 0; n < 3; n++) await follow(args[0])", topic)
            wait_for(lambda: len(site.connections("wait=15")) == 3, "three long polls")
        # A publish that queued behind the long polls would wait for 15 s.
        run("await client.publish(args[0], 'x', { signal: AbortSignal.timeout(10_000) })", topic)
        for tab in tabs:
            browser.switch_to.window(tab)
            assert wait_for_log(run, 3) == ["x"] * 3
    finally:
        for tab in tabs:
            browser.switch_to.window(tab)
            browser.close()
        browser.switch_to.window(first_tab)


def test_a_reader_loses_and_repeats_nothing_if_its_websocket_breaks(page, site, admin, topic):
    page("await follow(args[0])", topic)
    for start in (0, 2_500):
        (connection,) = wait_for(lambda: site.websockets, "a WebSocket")
        admin.publish_batch(topic, [str(n) for n in range(start, start + 1_500)])
        wait_for_log(page, start + 1_500)
        assert site.websockets == [connection]
        admin.publish_batch(topic, [str(n) for n in range(start + 1_500, start + 2_500)])
        connection.shutdown(socket.SHUT_RDWR)
        wait_for(lambda one=connection: one not in site.websockets, "the disconnect")
    assert sorted(map(int, wait_for_log(page, 5_000))) == list(range(5_000))


def test_a_reader_stops_at_its_limit_with_an_exact_cursor(page, site, admin, topic):
    page("await follow(args[0], { limit: 3 })", topic)
    wait_for(lambda: site.websockets, "a WebSocket")
    admin.publish_batch(topic, [str(n) for n in range(40)])
    *texts, end = wait_for_log(page, 4)
    wait_for(lambda: len(list(admin.read(topic, follow=False))) == 40, "all messages")
    rest = admin.read(topic, from_=f"cursor:{end['cursor']}", follow=False)
    assert len(texts) == 3
    assert sorted(map(int, texts + [message.text for message in rest])) == list(range(40))
    wait_for(lambda: not site.websockets, "a closed WebSocket")


def test_a_reader_reports_a_gap_behind_its_websocket(page, site, admin, topic):
    page("window.pause = new Promise((end) => (window.resume = end)); await follow(args[0])", topic)
    wait_for(lambda: site.websockets, "a WebSocket")
    # The unread half must exceed what the node has prefetched from other leaders.
    for _ in range(20):
        admin.publish_batch(topic, [secrets.token_hex(1_500) for _ in range(200)])
    wait_for_log(page, 1)
    admin.topics().purge(topic)
    page("resume()")
    wait_for(lambda: page("return log.at(-1)") == "offset_expired", "the gap")


def test_a_reader_reports_that_its_topic_was_deleted(page, site, admin, topic):
    page("await follow(args[0], { waitForTopic: true })", topic)
    wait_for(lambda: site.websockets, "a WebSocket")
    admin.topics().delete(topic)
    assert wait_for_log(page, 1) == ["topic_not_found"]


def test_concurrent_requests_work_without_web_crypto(page, topic):
    script = """
        const [topic] = args;
        client.worker(topic, (job) => 2 * job.text, { topics: [topic], concurrency: 4 }).run();
        return Promise.all(Array.from({ length: 12 }, (_, n) => client.request(topic, `${n}`)));
    """
    assert page(script, topic) == list(range(0, 24, 2))
