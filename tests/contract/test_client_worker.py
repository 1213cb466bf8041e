"""``Client.worker`` against real nodes."""

import asyncio
import signal
import sys
import threading
import uuid
from contextlib import asynccontextmanager, closing, nullcontext

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from sprawl.client import Client, sync
from sprawl.client.encryption import Encryption
from sprawl.client.keys import to_pem
from sprawl.client.worker import Worker
from sprawl.errors import InvalidRequest, NotFound
from sprawl.testing import Cluster, Node
from tests.support.polling import async_until
from tests.support.ports import free_port
from tests.support.programs.child_process import wait_for


@pytest.fixture
def name():
    return f"worker-{uuid.uuid4().hex}"


@pytest.fixture
async def client(node):
    async with Client(node.url) as opened:
        yield opened


@asynccontextmanager
async def running(worker):
    async with asyncio.timeout(120), asyncio.TaskGroup() as tasks:
        tasks.create_task(worker.run())
        yield worker
        worker.stop()


async def until_settled(client, name):
    while True:
        await asyncio.sleep(0.02)
        if [s async for s in client.subscriptions().list(name)] and (
            await client.subscriptions().get(name)
        ).backlog == 0:
            return


async def dead_letters(client, name):
    return [m.headers async for m in client.read(f"{name}.dead", follow=False)]


async def remaining(client, name):
    async with client.subscription(name) as jobs:
        return {m.text: m.attempt for m in await jobs.fetch(100, 0)}


async def test_a_worker_constructed_with_the_arguments_of_0_2_0_retries_and_acks(client, name):
    await client.publish(name, "job")
    attempts = []

    async def handler(message):
        attempts.append(message.attempt)
        if message.attempt == 1:
            raise ValueError("no disk")

    worker = Worker(
        subscription=client.subscription(name),
        admin=client.subscriptions(),
        handler=handler,
        topics=[name],
        concurrency=1,
        drain_timeout_s=5,
        options={"retry": [0.01]},
    )
    async with running(worker):
        await until_settled(client, name)
    assert (worker.name, attempts) == (name, [1, 2])


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["async", "plain", "lambda", "object"])
async def test_earlier_messages_are_acked_retried_or_dead_lettered(client, name, kind):
    await client.publish_batch(name, ["ok", "flaky", "broken", "invalid"])
    attempts = {}

    def plain(message):
        attempts.setdefault(message.text, []).append(message.attempt)
        if message.text == "broken" or (message.text, message.attempt) == ("flaky", 1):
            raise ValueError("no disk")
        return message.term("bad input") if message.text == "invalid" else None

    async def coroutine(message):
        if result := plain(message):
            await result

    class Handler:
        async def __call__(self, message):
            await coroutine(message)

    handlers = {"async": coroutine, "plain": plain, "object": Handler()}
    handler = handlers.get(kind, lambda m: coroutine(message=m))
    async with running(client.worker(name, handler, topics=[name], retry=[0.01], max_attempts=3)):
        await until_settled(client, name)
    assert attempts == {"ok": [1], "flaky": [1, 2], "broken": [1, 2, 3], "invalid": [1]}
    reasons = {headers["dead-letter-reason"] for headers in await dead_letters(client, name)}
    assert reasons == {"ValueError: no disk", "bad input"}


class Abort(BaseException):
    pass


class Unprintable(Exception):
    def __str__(self):
        raise ValueError


FAILURES = [
    OSError,
    StopIteration,
    asyncio.CancelledError,
    Abort,
    SystemExit,
    KeyboardInterrupt,
    GeneratorExit,
    Unprintable,
]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("error", FAILURES)
async def test_failed_message_waits_for_the_retry_schedule(client, name, error, is_async, caplog):
    def plain(message):
        if message.text == "fails":
            raise error
        worker.stop()

    async def coroutine(message):
        plain(message)

    await client.publish_batch(name, ["fails", "succeeds"])
    worker = client.worker(name, coroutine if is_async else plain, topics=[name], retry=[600])
    await asyncio.wait_for(worker.run(), 60)
    assert await remaining(client, name) == {}
    details = await client.subscriptions().get(name)
    assert (details.backlog, details.in_flight) == (1, 0)
    assert "failed on attempt 1" in caplog.text


