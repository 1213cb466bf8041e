"""Signals, timelines and output in the Python and JavaScript clients."""

import json
import re
import subprocess
from contextlib import closing, contextmanager
from queue import SimpleQueue
from threading import Thread

import httpx
import msgspec
import pytest

from sprawl.client.replies import Replies
from sprawl.client.sync import Client
from sprawl.errors import SprawlError
from tests.accounting.deployment import Deployment
from tests.clients.drivers import JAVASCRIPT
from tests.clients.proxy import Relay, open_proxy
from tests.support.api.job_steps import Queue, step
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until
from tests.support.security.encryption import key_pair

KEYS = key_pair()
CODEC = Replies(None, KEYS.encryption())

_JAVASCRIPT_CALL = """
import { Client } from "sprawl-client";
import { Encryption } from "sprawl-client/encryption";

const { url, keys, method, args, options } = JSON.parse(process.argv[1]);
const client = new Client(url, { encryption: new Encryption(keys) });
const print = (value) => console.log(JSON.stringify(value));
const { wait_for_publish: waitForPublish, ...others } = options;
try {
  if (method === "output") for await (const event of client.output(...args, { ...others, waitForPublish })) print(event);
  else print(await client[method.replace("_url", "Url")](...args, options));
} catch (error) {
  print({ code: error.code ?? error.stack });
}
await client.close();
"""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    with (
        closing(Nodes(tmp_path_factory.mktemp("steps"))) as nodes,
        closing(Deployment(nodes, 1, None, 0)) as found,
    ):
        yield found


@pytest.fixture
def queue(deployment):
    return Queue(deployment)


@pytest.fixture(params=["python", pytest.param("node", marks=[JAVASCRIPT, pytest.mark.medium])])
def start(request, deployment):
    """Return a function that starts a call, and gives an iterator over its results as JSON values."""

    @contextmanager
    def in_python(method, *args, url=deployment.nodes[0].url, **options):
        def run():
            try:
                result = getattr(client, method)(*args, **options)
                for one in result if method == "output" else [result]:
                    results.put(msgspec.to_builtins(one))
            except SprawlError as error:
                results.put({"code": error.code})
            results.put(None)

        with Client(url, encryption=KEYS.encryption()) as client:
            results = SimpleQueue()
            Thread(target=run, daemon=True).start()
            yield iter(lambda: results.get(timeout=60), None)

    @contextmanager
    def in_javascript(method, *args, url=deployment.nodes[0].url, **options):
        keys = {"recipients": KEYS.public.decode(), "privateKeys": KEYS.private.decode()}
        given = {"url": url, "keys": keys, "method": method, "args": args, "options": options}
        command = ["node", "--input-type=module", "--eval", _JAVASCRIPT_CALL, json.dumps(given)]
        folder = request.getfixturevalue("compiled_client")
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as process:
            try:
                yield map(json.loads, process.stdout)
            finally:
                process.kill()

    return in_python if request.param == "python" else in_javascript


@pytest.fixture
def call(start):
    def run(*args, **options):
        with start(*args, **options) as results:
            return next(results)

    return run


def encrypted(value, **fields):
    return {"kind": "output", "value": json.loads(CODEC.encode_result(value)), **fields}


def test_signals_are_encrypted_and_listed_in_the_timeline(queue, call):
    job_id, job = queue.start()
    queue.steps(job, encrypted(None, kind="step", name="charge"))
    sent = [call("signal", job_id, "vote", {"by": "ada"}, id="1") for _ in range(2)]
    assert sent == [{"job_id": job_id, "duplicate": one} for one in (False, True)]
    (received,) = queue.steps(job, wait={"name": "first", "signal": "vote"})["entries"]
    assert list(received["value"]) == ["encrypted"]

    entries = call("timeline", job_id, values=True)
    assert [(one["kind"], one["name"], one.get("value")) for one in entries] == [
        ("step", "charge", None),
        ("signal", "vote", {"by": "ada"}),
        ("wait", "first", None),
        ("received", "first", {"by": "ada"}),
    ]
    assert call("status", job_id)["timeline"]["entries"][2]["signal"] == "vote"
    queue.settle(job, "ack")
    assert call("signal", job_id, "vote", None) == {"code": "job_finished"}


