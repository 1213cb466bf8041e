"""The Python client's job features that ``tests/clients`` does not cover."""

import asyncio
import hashlib
import multiprocessing
import pickle
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta

import httpx
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from fastapi import FastAPI
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.semconv._incubating.attributes import messaging_attributes as conventions
from opentelemetry.trace import SpanKind, StatusCode
from pydantic import BaseModel, Field

from sprawl.client import Client, Receipt, bounds, sync
from sprawl.client.encryption import Encryption
from sprawl.client.keys import to_pem
from sprawl.errors import (
    Closed,
    Conflict,
    HandlerFailed,
    InvalidRequest,
    NotAllowed,
    Timeout,
)
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from sprawl.testing import Cluster, Node
from tests.support.polling import async_until
from tests.support.programs.child_process import wait_for
from tests.support.security.issuer import Issuer
from tests.support.security.tls import TlsNode


@pytest.fixture
def name():
    return f"jobs-{uuid.uuid4().hex}"


@pytest.fixture
async def client(node):
    async with Client(node.url) as opened:
        yield opened


@asynccontextmanager
async def running(worker):
    task = asyncio.create_task(worker.run(handle_signals=False))
    try:
        yield
    finally:
        worker.stop()
        await task


async def check_priorities(client, name):
    names = [f"{name}-{priority}" for priority in ("high", "middle", "low")]
    for topic in names:
        await client.topics().put(topic, partitions=4)
        await client.publish_batch(topic, ["job"] * 100)
    order = []
    worker = client.worker(
        names, lambda m: order.append(names.index(m.topic)), topics={n: [n] for n in names}
    )
    async with running(worker):
        await async_until(lambda: len(order) == 300, "all jobs")
        await client.publish(names[2], "late")
        await async_until(lambda: len(order) == 301, "a job for an idle worker")
    assert order[:100].count(0) >= 80 and order[:100].count(1) > order[:100].count(2) >= 3
    assert [(await client.subscriptions().get(one)).backlog for one in names] == [0, 0, 0]


async def test_priority_order_does_not_starve_the_last_subscription(client, name):
    await check_priorities(client, name)


async def test_idle_subscriptions_do_not_exceed_the_concurrency(client, name):
    names, active, peaks = [f"{name}-a", f"{name}-b"], set(), []

    async def handle(message):
        active.add(message.id)
        peaks.append((len(active), message.attempt))
        await asyncio.sleep(0.01)
        active.remove(message.id)

    async with running(client.worker(names, handle, topics={n: [name] for n in names})):
        for count in range(2, 12, 2):
            await client.publish(name, "job")
            await async_until(lambda n=count: len(peaks) == n and not active, "both copies")
    assert set(peaks) == {(1, 1)}


async def test_a_timed_out_attempt_follows_the_retry_schedule(client, name, caplog):
    async def handle(message):
        worker.stop()
        async with message:
            await asyncio.Event().wait()

    await client.publish(name, "job")
    timeout = timedelta(milliseconds=50)
    worker = client.worker(name, handle, topics=[name], timeout_s=timeout, retry=[600])
    await worker.run()
    assert (await client.subscriptions().get(name)).delayed == 1
    assert "did not return within 0.05 s" in caplog.text


async def test_a_thread_that_ends_during_the_failure_hook_settles_nothing(client, name):
    resume, effects = threading.Event(), []

    def handle(message):
        resume.wait(60)
        with message:
            effects.append(message.ack())
        effects.append("left the block")

    async def hook(*_):
        resume.set()
        await async_until(lambda: len(effects) == 2, "the thread's end")
        worker.stop()

    await client.publish(name, "job")
    options = {"timeout_s": 0.05, "max_attempts": 1, "on_final_failure": hook}
    await (worker := client.worker(name, handle, topics=[name], **options)).run()
    assert effects[0] is False
    async with client.subscription(
        f"{name}-dead", topics=[f"{name}.dead"], from_="earliest"
    ) as dead:
        (letter,) = await dead.fetch(1, 60)
    assert letter.headers["dead-letter-reason"].startswith("TimeoutError")


async def test_stuck_threads_are_replaced_up_to_a_limit(client, name, monkeypatch):
    monkeypatch.setattr(bounds, "STUCK_THREADS_MAX", 2)
    await client.publish_batch(name, ["job"] * 10)
    release, handled = threading.Event(), []

    def handle(message):
        handled.append(message.offset)
        release.wait(60)

    with pytest.raises(Timeout, match="still running"):
        await client.worker(
            name, handle, topics=[name], timeout_s=0.1, drain_timeout_s=0, retry=[600]
        ).run()
    release.set()
    await async_until(lambda: sorted(handled) == [0, 1, 2, 3], "four handlers")


