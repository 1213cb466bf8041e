"""Real HTTP clients, directly and through nginx, and the recipes in docs/reference/http.md.

Each program in ``clients/`` publishes a message, reads it by key, reads it as an event, and uploads
an NDJSON file. It prints each response.
"""

import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.api.calls import store
from tests.support.polling import until
from tests.support.programs.browser import open_browser
from tests.support.programs.nginx import RECOMMENDED, nginx_proxy

# Selenium leaves sockets to its driver unclosed.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
needs = pytest.mark.needs
needs_browser = needs("chromium", "chromedriver", "selenium")

CLIENTS = Path(__file__).with_name("clients")
GUIDE = (Path(__file__).parents[3] / "docs/reference/http.md").read_text()
RECIPES = "".join(re.findall(r"```js\n(.*?)```", GUIDE, re.DOTALL))
# The upload and its results both exceed the socket buffers.
LINE = json.dumps({"payload": "x" * 150}) + "\r\n"
LINES_COUNT = 50_000


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with open_browser(tmp_path_factory.mktemp("browser")) as opened:
        yield opened


def check_output(output):
    receipt, page, event, *results = output.strip().splitlines()
    (message,) = json.loads(page)["messages"]
    assert message["id"] == json.loads(receipt)["id"]
    assert (message["key"], message["payload"]) == ("auth0|123", "hello")
    assert message["headers"] == {"tenant_id": "7"}
    assert json.loads(event.removeprefix("data:")) == message
    assert len({json.loads(result)["id"] for result in results}) == LINES_COUNT


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        pytest.param("sh client.sh", marks=needs("curl"), id="curl"),
        pytest.param("node client.js", marks=needs("nodejs"), id="node"),
        pytest.param("java Client.java", marks=needs("java"), id="java"),
        pytest.param("go run client.go", marks=[needs("go"), pytest.mark.long], id="go"),
    ],
)
def test_client_publishes_reads_and_streams(command, base_url, path, tmp_path):
    upload = tmp_path / "upload.ndjson"
    upload.write_text(LINE * LINES_COUNT, encoding="utf-8-sig")
    arguments = [*command.split(), base_url + path, upload]
    check_output(subprocess.check_output(arguments, cwd=CLIENTS, text=True, timeout=240))


@pytest.mark.long
@needs_browser
def test_browser_publishes_reads_and_streams(browser, base_url, path):
    browser.get(f"{base_url}/health")
    script = (CLIENTS / "client.js").read_text()
    script += "return scenario(arguments[0], arguments[1].repeat(arguments[2]));"
    check_output(browser.execute_script(script, path, LINE, LINES_COUNT))


def run_recipe(browser, name, topic):
    call = f"window.seen = []; {name}(arguments[0], message => seen.push(message.payload));"
    browser.execute_script(RECIPES + call, topic)


def wait_for(browser, expression):
    until(lambda: browser.execute_script(f"return {expression}"))


@needs_browser
def test_websocket_recipe_reads_past_its_first_grant(browser, base_url, http, topic, path):
    payloads = [str(number) for number in range(250)]
    batch = {"messages": [{"payload": payload, "key": "k"} for payload in payloads]}
    http.post(path, json=batch, headers={"Content-Type": "application/vnd.sprawl.messages+json"})
    browser.get(f"{base_url}/health")
    run_recipe(browser, "consume", topic)
    wait_for(browser, "seen.length >= 250")
    assert browser.execute_script("return seen") == payloads


@pytest.mark.long
@needs_browser
@needs("nginx")
def test_event_source_recipe_survives_502_before_and_after_its_first_message(browser, start):
    node = start()
    store(node, "news", "old")
    responses = "performance.getEntriesByType('resource').map(entry => entry.responseStatus)"
    with nginx_proxy([node.url]) as url:
        browser.get(f"{url}/health")
        run_recipe(browser, "follow", "news")
        wait_for(browser, f"{responses}.includes(200)")
        for payload in ("first", "second"):
            browser.execute_script("performance.clearResourceTimings()")
            node.stop()
            wait_for(browser, f"{responses}.includes(502)")
            node.start()
            store(node, "news", payload)
            wait_for(browser, f"seen.includes('{payload}')")
        assert browser.execute_script("return seen") == ["first", "second"]
        browser.get("about:blank")


def test_guide_shows_the_tested_nginx_configuration():
    site = RECOMMENDED.replace("SERVERS", "server 127.0.0.1:8080;").replace("LISTEN", "8000")
    assert site in GUIDE
