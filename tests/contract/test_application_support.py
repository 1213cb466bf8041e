"""Final failures, tickets, JSON results and the helpers of ``sprawl.testing``, on real nodes."""

import asyncio
import importlib
import json
import pkgutil

import httpx
import msgspec
import pydantic
import pytest
from fastapi.encoders import jsonable_encoder

import sprawl.client
from sprawl.client import Client, sync
from sprawl.client._record import JsonRecord
from sprawl.client.final_failure import with_traceback
from sprawl.errors import NotAllowed
from sprawl.limits import REASON_LENGTH_MAX
from sprawl.testing import Cluster, run_until_empty, run_until_empty_async

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=[1, 4])
def cluster(request, tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("nodes"), request.param, secure=True) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with sync.Client(cluster.urls, token=cluster.token) as client:
        yield client


def charge(job):
    if job.text == "broken" or (job.text, job.attempt) == ("flaky", 1):
        raise ValueError("no funds")
    if job.text == "invalid":
        job.term("bad input")
    elif job.text == "postponed":
        job.nack(0, reason="not yet")
    elif job.text == "acked":
        job.ack()
        raise ValueError("after the ack")


def test_the_hook_gets_exactly_the_dead_letters(client):
    client.publish_batch("payments", ["ok", "flaky", "broken", "invalid", "postponed", "acked"])
    failures = []

    def hook(job, error):
        failures.append((job.text, job.attempt, repr(error)))
        job.ack()
        raise RuntimeError("a failing hook changes nothing")

    options = {"topics": ["payments"], "retry": [0.01], "max_attempts": 2, "keep_traceback": True}
    worker = client.worker("charger", charge, on_final_failure=hook, **options)
    run_until_empty(worker, timeout_s=120)
    assert sorted(failures) == [
        ("broken", 2, "ValueError('no funds')"),
        ("invalid", 1, "JobRejected('bad input')"),
        ("postponed", 2, "JobRejected('not yet')"),
    ]
    letters = {one.text: one for one in client.dead_letters("charger").list()}
    assert letters.keys() == {"broken", "invalid", "postponed"}
    reason, frames = letters["broken"].headers["dead-letter-reason"].split("\n\nTraceback:\n")
    assert reason == "ValueError: no funds"
    assert frames.startswith(f'File "{__file__}"') and frames.endswith("in charge")

    client.publish("payments", "invalid")
    run_until_empty(worker, timeout_s=120)
    assert len(failures) == 4


async def test_the_hook_follows_an_edit_and_a_timeout_has_a_traceback(cluster, monkeypatch):
    monkeypatch.setattr("sprawl.client.final_failure._CONFIG_AGE_S_MAX", 0)
    attempts = []
    async with Client(cluster.urls, token=cluster.token) as client:

        async def hang(job):
            await asyncio.Event().wait()

        async def hook(job, error):
            attempts.append((job.attempt, type(error)))

        options = {"topics": ["slow"], "retry": [0.01], "max_attempts": 9, "keep_traceback": True}
        worker = client.worker("slow", hang, timeout_s=0.05, on_final_failure=hook, **options)
        running = asyncio.create_task(run_until_empty_async(worker, timeout_s=120))
        await client.publish("slow", "first")
        await running
        assert attempts == [(9, TimeoutError)]
        (letter,) = [one async for one in client.dead_letters("slow").list()]
        assert ", in hang" in letter.headers["dead-letter-reason"]

        async def lower_the_limit(job):
            await client.subscriptions().edit("slow", max_attempts=2)
            raise KeyError

        await client.publish("slow", "second")
        worker = client.worker("slow", lower_the_limit, on_final_failure=hook)
        await run_until_empty_async(worker, timeout_s=120)
        assert attempts[1:] == [(2, KeyError)]


def test_a_long_traceback_keeps_its_innermost_frames():
    def recurse(depth):
        return recurse(depth - 1) if depth else innermost()

    def innermost():
        raise ValueError

    with pytest.raises(ValueError, match=r"^$") as raised:
        recurse(200)
    reason = with_traceback("x" * REASON_LENGTH_MAX, raised.value)
    assert len(reason) <= REASON_LENGTH_MAX and reason.endswith("in innermost")