async def test_tasks_that_suppress_their_timeout_fail_up_to_a_limit(client, name, monkeypatch):
    monkeypatch.setattr(bounds, "STUCK_THREADS_MAX", 2)
    monkeypatch.setattr("sprawl.client.job_runner._UNWIND_S", 0.01)
    await client.publish_batch(name, ["job"] * 10)
    release, effects, errors = asyncio.Event(), [], []

    async def handle(message):
        with suppress(asyncio.CancelledError):
            await release.wait()
        await release.wait()
        effects.append(await message.ack())
        if message.offset:
            raise ValueError("too late")

    async def hook(_, error):
        errors.append(type(error))

    options = {"timeout_s": 0.05, "max_attempts": 1, "on_final_failure": hook}
    with pytest.raises(Timeout, match="still running"):
        await client.worker(name, handle, topics=[name], **options).run()
    release.set()
    await async_until(lambda: len(effects) == 3, "three handlers")
    assert (effects, errors) == ([False] * 3, [TimeoutError] * 3)
    subscription = await client.subscriptions().get(name)
    assert subscription.in_flight == 0


async def test_edit_keeps_the_other_settings_and_the_position(client, name):
    subscriptions = client.subscriptions()
    await subscriptions.put(name, topics=[name], retry=[timedelta(minutes=1)], max_attempts=2)
    await client.publish(name, "job")
    details = await subscriptions.edit(name, lease_s=timedelta(seconds=9))
    config = details.config
    assert (config.lease_s, config.retry, config.max_attempts, details.backlog) == (9, [60], 2, 1)


async def test_a_consumer_opens_an_edited_subscription_unless_its_ack_mode_differs(
    client, name, caplog
):
    await client.subscriptions().put(name, topics=[name], max_attempts=2, lease_s=9)
    await client.publish(name, "job")
    async with client.subscription(name, topics=[name], max_attempts=3) as jobs:
        assert (await anext(jobs)).text == "job"
    assert "max_attempts is 2, not 3" in caplog.text
    with pytest.raises(Conflict):
        await client.subscription(name, topics=[name], ack="none").__aenter__()


async def test_a_consumer_does_not_take_the_jobs_of_other_topics(client, name):
    await client.subscriptions().put(name, topics=[name])
    with pytest.raises(Conflict, match=f"reads {name}, not emails"):
        await client.worker(name, print, topics=["emails"]).run()
    with pytest.raises(Conflict, match=f"reads {name}, not emails"):
        await client.subscription(name, topics=["emails"]).__aenter__()


class Order(BaseModel):
    order_id: int = Field(alias="orderId")
    created: datetime


ORDER = Order(orderId=7, created=datetime(2030, 1, 1, tzinfo=UTC))


async def test_models_durations_and_receipts_work_in_fastapi(client, name):
    app = FastAPI()

    @app.post("/typed")
    async def typed() -> Receipt:
        hour = timedelta(hours=1)
        return await client.publish(name, json=ORDER, delay_s=hour, ttl_s=2 * hour)

    @app.post("/untyped")
    async def untyped():
        return {"job": await client.publish(name, json=[ORDER])}

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app") as http:
        first, second = (await http.post("/typed")).json(), (await http.post("/untyped")).json()
    assert (first["offset"], second["job"]["offset"]) == (0, 1)
    assert first.keys() == second["job"].keys() and "timestamp_ms" in str(app.openapi())
    one, two = [message async for message in client.read(name, follow=False)]
    assert (Order.model_validate_json(one.data), one.ttl_s) == (ORDER, 7200)
    assert two.json() == [one.json()]


async def test_results_that_are_not_plain_json(client, name):
    results = {
        "bytes": b"\xff",
        "none": None,
        "model": ORDER,
        "object": object(),
        "big": "x" * 2**20,
    }
    async with running(client.worker(name, lambda m: results[m.text], topics=[name])):
        assert await client.request(name, "bytes") == b"\xff"
        assert await client.request(name, "none") is None
        assert Order.model_validate(await client.request(name, "model")) == ORDER
        for text, error_type in (("object", "TypeError"), ("big", "TooLarge")):
            with pytest.raises(HandlerFailed) as caught:
                await client.request(name, text)
            assert caught.value.members["error_type"] == error_type


async def test_a_nacked_request_gets_an_encrypted_reply_from_a_later_attempt(node, name):
    async def handle(message):
        if message.attempt == 1:
            await message.nack(0)
        return [message.text, message.attempt]

    key = X25519PrivateKey.generate()
    keys = Encryption(recipients=to_pem(key.public_key()), private_keys=to_pem(key))
    async with (
        Client(node.url, encryption=keys) as c,
        running(c.worker(name, handle, topics=[name])),
    ):
        assert await c.request(name, "secret") == ["secret", 2]


