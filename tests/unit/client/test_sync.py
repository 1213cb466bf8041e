"""The synchronous client behaves like the asyncio client."""

import asyncio
import threading
from collections.abc import Iterator

import pytest

from sprawl import errors
from sprawl.client.sync import Client
from tests.support.fakes.flaky_server import FlakyServer, problem

MANY = [b"%d" % n for n in range(3_000)]


@pytest.fixture
def node() -> Iterator[FlakyServer]:
    """Run the fake server on an event loop in a separate thread."""
    server = FlakyServer()
    ready, end = threading.Event(), asyncio.Event()
    loop = asyncio.new_event_loop()

    async def serve() -> None:
        async with server.serve():
            ready.set()
            await end.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    ready.wait()
    yield server
    loop.call_soon_threadsafe(end.set)
    thread.join()
    loop.close()


def test_publish_and_read(node: FlakyServer) -> None:
    node.partitions["t"] = 1
    with Client(node.url) as client:
        receipts = [client.publish("t", value) for value in MANY[:5]]
        assert [receipt.offset for receipt in receipts] == list(range(5))
        reader = client.read("t", follow=False)
        assert [message.data for message in reader] == MANY[:5]
        assert [
            m.data for m in client.read("t", from_=f"cursor:{reader.cursor}", follow=False)
        ] == []
        pages = client.read("t", follow=False).pages()
        assert [message.data for page in pages for message in page] == MANY[:5]


def test_the_producer_keeps_order_and_settles_each_delivery(node: FlakyServer) -> None:
    with Client(node.url) as client, client.producer(max_in_flight=500) as producer:
        deliveries = [producer.publish_nowait("t", value) for value in MANY]
        producer.flush()
        offsets = [delivery.result(60).offset for delivery in deliveries]
    assert node.values("t") == MANY
    assert offsets == list(range(len(MANY)))


def test_threads_may_share_a_client(node: FlakyServer) -> None:
    with Client(node.url) as client, client.producer() as producer:

        def work() -> None:
            for value in MANY[:200]:
                producer.publish("t", value)

        threads = [threading.Thread(target=work) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert sorted(node.values("t")) == sorted(MANY[:200] * 4)


def test_an_oversize_message_raises_at_the_call(node: FlakyServer) -> None:
    with Client(node.url) as client, client.producer() as producer, pytest.raises(errors.TooLarge):
        producer.publish_nowait("t", bytes(11 * 1024 * 1024))


def test_messages_that_failed_together_have_short_tracebacks(node: FlakyServer) -> None:
    node.partitions["t"] = 1
    node.script.append(problem(403, "forbidden"))
    with Client(node.url) as client:
        producer = client.producer()
        deliveries = [producer.publish_nowait("t", b"x") for _ in range(30)]
        frames = set()
        for delivery in deliveries:
            with pytest.raises(errors.NotAllowed) as caught:
                delivery.result(60)
            frames.add(tuple(entry.name for entry in caught.traceback))
    assert len(frames) == 1


def test_full_buffer_can_raise_or_drop(node: FlakyServer) -> None:
    node.script.append("hang")
    with Client(node.url) as client:
        dropping = client.producer(max_in_flight=1, on_full="drop", linger_ms=60_000)
        raising = client.producer(max_in_flight=1, on_full="raise", linger_ms=60_000)
        first = dropping.publish_nowait("t", b"a")
        assert isinstance(dropping.publish_nowait("t", b"b").exception(60), errors.QueueFull)
        assert dropping.dropped_count == 1
        raising.publish_nowait("t", b"a")
        with pytest.raises(errors.QueueFull):
            raising.publish_nowait("t", b"b")
        raising.abort()
        dropping.abort()
        assert isinstance(first.exception(60), errors.Closed)


def test_errors_and_topics(node: FlakyServer) -> None:
    node.partitions["t"] = 3
    with Client(node.url) as client:
        assert len(client.topics().get("t").partitions) == 3
        with pytest.raises(errors.NotFound):
            client.topics().get("none")
        node.script.append(problem(413, "too_large"))
        with pytest.raises(errors.TooLarge):
            client.publish("t", b"x")
    with pytest.raises(errors.Closed):
        client.publish("t", b"x")


def test_threads_share_a_subscription(node: FlakyServer) -> None:
    asyncio.run(node.queue.add(60))  # before any consumer is waiting
    with Client(node.url) as client:
        client.subscriptions().put("q", topics=["jobs"])
        assert client.subscriptions().get("q").config.topics == ["jobs"]
        with client.subscription("q", prefetch=4) as jobs:
            counts: list[int] = []

            def work() -> None:
                count = 0
                for message in jobs:
                    with message:
                        count += 1
                        if len(node.queue.done) >= 20:
                            jobs.drain()
                counts.append(count)

            threads = [threading.Thread(target=work) for _ in range(4)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
    handled = [
        offset for verb, offsets, _ in node.queue.settlements if verb == "ack" for offset in offsets
    ]
    assert len(handled) == len(set(handled)) == sum(counts) >= 20


def test_settlements_return_results(node: FlakyServer) -> None:
    asyncio.run(node.queue.add(4))
    with Client(node.url) as client, client.subscription("q", topics=["jobs"]) as jobs:
        done, failed, dead, begun = jobs.fetch(4)
        assert (done.text, done.attempt) == ("0", 1)
        assert done.ack() and failed.nack(5) and dead.term("why") and begun.extend(9)
        assert not done.ack()
    assert node.queue.settlements == [
        ("ack", [0], {}),
        ("nack", [1], {"delay_s": 5}),
        ("term", [2], {"reason": "why"}),
        ("extend", [3], {"lease_s": 9}),
        ("nack", [3], {"delay_s": 0}),
    ]