def test_exit_in_a_handler_does_not_end_a_blocking_worker(node, name):
    def handle(message):
        if message.text == "exits":
            sys.exit(0)
        worker.stop()

    with sync.Client(node.url) as client:
        client.publish_batch(name, ["exits", "succeeds"])
        worker = client.worker(name, handle, topics=[name], max_attempts=1)
        worker.run()
        letter = wait_for(lambda: list(client.dead_letters(name).list()), "a dead letter")[0]
    assert letter.headers["dead-letter-reason"] == "SystemExit: 0"


def test_exit_in_a_signal_handler_of_the_application_ends_the_worker(node, name):
    async def handle(message):
        signal.raise_signal(signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(3))
    try:
        with sync.Client(node.url) as client:
            client.publish(name, "job")
            with pytest.raises(SystemExit, match="3"):
                client.worker(name, handle, topics=[name]).run(handle_signals=False)
    finally:
        signal.signal(signal.SIGUSR1, previous)


async def until_logged(caplog, text):
    await async_until(lambda: text in caplog.text, text)


async def test_worker_that_waits_for_the_broker_can_be_stopped(caplog):
    client = Client(f"http://127.0.0.1:{free_port()}", tries_max=1)
    async with client, running(client.worker("jobs", print, topics=["jobs"])):
        await until_logged(caplog, "Subscription jobs: waiting for the broker")


@pytest.mark.long
async def test_worker_waits_for_a_broker_that_starts_later(tmp_path, caplog):
    handled = asyncio.Queue()
    with closing(Node(tmp_path)) as node:
        client = Client(node.url, tries_max=1, timeout_s=0.5)
        async with client, running(client.worker("jobs", handled.put, topics=["jobs"])):
            await until_logged(caplog, "waiting for the broker")
            await asyncio.to_thread(node.start)
            async with Client(node.url) as publisher:
                await publisher.publish("jobs", "job")
            assert (await handled.get()).text == "job"


@pytest.mark.parametrize("uses_block", [False, True])
async def test_drain_timeout_does_not_use_the_last_attempt(client, name, uses_block):
    async def handle(message):
        worker.stop()
        async with message if uses_block else nullcontext():
            await asyncio.Event().wait()

    await client.publish(name, "job")
    worker = client.worker(name, handle, topics=[name], max_attempts=1, drain_timeout_s=0)
    await worker.run()
    assert await remaining(client, name) == {"job": 1}


async def test_workers_lease_only_what_they_can_start(client, name):
    await client.publish_batch(name, [str(n) for n in range(50)])
    all_started, finish = threading.Barrier(41), threading.Event()

    def handle(message):
        if not finish.is_set():
            all_started.wait(60)
            finish.wait(60)

    previous = signal.getsignal(signal.SIGTERM)
    one, two = (client.worker(name, handle, topics=[name], concurrency=n) for n in (37, 3))
    async with running(one), running(two):
        await asyncio.to_thread(all_started.wait, 60)
        assert (await client.subscriptions().get(name)).in_flight == 40
        signal.raise_signal(signal.SIGTERM)
        finish.set()
    assert list((await remaining(client, name)).values()) == [1] * 10
    assert signal.getsignal(signal.SIGTERM) is previous


@pytest.mark.long
async def test_lease_is_extended_while_a_stopping_worker_waits(client, name):
    async def handle(message):
        worker.stop()
        async with client.subscription(name) as other:
            redelivered.append(await other.fetch(1, 7))

    redelivered = []
    await client.publish(name, "slow")
    worker = client.worker(name, handle, topics=[name], lease_s=3)
    await worker.run()
    assert redelivered == [[]]
    assert (await client.subscriptions().get(name)).backlog == 0


async def test_message_that_arrives_during_a_stop_keeps_its_attempt(client, name):
    await client.subscriptions().put(name, topics=[name])
    handled = []
    async with running(client.worker(name, handled.append)) as worker:
        while not (await client.subscriptions().get(name)).consumers:
            await asyncio.sleep(0.01)
        worker.stop()
        await client.publish(name, "late")
    assert (handled, await remaining(client, name)) == ([], {"late": 1})


async def test_cancellation_releases_the_running_message(client, name):
    async def handle(message):
        task.cancel()
        await asyncio.Event().wait()

    await client.publish(name, "job")
    task = asyncio.create_task(client.worker(name, handle, topics=[name]).run())
    with pytest.raises(asyncio.CancelledError):
        await task
    assert await remaining(client, name) == {"job": 1}