def test_run_until_empty_waits_for_delays_unless_told_not_to(client):
    client.publish("reminders", "later", delay_s=3600)
    client.publish("reminders", "now")
    done = []

    def handle(job):
        done.append(job.text)
        if job.text == "now":
            client.publish("reminders", "follow-up")

    worker = client.worker("reminder", handle, topics=["reminders"])
    run_until_empty(worker, wait_for_delayed=False, timeout_s=120)
    assert done == ["now", "follow-up"]
    with pytest.raises(TimeoutError, match="worker reminder did not finish"):
        run_until_empty(worker, timeout_s=0.5)


def test_a_ticket_reads_only_its_topics(cluster, client):
    client.publish("feed.eu", "hello")
    url = f"{cluster.urls[-1]}/v1/topics/feed.eu/messages"
    assert httpx.get(url).status_code == 401
    with sync.Client(cluster.urls, token=cluster.create_user("web", read=["feed.>"])) as web:
        ticket = web.create_ticket(["feed.eu"], ttl_s=600)
        with pytest.raises(NotAllowed):
            web.create_ticket(["payments"])
        with pytest.raises(TypeError, match="list of names"):
            web.create_ticket("feed.eu")
    assert "hello" in httpx.get(url, params={"ticket": ticket.ticket}, timeout=60).text
    assert ticket.ticket not in repr(ticket) and dict(ticket)["ticket"] == ticket.ticket


def test_results_convert_to_json(client):
    details = client.subscriptions().put("results", topics=["results"])
    receipt = client.publish("results", "job", delay_s=3600)
    for result in (
        receipt,
        details,
        client.topics().get("results"),
        client.explain(receipt.id),
        client.promote(receipt.id),
        client.cancel(receipt.id),
    ):
        expected = json.loads(msgspec.json.encode(result))
        adapter = pydantic.TypeAdapter(type(result))
        assert json.loads(json.dumps(dict(result))) == jsonable_encoder(result) == expected
        assert json.loads(adapter.dump_json(result, warnings="error")) == expected
        assert adapter.validate_python(expected) == result


def test_every_public_result_type_is_a_json_record():
    others = set()
    for found in pkgutil.iter_modules(sprawl.client.__path__, "sprawl.client."):
        if found.name.endswith("_gevent"):
            continue
        for name, value in vars(importlib.import_module(found.name)).items():
            if isinstance(value, type) and issubclass(value, JsonRecord):
                assert pydantic.TypeAdapter(value).json_schema(mode="serialization")
            elif isinstance(value, msgspec.StructMeta) and not name.startswith("_"):
                others.add(value.__name__)
    inputs, internal = (
        {"Job", "JobBatch", "Outgoing"},
        {"Page", "PulledMessage", "Wire", "WireOverride", "WireOverridePage"},
    )
    assert others == {"LeasedMessage", "Message"} | inputs | internal


@pytest.mark.parametrize("prefix", ["", "@", "time:"])
def test_every_spelling_of_a_time_is_accepted(client, prefix):
    name, past = f"times{len(prefix)}", f"{prefix}2020-01-31T08:00:00Z"
    client.publish(name, "due", at=past)
    assert [one.text for one in client.read(name, from_=past, follow=False)] == ["due"]
    config = client.subscriptions().put(name, topics=[name], from_=past).config
    assert config.from_ == "time:2020-01-31T08:00:00Z"
    assert client.subscriptions().seek(name, f"{prefix}2020-01-31").name == name
    assert list(client.dead_letters(name).list(past)) == []
    reset = client.post(f"/v1/consumer-groups/{name}/offsets:reset", {"topic": name, "to": past})
    assert name in json.dumps(reset)


@pytest.mark.parametrize("body", ["{}", " { }\r\n", "null"])
def test_a_route_without_a_body_accepts_an_empty_one(cluster, client, body):
    name = f"deleted{len(body)}"
    client.publish(name, "kept")
    client.topics().delete(name)
    url = f"{cluster.urls[0]}/v1/topics/{name}:undelete"
    headers = {"Authorization": f"Bearer {cluster.token}"}
    assert httpx.post(url, json={"rename": True}, headers=headers, timeout=60).status_code == 400
    assert httpx.post(url, content=body, headers=headers, timeout=60).status_code == 200


@pytest.mark.parametrize("argument", ["idempotency_key", "key", "content_type"])
def test_a_type_error_names_the_argument(client, argument):
    expected = rf"^{argument} must be .*str, not int; convert it with str"
    with pytest.raises(TypeError, match=expected):
        client.publish("typed", "x", **{argument: 17})