def test_a_reply_is_returned_only_for_its_secret_and_topic(http, name):
    secret = uuid.uuid4().hex
    reply_id = hashlib.sha256(secret.encode()).hexdigest()

    def receive(topic, given):
        return http.post(f"/v1/topics/{topic}/replies:receive", json={"secret": given}).json()

    for body, status in (({}, 400), ({"json": 1}, 204), ({"json": 2}, 204)):
        assert http.put(f"/v1/topics/{name}/replies/{reply_id}", json=body).status_code == status
    assert receive(name, reply_id) == receive("other", secret) == {"reply": None}
    assert receive(name, secret) == receive(name, secret) == {"reply": {"json": 1}}


@pytest.mark.long
async def test_requests_and_priorities_on_four_nodes_with_access_rules(tmp_path):
    auth_file, secret = tmp_path / "auth.conf", tmp_path / "secret"
    secret.write_text(uuid.uuid4().hex * 2)
    secret.chmod(0o600)
    admin = create_token(auth_file, Principal(name="admin", admin=True))
    web = create_token(auth_file, Principal(name="web", publish=("rpc.*",)))
    backend = create_token(
        auth_file, Principal(name="backend", read=("rpc.*",), subscriptions=("echo",))
    )
    with Cluster(tmp_path, 4, authFile=auth_file, clusterSecretFile=secret) as cluster:
        async with Client(cluster.urls[3], token=backend) as reader:
            async with running(reader.worker("echo", lambda m: m.topic, topics=["rpc.*"])):
                for url in cluster.urls:
                    async with Client(url, token=web) as requester:
                        topics = [f"rpc.t{n}" for n in range(12)]
                        replies = (requester.request(t, "x", timeout_s=90) for t in topics)
                        assert await asyncio.gather(*replies) == topics
            with pytest.raises(NotAllowed):
                await reader.post("/v1/topics/rpc.t0/replies:receive", {"secret": "x" * 16})
        async with Client(cluster.urls, token=admin) as client:
            names = {one.name async for one in client.topics().list()}
            assert names - {"echo.history"} == set(topics)
            await check_priorities(client, "work")
        with sync.Client(cluster.urls, token=admin, timeout_s=120, tries_max=100) as blocking:
            blocking.topics().put("direct", partitions=8)
            for n in range(600):
                blocking.publish("direct", str(n))
                if n == 400:
                    cluster.nodes[1].kill()
            stored = [int(m.text) for m in blocking.read("direct", follow=False)]
        assert sorted(stored) == list(range(600))


@pytest.mark.medium
def test_blocking_publishes_from_threads_survive_a_restart(start):
    node = start()
    with sync.Client(node.url, timeout_s=120, tries_max=100) as client:
        with ThreadPoolExecutor(6) as threads:
            receipts = threads.map(lambda n: client.publish("t", str(n)), range(600))
            wait_for(lambda: client._publisher._connections, "a direct connection")
            node.kill()
            node.start()
            assert sorted(receipt.offset for receipt in receipts) == [
                message.offset for message in client.read("t", follow=False)
            ]
        with pytest.raises(InvalidRequest, match="topic"):
            client.publish("a b", "x")
    with pytest.raises(Closed):
        client.publish("t", "late")
    assert not client._publisher._connections


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_blocking_publishes_use_tls_and_do_not_share_a_connection_after_a_fork(tmp_path):
    def publish(count):
        for n in range(count):
            assert not client.publish("t", str(n)).is_duplicate
        assert client._publisher._connections

    with TlsNode(tmp_path) as node:
        node.start()
        with sync.Client(node.url, ca_file=node.ca.file, tries_max=1) as client:
            publish(40)
            child = multiprocessing.get_context("fork").Process(target=publish, args=(100,))
            child.start()
            publish(100)
            child.join(60)
            assert (child.exitcode, client.topics().get("t").messages) == (0, 240)


@pytest.mark.long
@pytest.mark.parametrize("source", ["function", "file"])
async def test_open_streams_outlive_their_jwt(tmp_path, source, monkeypatch):
    issuer, token_file, handled = Issuer(), tmp_path / "token", []
    (tmp_path / "jwks").write_bytes(issuer.jwks())
    (tmp_path / "auth.conf").write_text("jwt sub=ada admin\n")
    (tmp_path / "auth.conf").chmod(0o600)
    flags = {"jwtIssuer": issuer.url, "jwtAudience": "sprawl", "jwtJwks": tmp_path / "jwks"}

    def issue():
        return issuer.sign(exp=time.time() + 3)

    async def follow():
        return [message.text async for message in client.read("jobs", limit=2)]

    with Node(tmp_path / "node", authFile=tmp_path / "auth.conf", **flags) as node:
        token_file.write_text(first := issue())
        monkeypatch.setenv("SPRAWL_URL", node.url)
        monkeypatch.setenv("SPRAWL_TOKEN_FILE", str(token_file))
        client = Client.from_env(token=issue) if source == "function" else Client.from_env()
        worker = client.worker("jobs", lambda m: handled.append(m.text), topics=["jobs"])
        async with client, client.producer() as producer, running(worker):
            await (await producer.publish("jobs", "before"))
            following = asyncio.create_task(follow())
            await asyncio.sleep(9)
            async with Client(node.url, token=first) as stale:
                with pytest.raises(NotAllowed):
                    await stale.publish("jobs", "rejected")
            delivery = await producer.publish("jobs", "after")
            await asyncio.sleep(0.2)
            token_file.write_text(issuer.sign() + "\n")
            await delivery
            followed = await following
            await async_until(lambda: len(handled) == 2, "the second job")
    assert handled == followed == ["before", "after"]


