"""EventSource and WebSocket in a real browser.

The scripts run on the node's ``/openapi.json`` page to share its origin. All tests use one browser.
"""

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import httpx
import pytest

from tests.contract.outside.relay import Relay
from tests.contract.outside.running_node import RunningNode
from tests.support.api.tiers import Start, publish_lines
from tests.support.polling import until
from tests.support.programs.browser import open_browser

if TYPE_CHECKING:
    from selenium.webdriver import Chrome

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver", "selenium"),
    pytest.mark.timeout(600),
    # Selenium leaves driver sockets unclosed, and they may be garbage collected at any time.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

EVENTS = """
const done = arguments[arguments.length - 1];
const [topic, wanted] = arguments;
const source = new EventSource(`/v1/topics/${topic}/messages?from=earliest`);
const seen = [];
source.onmessage = event => {
  seen.push([event.lastEventId, JSON.parse(event.data).payload]);
  if (seen.length === wanted) { source.close(); done(seen); }
};
"""

OPEN_EVENTS = """
window.seen = []; window.opened = 0; window.failed = 0;
window.source = new EventSource(`/v1/topics/${arguments[0]}/messages?from=earliest`);
source.onopen = () => { window.opened += 1; };
source.onerror = () => { window.failed += 1; };
source.onmessage = event => seen.push(JSON.parse(event.data).payload);
"""

SOCKET = """
const done = arguments[arguments.length - 1];
const [topic, count] = arguments;
const socket = new WebSocket(
  `ws://${location.host}/v1/topics/${topic}/messages?from=earliest`, ["sprawl.json"]);
const seen = [];
const log = {grants: 0, beforeCredit: 0, receipts: []};
let credit = 0;
const grant = n => { credit += n; log.grants += 1; socket.send(JSON.stringify({credit: {messages: n}})); };
socket.onopen = () => {
  log.protocol = socket.protocol;
  log.extensions = socket.extensions;
  socket.send(JSON.stringify({publish: {payload: "from the page"}}));
};
socket.onmessage = event => {
  const message = JSON.parse(event.data);
  if (message.receipt) { log.receipts.push(message.receipt.offset); grant(10); return; }
  if (credit === 0) log.beforeCredit += 1;
  credit -= 1;
  seen.push(message.payload);
  if (seen.length === count) { socket.close(1000); return; }
  if (credit === 0) setTimeout(() => grant(10), 1);
};
socket.onclose = event => done({seen, ...log, code: event.code, wasClean: event.wasClean});
socket.onerror = () => done({error: true, seen, ...log});
"""

# Both scripts record deliveries in ``given`` and responses in ``told``, and acknowledge the first
# ``mayAck`` messages. EventSource reconnects automatically; WebSocket does not.
CONSUME_SOCKET = """
window.given = []; window.told = []; window.opened = 0; window.mayAck = arguments[1];
const address = `ws://${location.host}/v1/subscriptions/${arguments[0]}:pull`;
const connect = () => {
  const socket = new WebSocket(address);
  socket.onopen = () => { opened += 1; socket.send(JSON.stringify({credit: {messages: 20}})); };
  socket.onclose = () => setTimeout(connect, 100);
  socket.onmessage = event => {
    const message = JSON.parse(event.data);
    if (!message.ack_id) { told.push(...(message.results ?? [message])); return; }
    given.push(message.payload);
    if (mayAck-- > 0) socket.send(JSON.stringify({ack: {ack_ids: [message.ack_id]}}));
  };
};
connect();
"""

CONSUME_EVENTS = """
window.given = []; window.told = []; window.opened = 0; window.mayAck = arguments[1];
const one = `/v1/subscriptions/${arguments[0]}`;
const settle = async id => {
  const answer = await fetch(`${one}:ack`, {
    method: "POST", headers: {"Content-Type": "application/json"}, body: JSON.stringify({ack_ids: [id]})});
  told.push(...((await answer.json()).results ?? [answer.status]));
};
const source = new EventSource(`${one}:pull?max=20`);
source.onopen = () => { opened += 1; };
source.onmessage = event => {
  const message = JSON.parse(event.data);
  given.push(message.payload);
  if (mayAck-- > 0) settle(message.ack_id);
};
"""

FOREIGN_CONSUMER = """
const done = arguments[arguments.length - 1];
const one = `${arguments[0]}/v1/subscriptions/own:pull`;
const socket = new WebSocket(one.replace("http", "ws"));
socket.onopen = () => done("opened");
socket.onerror = () => {
  const source = new EventSource(one);
  source.onopen = () => done("opened");
  source.onerror = () => fetch(one, {mode: "no-cors", headers: {Accept: "text/event-stream"}})
    .then(answer => answer.text()).then(() => done("refused"), () => done("refused"));
};
"""

