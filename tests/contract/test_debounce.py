"""``on_duplicate: replace`` over HTTP, in the Python clients and in ``sprawlctl``."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from sprawl.client import Client as AsyncClient
from sprawl.client.sync import Client
from sprawl.errors import Conflict, HandlerFailed, InvalidRequest
from tests.support.api.delays import HOUR_S
from tests.support.api.queues import Queue, payloads
from tests.support.api.settled import MIB, limits, log_bytes
from tests.support.api.tiers import WAIT_S, ask, put
from tests.support.nodes.sprawlctl import ctl_at
from tests.support.polling import until

REPLACE = {"idempotency_key": "doc", "on_duplicate": "replace"}
HEADERS = {"Idempotency-Key": "doc", "Sprawl-On-Duplicate": "replace"}


@pytest.fixture(scope="module")
def client(node):
    with Client(node.url) as opened:
        yield opened


def publish_json(http, topic, *messages, **query):
    return http.post(
        f"/v1/topics/{topic}/messages",
        json={"messages": messages},
        headers={"Content-Type": "application/vnd.sprawl.messages+json"},
        params=query,
    ).json()


def state_of(queue, message_id):
    return ask(queue.node, f"{queue.path}/messages/{message_id}")["state"]


@pytest.mark.parametrize("key", [None, "tenant", "sent as a batch: é"])
def test_the_last_payload_replaces_the_waiting_job(node, client, key):
    queue = Queue(node, f"last-{len(key or '')}")
    first = client.publish(queue.name, "1", key=key, delay_s=HOUR_S, **REPLACE)
    assert queue.pull() == []
    client.publish(queue.name, "2", key=key, **REPLACE)
    client.publish(queue.name, "3", key=key, delay_s=HOUR_S, **REPLACE)
    assert state_of(queue, first.id) == "replaced"
    assert queue.pull() == []
    assert [queue.stat(name) for name in ("backlog", "delayed", "due")] == [1, 1, 0]
    client.publish(queue.name, "4", key=key, headers={"note": "x"}, **REPLACE)
    (job,) = queue.take(1)
    assert (job["payload"], job.get("key"), job["headers"]) == ("4", key, {"note": "x"})
    assert job["original_idempotency_key"] == "doc"
    queue.respond("ack", [job])
    assert (queue.pull(), queue.stat("backlog"), queue.stat("lost")) == ([], 0, 0)


def test_a_job_that_was_published_without_the_option_is_replaced(node, client):
    queue = Queue(node, "plain-first")
    client.publish(queue.name, "1", idempotency_key="doc")
    client.publish(queue.name, "2", **REPLACE)
    with pytest.raises(Conflict):
        client.publish(queue.name, "3", idempotency_key="doc")
    assert payloads(queue.pull(max=9)) == ["2"]


@pytest.mark.parametrize("config", [{}, {"order": "none"}, {"fair": True}])
@pytest.mark.parametrize("verb", ["ack", "nack"])
def test_one_job_waits_behind_a_started_one(node, client, config, verb):
    queue = Queue(node, "-".join(["behind", verb, *config]), retry=[HOUR_S], **config)
    first = client.publish(queue.name, "1", key="k", **REPLACE)
    running = queue.take(1)
    last = [client.publish(queue.name, text, key="k", **REPLACE) for text in "234"][-1]
    assert queue.pull() == []
    assert [state_of(queue, one.id) for one in (first, last)] == ["leased", "blocked"]
    queue.respond(verb, running)
    assert payloads(queue.take(1)) == ["4"]
    assert state_of(queue, first.id) == {"ack": "acknowledged", "nack": "replaced"}[verb]
    assert queue.stat("backlog") == 1


def test_a_job_that_waits_for_a_retry_is_replaced(node, client):
    queue = Queue(node, "retrying", retry=[HOUR_S])
    client.publish(queue.name, "1", key="k", **REPLACE)
    queue.respond("nack", queue.take(1))
    client.publish(queue.name, "2", key="k", **REPLACE)
    (job,) = queue.take(1)
    assert (job["payload"], job["attempt"], queue.stat("backlog")) == ("2", 1, 1)


def test_a_retry_does_not_bring_back_an_older_payload(node, client):
    queue = Queue(node, "retried")
    first = client.publish(queue.name, "1", request_id="first", **REPLACE)
    client.publish(queue.name, "2", **REPLACE)
    again = client.publish(queue.name, "1", request_id="first", **REPLACE)
    assert (again.id, again.is_duplicate) == (first.id, True)
    assert payloads(queue.pull(max=9)) == ["2"]


def test_max_delay_shortens_the_delay(node):
    queue = Queue(node, "bounded")

    async def publish():
        async with AsyncClient(node.url) as client:
            for text in "12":
                await client.publish(queue.name, text, delay_s=HOUR_S, max_delay_s=0.5, **REPLACE)

    asyncio.run(publish())
    assert payloads(queue.take(1)) == ["2"]


def test_the_id_cancels_and_promotes_the_newest_job(node, client):
    queue = Queue(node, "by-id")
    for job in ("promoted", "cancelled"):
        for text in "123":
            client.publish(
                queue.name, text, idempotency_key=job, on_duplicate="replace", delay_s=HOUR_S
            )
    assert client.cancel("cancelled", topic=queue.name).cancelled
    client.promote("promoted", topic=queue.name)
    assert (payloads(queue.take(1)), queue.stat("backlog")) == (["3"], 1)


def test_the_receipt_of_a_replaced_message_cancels_nothing(node, client):
    queue = Queue(node, "old-receipt")
    options = {"idempotency_key": queue.name, "on_duplicate": "replace", "delay_s": HOUR_S}
    old, _ = (client.publish(queue.name, text, **options) for text in "12")
    assert [one.result for one in client.cancel(old.id).subscriptions] == ["settled"]
    assert client.explain(old.id).subscriptions[0].state == "replaced"


def test_a_result_follows_the_id_but_not_the_receipt(node, client):
    queue = Queue(node, "followed", history=True)
    options = {"idempotency_key": "followed-doc", "on_duplicate": "replace"}
    first = client.publish(queue.name, "1", delay_s=HOUR_S, **options)
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(client.result, "followed-doc", timeout_s=8)
        assert queue.pull(wait_s=0.5) == []
        second = client.publish(queue.name, "2", **options)
        with pytest.raises(HandlerFailed, match="replaced"):
            client.result(first)
        assert client.status("followed-doc").id == second.id
        queue.respond("ack", queue.take(1), outputs=[{"json": 2}])
        assert result.result() == 2


def test_the_status_of_an_id_is_never_that_of_a_replaced_job(node, client):
    queue = Queue(node, "racing", history=True)
    options = {"idempotency_key": "racing-doc", "on_duplicate": "replace", "delay_s": HOUR_S}
    client.publish(queue.name, "first", **options)
    states = set()
    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(lambda: [client.publish(queue.name, "", **options) for _ in range(300)])
        while not (states and done.done()):
            states.add(client.status("racing-doc").state)
    assert len(done.result()) == 300
    assert states == {"delayed"}


def test_a_json_batch_replaces_in_order(node, http):
    queue = Queue(node, "json-batch")
    messages = [{"payload": str(n), "request_id": str(n), **REPLACE} for n in (1, 2, 1)]
    results = publish_json(http, queue.name, *messages)["results"]
    assert [one["offset"] for one in results] == [0, 1, 0]
    assert payloads(queue.pull(max=9)) == ["2"]


def test_sprawlctl_replaces_a_job(node):
    queue = Queue(node, "ctl-replace")
    options = ("--id", "ctl-doc", "--on-duplicate", "replace")
    for text, more in ("1", ("--delay", "1h", "--max-delay", "2h")), ("2", ()):
        assert ctl_at(node.url, "pub", queue.name, text, *options, *more).returncode == 0
    assert payloads(queue.pull(max=9)) == ["2"]
    failed = ctl_at(node.url, "pub", queue.name, "3", "--on-duplicate", "replace")
    assert (failed.returncode, "needs --id" in failed.stderr) == (2, True)


@pytest.mark.parametrize(
    ("headers", "detail"),
    [
        ({"Sprawl-On-Duplicate": "replace"}, "needs an Idempotency-Key"),
        (HEADERS | {"Sprawl-On-Duplicate": "merge"}, "keep or replace"),
        (HEADERS | {"Sprawl-Max-Delay": "soon"}, "number of seconds above 0"),
        (HEADERS | {"Sprawl-Max-Delay": "0"}, "number of seconds above 0"),
        ({"Sprawl-Max-Delay": "5"}, "needs Sprawl-On-Duplicate"),
        ({"Sprawl-Request-Id": "5"}, "needs Sprawl-On-Duplicate"),
        ({"Sprawl-Delay": "5;replace;previous=0"}, "without a semicolon"),
        (HEADERS | {"Content-Type": "application/x-ndjson"}, "applies to a single message"),
    ],
)
def test_invalid_headers_are_named(http, headers, detail):
    response = http.post("/v1/topics/invalid-replace/messages", content="x", headers=headers)
    assert (response.status_code, detail in response.json()["detail"]) == (400, True)


@pytest.mark.parametrize(
    ("fields", "detail"),
    [
        ({"on_duplicate": "replace"}, "needs an idempotency_key"),
        (REPLACE | {"on_duplicate": True}, "keep or replace"),
        (REPLACE | {"max_delay_s": -1}, "number of seconds above 0"),
        (REPLACE | {"request_id": ""}, "1 to 255"),
        ({"max_delay_s": 5}, "on_duplicate"),
    ],
)
def test_invalid_fields_are_named(client, http, fields, detail):
    (result,) = publish_json(http, "invalid-replace", {"payload": "x", **fields})["results"]
    assert (result["status"], detail in result["detail"]) == (400, True)
    with pytest.raises(InvalidRequest):
        client.publish("invalid-replace", "x", **fields)


def test_unsuitable_topics_and_requests_are_rejected(node, client, http):
    put(node, "no-window", dedup_window_s=0)
    put(node, "compacted-jobs", cleanup_policy="compact")
    for topic, detail in ("no-window", "dedup_window_s is 0"), ("compacted-jobs", "compacted"):
        with pytest.raises(InvalidRequest, match=detail):
            client.publish(topic, "x", key="k", **REPLACE)
    problem = publish_json(http, "invalid-replace", {"payload": "x", **REPLACE}, atomic="true")
    assert "atomic publish cannot replace" in problem["detail"]


@pytest.mark.long
def test_ten_thousand_replacements_run_once_and_free_their_space(start):
    node = start(**limits(40))
    queue = Queue(node, "many")
    late = Queue(node, "late", topics=[queue.name])
    padding = "." * 2_500

    def publish(publisher):
        with httpx.Client(base_url=node.url, timeout=WAIT_S) as http:
            for first in range(0, 2_500, 25):
                texts = [f"{publisher}/{number}" for number in range(first, first + 25)]
                fields = {"delay_s": 1, **REPLACE}
                messages = [{"payload": it + padding, "request_id": it, **fields} for it in texts]
                receipts = publish_json(http, queue.name, *messages)["results"]
        return receipts[-1]["offset"], texts[-1]

    with ThreadPoolExecutor(4) as pool:
        offset, text = max(pool.map(publish, range(4)))
    assert (offset, queue.stat("backlog")) == (9_999, 1)
    until(lambda: log_bytes(node) < 8 * MIB, "the 25 MB of replaced payloads are freed")
    node.kill()
    node.start()
    for one in (queue, late):
        jobs = one.take(1)
        assert payloads(jobs) == [text + padding]
        one.respond("ack", jobs)
        assert (one.pull(wait_s=1), one.stat("backlog"), one.stat("lost")) == ([], 0, 0)
    removed = httpx.get(f"{node.url}/v1/messages/{jobs[0]['id'][:-4]}7:explain", timeout=WAIT_S)
    assert (removed.status_code, "was replaced" in removed.json()["detail"]) == (410, True)