async def test_token_errors_name_the_cause(node, tmp_path, monkeypatch):
    with pytest.raises(InvalidRequest, match="cannot read the token file"):
        Client(node.url, token=tmp_path / "missing")
    async with Client(node.url, token=lambda: 1 / 0, tries_max=2) as client:
        with pytest.raises(NotAllowed, match="ZeroDivisionError"):
            await client.publish("t", "x")
    (tmp_path / "token").write_text("hunter2")
    assert b"hunter2" not in pickle.dumps(Client(node.url, token=tmp_path / "token"))
    monkeypatch.setenv("SPRAWL_TOKEN", "a")
    monkeypatch.setenv("SPRAWL_TOKEN_FILE", "b")
    with pytest.raises(InvalidRequest, match="not both"):
        sync.Client.from_env()


@pytest.fixture
def traced():
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return provider, lambda name: [s for s in exporter.get_finished_spans() if s.name == name]


async def test_spans_link_retries_and_dead_letters_to_the_publish(node, name, traced):
    provider, spans = traced

    def handle(message):
        with provider.get_tracer("app").start_as_current_span("work"):
            if message.topic == name:
                raise ValueError("no disk")

    dead = f"{name}.dead"
    async with Client(node.url, tracer_provider=provider) as client:
        receipt = await client.publish(name, "job")
        topics = {name: [name], f"{name}-dead": [dead]}
        worker = client.worker(list(topics), handle, topics=topics, retry=[0], max_attempts=2)
        async with running(worker):
            await async_until(lambda: spans(f"process {dead}"), "the dead letter")
    (send,), attempts = spans(f"send {name}"), spans(f"process {name}") + spans(f"process {dead}")
    assert (send.kind, send.attributes[conventions.MESSAGING_MESSAGE_ID]) == (
        SpanKind.PRODUCER,
        receipt.id,
    )
    types = conventions.MessagingOperationTypeValues
    assert send.attributes[conventions.MESSAGING_OPERATION_TYPE] == types.SEND.value
    for attempt, work in zip(attempts, spans("work"), strict=True):
        assert (attempt.kind, attempt.context.trace_id) == (
            SpanKind.CONSUMER,
            send.context.trace_id,
        )
        assert [link.context.span_id for link in attempt.links] == [send.context.span_id]
        assert attempt.attributes[conventions.MESSAGING_OPERATION_TYPE] == types.PROCESS.value
        assert work.parent.span_id == attempt.context.span_id
    assert attempts[0].attributes[conventions.MESSAGING_DESTINATION_SUBSCRIPTION_NAME] == name
    assert [a.attributes.get("error.type") for a in attempts] == ["ValueError", "ValueError", None]
    assert attempts[0].status.status_code == StatusCode.ERROR


def test_every_blocking_publish_continues_the_callers_trace(node, name, traced):
    provider, spans = traced
    with sync.Client(node.url, tracer_provider=provider) as client:
        with provider.get_tracer("app").start_as_current_span("route") as route:
            client.publish(name, "single")
            client.publish_batch(name, ["batch"])
            with client.producer() as producer:
                producer.publish(name, "produced")
        trace_id = f"{route.get_span_context().trace_id:032x}"
        parents = [m.headers["traceparent"] for m in client.read(name, follow=False)]
        assert [parent.split("-")[1] for parent in parents] == [trace_id] * 3
        assert len(spans(f"create {name}")) == 2
        receipts = [client.publish(name, "again", idempotency_key="k") for _ in range(2)]
        assert receipts[1].is_duplicate


async def test_the_async_producer_adds_the_trace_context(node, name, traced):
    async with Client(node.url, tracer_provider=traced[0]) as client:
        async with client.producer() as producer:
            producer.publish_nowait(name, "a", headers={"x": "1"})
            await producer.publish(name, "b")
        headers = [sorted(m.headers) async for m in client.read(name, follow=False)]
    assert headers == [["traceparent", "x"], ["traceparent"]]