PROGRAM = """
import os, sys, time
from sprawl.client.sync import Client
url, name, drain_s, job_s, *signals = sys.argv[1:]

def handle(message):
    for number in signals:
        os.kill(os.getpid(), int(number))
    time.sleep(float(job_s))
    client.publish(name + "-results", message.data)

with Client(url) as client:
    client.worker(name, handle, topics=[name], drain_timeout_s=float(drain_s), lease_s=3).run()
"""


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((600, 0.2, signal.SIGTERM), {"second": 1}),
        ((0.1, 600, signal.SIGTERM), {"first": 1, "second": 1}),
        ((600, 600, signal.SIGTERM, signal.SIGINT), {"first": 1, "second": 1}),
    ],
    ids=["drained", "drain timeout", "second signal"],
)
@pytest.mark.medium
async def test_signal_ends_the_process(node, client, name, arguments, expected):
    await client.publish_batch(name, ["first", "second"])
    command = [sys.executable, "-c", PROGRAM, node.url, name, *map(str, arguments)]
    process = await asyncio.create_subprocess_exec(*command)
    try:
        assert await asyncio.wait_for(process.wait(), 60) == 0
    finally:
        if process.returncode is None:
            process.kill()
    # The thread was still running, so its job waits for the rest of its lease.
    while (await client.subscriptions().get(name)).due < len(expected):
        await asyncio.sleep(0.1)
    assert await remaining(client, name) == expected
    assert (await client.subscriptions().get(name)).backlog == len(expected)


async def test_existing_subscription_keeps_the_settings_that_are_not_given(client, name, caplog):
    async def delete(message):
        await client.subscriptions().delete(name)

    await client.subscriptions().put(name, topics=[name], max_attempts=4, retry=[2])
    await client.publish(name, "job")
    with pytest.raises(NotFound):
        await client.worker(name, delete, topics=[name], retry=(2,)).run()
    assert "stored settings" not in caplog.text


async def test_undecryptable_message_is_a_failed_attempt(node, client, name):
    key, other = X25519PrivateKey.generate(), X25519PrivateKey.generate()
    for recipient in (other, key):
        encryption = Encryption(recipients=[to_pem(recipient.public_key())])
        async with Client(node.url, encryption=encryption) as publisher:
            await publisher.publish(name, json="secret")
    handled = []

    def handle(message):
        handled.append((message.offset, message.json()))
        raise ValueError(message.text)

    async with Client(node.url, encryption=Encryption(private_keys=[to_pem(key)])) as consumer:
        worker = consumer.worker(name, handle, topics=[name], retry=[0.01], max_attempts=2)
        async with running(worker):
            await until_settled(client, name)
    assert handled == [(1, "secret")] * 2
    letters = await dead_letters(client, name)
    assert [headers["dead-letter-attempts"] for headers in letters] == ["2", "2"]
    assert "secret" not in str(letters)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"handler": None}, "callable"),
        ({"handler": lambda m: (yield m)}, "generator"),
        ({"concurrency": 0}, "concurrency"),
        ({"max_prefetch": -1}, "max_prefetch"),
        ({"drain_timeout_s": -1}, "drain_timeout_s"),
        ({"topics": "jobs"}, "list of names"),
        ({"prefetch": 5}, "prefetch"),
        ({"lease_s": 5}, "together with topics"),
        ({"topics": ["jobs"], "ack": "auto"}, "explicit"),
    ],
)
def test_invalid_arguments_are_rejected(node, options, text):
    with pytest.raises((TypeError, InvalidRequest), match=text):
        Client(node.url).worker("jobs", **{"handler": print} | options)


@pytest.mark.long
async def test_worker_continues_after_the_loss_of_each_node(tmp_path):
    handled = set()
    with Cluster(tmp_path) as cluster:
        async with Client(cluster.urls, timeout_s=120, tries_max=100) as client:
            worker = client.worker(
                "jobs", lambda m: handled.add(m.text), topics=["jobs"], lease_s=3
            )
            async with running(worker):
                for node in cluster.nodes:
                    await client.publish_batch("jobs", [f"{node.url} {n}" for n in range(100)])
                    node.kill()
                    await until_settled(client, "jobs")
                    await asyncio.to_thread(node.start)
    assert len(handled) == 300
