"""Every way of ending a producer, in a script for each client."""

import subprocess
import sys
import uuid

import pytest

from sprawl.client.sync import Client
from sprawl.testing import Node
from tests.clients.drivers import JAVASCRIPT
from tests.support.ports import free_port

pytestmark = pytest.mark.medium

BLOCKING = """
import sys
from sprawl.client import bounds, sync

url, topic, ending, timeout_s = sys.argv[1:]
bounds.SHUTDOWN_FLUSH_S = float(timeout_s)
producer = sync.Client(url).producer(linger_ms=600_000)
for n in range(100):
    producer.publish(topic, str(n))
if ending == "exception":
    with producer:
        raise ZeroDivisionError
if ending != "exit":
    getattr(producer, ending)()
"""
ASYNCIO = """
import asyncio, sys
from sprawl.client import Client, bounds

url, topic, ending, timeout_s = sys.argv[1:]
bounds.SHUTDOWN_FLUSH_S = float(timeout_s)

async def main():
    producer = Client(url).producer(linger_ms=600_000)
    for n in range(100):
        await producer.publish(topic, str(n))
    if ending == "exception":
        async with producer:
            raise ZeroDivisionError
    if ending != "exit":
        await getattr(producer, ending)()

asyncio.run(main())
"""
NODE = """
import { Client } from "./dist/node.js";

const [url, topic, ending, timeoutS] = process.argv.slice(1);
const client = new Client(url, { timeoutMs: timeoutS * 1000 });
const producer = client.producer({ lingerMs: ending === "exit" ? 5 : 600_000 });
for (let n = 0; n < 100; n++) producer.publish(topic, String(n));
if (ending === "exception") throw new Error("uncaught");
if (ending !== "exit") await producer[ending]();
"""
LANGUAGES = ["blocking", "asyncio", pytest.param("node", marks=JAVASCRIPT)]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node")) as running:
        yield running


@pytest.fixture
def run(request, language, node):
    """Return a function that runs the script, and returns its result and the stored messages."""
    command, folder = [sys.executable, "-c", BLOCKING if language == "blocking" else ASYNCIO], None
    if language == "node":
        command = ["node", "--input-type=module", "-e", NODE]
        folder = request.getfixturevalue("compiled_client")

    def run(ending, url=node.url, timeout_s=60):
        topic = uuid.uuid4().hex
        arguments = [*command, url, topic, ending, str(timeout_s)]
        done = subprocess.run(
            arguments, cwd=folder, capture_output=True, text=True, timeout=120, check=False
        )
        with Client(node.url) as admin:
            stored = [int(m.text) for m in admin.read(topic, follow=False, wait_for_topic=True)]
        return done, stored

    return run


@pytest.mark.parametrize("language", LANGUAGES)
@pytest.mark.parametrize(("ending", "count"), [("close", 100), ("exit", 100), ("abort", 0)])
def test_only_an_abort_discards_messages(run, ending, count):
    done, stored = run(ending)
    assert (done.returncode, done.stderr, stored) == (0, "", list(range(count)))


@pytest.mark.parametrize("language", ["blocking", "asyncio"])
def test_an_exception_in_the_block_flushes(run):
    done, stored = run("exception")
    assert done.stderr.endswith("ZeroDivisionError\n") and stored == list(range(100))


@pytest.mark.parametrize("language", [pytest.param("node", marks=JAVASCRIPT)])
def test_node_js_reports_the_messages_that_an_uncaught_error_loses(run):
    done, _ = run("exception")
    assert "exited with 100 unacknowledged message(s)" in done.stderr


@pytest.mark.parametrize("language", LANGUAGES)
def test_close_fails_if_the_node_is_down(run):
    done, _ = run("close", f"http://127.0.0.1:{free_port()}", 0.2)
    assert done.returncode == 1
    assert "100 unacknowledged message(s)" in done.stderr or "connection_failed" in done.stderr