def test_a_signal_whose_response_is_lost_is_stored_once(queue, start):
    job_id = queue.publish()
    with open_proxy(queue.deployment.nodes[0].url, Relay) as relay:
        relay.delay_s = 0.5
        with start("signal", job_id, "vote", 1, url=relay.url) as results:
            until(lambda: "timeline" in queue.status(job_id))
            relay.is_frozen = relay.is_down = True
            until(lambda: relay.rejected_count)
            relay.is_frozen = relay.is_down = False
            assert next(results) == {"job_id": job_id, "duplicate": False}
    assert len(queue.status(job_id)["timeline"]["entries"]) == 1


def test_a_timeline_has_all_pages(queue, call):
    job_id, job = queue.start()
    for first in (0, 600):
        queue.steps(job, *(step(str(first + one), 1) for one in range(600)))
    assert [one["name"] for one in call("timeline", job_id)] == list(map(str, range(1200)))


def test_output_resumes_reports_discards_and_ends_with_the_job(queue, start):
    job_id, job = queue.start()
    large = "é\n\n" * 50_000
    with (
        open_proxy(queue.deployment.nodes[0].url, Relay) as relay,
        start("output", job_id, url=relay.url) as events,
    ):
        queue.steps(job, encrypted(large), step("a", 1), encrypted("draft", step="b"))
        kept, draft = next(events), next(events)
        assert (kept["value"], draft["value"]) == (large, "draft")
        relay.is_down = True
        until(lambda: relay.rejected_count)
        queue.steps(job := queue.retry(job), encrypted(None, step="b"))
        relay.is_down = False
        assert next(events)["discarded"] == [draft["id"]]
        last = next(events)
        assert (last["kind"], last["value"]) == ("output", None)
        queue.settle(job, "ack")
        assert [(one["kind"], one["state"]) for one in events] == [("end", "acknowledged")]
    with start("output", job_id, after=last["id"]) as events:
        assert [one["kind"] for one in events] == ["end"]


def test_output_waits_for_a_job_only_if_it_is_expected(queue, start, call):
    assert call("output", queue.name) == {"code": "message_not_found"}
    with (
        open_proxy(queue.deployment.nodes[0].url, Relay) as relay,
        start("output", queue.name, wait_for_publish=True, url=relay.url) as events,
    ):
        until(lambda: relay.requests.count("output") > 1)
        path, headers = f"/v1/topics/{queue.topic}/messages", {"Idempotency-Key": queue.name}
        queue.call("POST", path, content="job", headers=headers)
        queue.steps(queue.pull(), encrypted("hello"))
        assert next(events)["value"] == "hello"


def test_output_url_needs_no_ticket_without_authentication(queue, call):
    job_id, job = queue.start()
    queue.steps(job, encrypted("hello"))
    queue.settle(job, "ack")
    url = call("output_url", job_id, subscription=queue.name)
    assert httpx.get(url, timeout=60).text.count("data: ") == 2


def test_sprawlctl_signals_a_job_and_shows_its_timeline_and_output(queue, tmp_path):
    def run(*words, status=0):
        done = ctl(queue.deployment.nodes[0], "message", *words)
        assert done.returncode == status, done.stderr
        return done

    (public := tmp_path / "public.pem").write_bytes(KEYS.public)
    (private := tmp_path / "private.pem").write_bytes(KEYS.private)
    keys = "--decrypt-with", private, "--allow-plaintext"
    job_id, job = queue.start()
    wait = {"name": "approval", "signal": "approved"}
    queue.steps(job, encrypted("sent\x1b[2J"), step("charge", 12), wait=wait)
    shown = run("status", job_id).stdout
    assert "suspended in 'approval' until the signal 'approved'" in shown
    assert re.search(r"timeline:\n.*\n.* step +charge .*\n.* wait +approval +1 +approved", shown)

    assert "must be JSON" in run("signal", job_id, "approved", "ada", status=2).stderr
    signal = "signal", job_id, "approved", str(10**30), "--id", "1", "--encrypt-to", public
    assert [json.loads(run(*signal, "-o", "json").stdout)["duplicate"] for _ in "ab"] == [0, 1]
    assert "encrypted" in run("timeline", job_id, "--values", status=1).stderr
    entries = json.loads(run("timeline", job_id, "--values", *keys, "-o", "json").stdout)
    assert [one["value"] for one in entries] == [12, None, 10**30]

    queue.steps(job := queue.pull(), encrypted({"n": 1}))
    queue.settle(job, "ack")
    first, second = run("output", job_id, *keys).stdout.splitlines()
    assert (first[:4], "\x1b" in first, second) == ("sent", False, '{"n":1}')
    assert "has finished" in run("signal", job_id, "approved", status=1).stderr
    run("cancel", cancelled := queue.publish(), "--yes")
    assert "the job is cancelled" in run("output", cancelled, status=1).stderr