FOREIGN = """
const done = arguments[arguments.length - 1];
const origin = arguments[0];
const socket = new WebSocket(origin.replace("http", "ws") + "/v1/topics/own/messages");
socket.onopen = () => done("opened");
socket.onerror = () => fetch(origin + "/v1/topics/own/messages", {method: "POST", body: "x", mode: "no-cors"})
  .then(() => fetch(origin + "/v1/topics/own/messages").then(() => done("read"), () => done("refused")));
"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chrome]:
    with open_browser(tmp_path_factory.mktemp("browser")) as opened:
        yield opened


def on_page(browser: Chrome, node: RunningNode) -> None:
    browser.get(f"{node.url}/openapi.json")
    assert '"openapi"' in browser.page_source


def test_event_source_reads_a_topic_from_its_beginning(browser: Chrome, node: RunningNode) -> None:
    node.fill("read", 500, "zß ")
    on_page(browser, node)
    seen: list[list[str]] = browser.execute_async_script(EVENTS, "read", 500)
    assert [payload for _, payload in seen] == [f"zß {n}" for n in range(500)]
    assert len({last_id for last_id, _ in seen}) == 500


@pytest.mark.long
def test_event_source_resumes_after_disconnect(browser: Chrome, node: RunningNode) -> None:
    """The browser reconnects with Last-Event-ID and misses no message."""
    node.fill("again", 20)
    with Relay(node.port) as relay:
        browser.get(f"http://127.0.0.1:{relay.port}/openapi.json")
        browser.execute_script(OPEN_EVENTS, "again")
        until(lambda: len(seen_by(browser)) == 20, "the first 20 events")
        relay.drop()
        node.fill("again", 20, "y")
        until(lambda: len(seen_by(browser)) >= 40, "the events after the disconnect")
        assert seen_by(browser) == [f"x{n}" for n in range(20)] + [f"y{n}" for n in range(20)]
        opened, failed = browser.execute_script("return [window.opened, window.failed]")
        assert opened == 2
        assert failed >= 1
        browser.execute_script("source.close()")
        browser.get("about:blank")


def seen_by(browser: Chrome) -> list[str]:
    seen: list[str] = browser.execute_script("return window.seen")
    return seen


@pytest.mark.long
def test_web_socket_publishes_and_reads_with_credit(browser: Chrome, node: RunningNode) -> None:
    node.fill("socket", 99)
    on_page(browser, node)
    result: dict[str, Any] = browser.execute_async_script(SOCKET, "socket", 100)
    assert "error" not in result, json.dumps(result)[:500]
    assert result["seen"] == [f"x{n}" for n in range(99)] + ["from the page"]
    assert result["beforeCredit"] == 0
    assert result["grants"] == 10
    assert result["receipts"] == [99]
    assert result["protocol"] == "sprawl.json"
    assert "permessage-deflate" in result["extensions"]
    assert (result["code"], result["wasClean"]) == (1000, True)


def test_cross_origin_page_cannot_read_or_write(browser: Chrome, node: RunningNode) -> None:
    """The page is loaded from ``localhost`` and calls ``127.0.0.1``, a different origin."""
    node.fill("own", 3)
    browser.get(f"http://localhost:{node.port}/openapi.json")
    assert browser.execute_async_script(FOREIGN, node.url) == "refused"
    assert len(node.get("/v1/topics/own/messages")["messages"]) == 3


@pytest.mark.long
@pytest.mark.parametrize(
    ("page", "count"),
    [
        pytest.param(CONSUME_SOCKET, 20, id="socket"),
        # Stream credit limits unacknowledged messages, so 10 acks allow 10 more deliveries.
        pytest.param(CONSUME_EVENTS, 30, id="events"),
    ],
)
def test_a_page_consumes_a_subscription_across_a_crash_of_its_node(
    browser: Chrome, start: Start, page: str, count: int
) -> None:
    """The page's acks survive the crash, and it reconnects for the other messages."""
    node = start()
    # No lease expires during this test.
    made = {"topics": ["jobs"], "lease_s": 3_600}
    assert httpx.put(f"{node.url}/v1/subscriptions/work", json=made).status_code == 201
    publish_lines(node, "jobs", [{"payload": f"{n}"} for n in range(30)])
    browser.get(f"{node.url}/openapi.json")
    browser.execute_script(page, "work", 10)
    until(
        lambda: len(of_page(browser, "given")) == count,
        f"the first {count} messages",
        timeout_s=120,
    )
    until(lambda: of_page(browser, "told") == ["ok"] * 10, "responses to 10 acks", timeout_s=120)
    url = f"{node.url}/v1/subscriptions/work"
    httpx.post(f"{url}:pause", json={}).raise_for_status()
    node.kill()
    browser.execute_script("given.length = told.length = 0; mayAck = 1000")
    node.start()
    assert httpx.get(url).json()["backlog"] == 20
    # End the leases, which outlast the crash.
    position = {"topic": "jobs", "offset": 10}
    httpx.post(f"{url}:seek", json={"offsets": [position]}).raise_for_status()
    httpx.post(f"{url}:resume", json={}).raise_for_status()
    until(
        lambda: len(of_page(browser, "told")) >= 20, "responses to the other 20 acks", timeout_s=120
    )
    assert of_page(browser, "given") == [f"{n}" for n in range(10, 30)]
    assert of_page(browser, "told") == ["ok"] * 20
    assert of_page(browser, "opened") == 2
    assert httpx.get(f"{node.url}/v1/subscriptions/work").json()["backlog"] == 0
    browser.get("about:blank")


def of_page(browser: Chrome, name: str) -> Any:
    return browser.execute_script(f"return window.{name}")


def test_cross_origin_page_cannot_consume_a_subscription(
    browser: Chrome, node: RunningNode
) -> None:
    made = {"topics": ["queue"], "ack": "none"}
    assert httpx.put(f"{node.url}/v1/subscriptions/own", json=made).status_code == 201
    node.fill("queue", 3)
    browser.get(f"http://localhost:{node.port}/openapi.json")
    assert browser.execute_async_script(FOREIGN_CONSUMER, node.url) == "refused"
    assert node.get("/v1/subscriptions/own")["backlog"] == 3
