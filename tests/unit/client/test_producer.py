"""The batching producer: ordering, deduplication and buffer limits."""

import asyncio
import random

import pytest

from sprawl import errors
from sprawl.client import Client, bounds
from sprawl.client.routing import partition_of
from tests.support.fakes.flaky_server import FlakyServer, problem

MANY = [b"%d" % n for n in range(2_000)]


async def test_messages_are_batched_in_order(node: FlakyServer, client: Client) -> None:
    async with client.producer() as producer:
        deliveries = [producer.publish_nowait("t", value) for value in MANY]
    assert node.values("t") == MANY
    assert [delivery.result().offset for delivery in deliveries] == list(range(len(MANY)))
    assert deliveries[3].result().id == "aaaaaaaaaaaao-0-3"
    assert len(node.asked) <= 3


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(6))
async def test_messages_are_stored_once_and_in_order_under_faults(
    node: FlakyServer, client: Client, seed: int
) -> None:
    failures = ["drop", "drop-after", problem(503, "busy"), None, problem(500, "internal_error")]
    node.script.extend(random.Random(seed).choices(failures, k=60))
    async with client.producer(max_batch_bytes=2_000) as producer:
        deliveries = [producer.publish_nowait("t", value) for value in MANY]
    assert node.values("t") == MANY
    assert [delivery.result().offset for delivery in deliveries] == list(range(len(MANY)))


async def test_possibly_stored_batch_after_rejection_is_not_resent_as_new(
    node: FlakyServer, client: Client
) -> None:
    node.script.extend([None, "mute", "drop-after", problem(413, "too_large")])
    async with client.producer(max_batch_bytes=2_000) as producer:
        deliveries = [producer.publish_nowait("t", value) for value in MANY]
        with pytest.raises(errors.TooLarge):
            await producer.flush()
    stored = node.values("t")
    assert len(stored) == len(set(stored))
    failed = [delivery.exception() for delivery in deliveries if delivery.exception()]
    assert {error.outcome for error in failed} == {"unknown"}


async def test_rejected_batch_does_not_fail_others(node: FlakyServer, client: Client) -> None:
    node.script.extend([None, problem(403, "forbidden")])
    async with client.producer(max_batch_bytes=2_000) as producer:
        deliveries = [producer.publish_nowait("t", value) for value in MANY]
        with pytest.raises(errors.NotAllowed):
            await producer.flush()
    failed = {n for n, delivery in enumerate(deliveries) if delivery.exception()}
    assert 0 < len(failed) < 200
    assert node.values("t") == [value for n, value in enumerate(MANY) if n not in failed]


@pytest.mark.parametrize("partitions", [1, 3])
async def test_messages_that_failed_together_have_short_tracebacks(
    node: FlakyServer, client: Client, partitions: int
) -> None:
    node.partitions["t"] = partitions
    node.script.extend([problem(403, "forbidden")] * partitions)
    producer = client.producer()
    deliveries = [producer.publish_nowait("t", b"x", key=b"%d" % n) for n in range(30)]
    frames = []
    for delivery in deliveries:
        with pytest.raises(errors.NotAllowed) as caught:
            await delivery
        frames.append([entry.name for entry in caught.traceback])
    assert len({tuple(names) for names in frames}) == 1
    # The traceback still includes the origin of the error.
    assert frames[0][-1] == "placed_of"
    await producer.close()


async def test_producer_reinitializes_when_node_loses_its_state(
    node: FlakyServer, client: Client
) -> None:
    async with client.producer() as producer:
        await producer.publish_nowait("t", b"one")
        node.script.append(problem(409, "sequence_gap"))
        await producer.publish_nowait("t", b"two")
    assert node.values("t") == [b"one", b"two"]


async def test_keys_choose_the_partition_and_keep_their_order(
    node: FlakyServer, client: Client
) -> None:
    node.partitions["t"] = 5
    async with client.producer(max_batch_bytes=1_000) as producer:
        for n, value in enumerate(MANY):
            producer.publish_nowait("t", value, key=b"k%d" % (n % 50))
    for n in range(50):
        key = b"k%d" % n
        stored = [v for k, v in node.logs["t", partition_of(key, 5)] if k == key]
        assert stored == MANY[n::50]


async def test_keyless_batches_are_distributed_round_robin(
    node: FlakyServer, client: Client
) -> None:
    node.partitions["t"] = 3
    async with client.producer(max_batch_bytes=1_000) as producer:
        for value in MANY:
            producer.publish_nowait("t", value)
    counts = [len(node.values("t", partition)) for partition in range(3)]
    assert sum(counts) == len(MANY)
    assert min(counts) > len(MANY) // 6


@pytest.mark.parametrize("on_full", ["block", "raise"])
async def test_full_buffer_rejects_messages(client: Client, on_full: str) -> None:
    async with client.producer(max_in_flight=2, on_full=on_full) as producer:  # type: ignore[arg-type]
        producer.publish_nowait("t", b"1")
        producer.publish_nowait("t", b"2")
        with pytest.raises(errors.QueueFull):
            producer.publish_nowait("t", b"3")


async def test_full_buffer_can_drop_and_count_messages(node: FlakyServer, client: Client) -> None:
    async with client.producer(max_in_flight=2, on_full="drop") as producer:
        deliveries = [producer.publish_nowait("t", value) for value in MANY[:5]]
    assert producer.dropped_count == 3
    assert [type(delivery.exception()) for delivery in deliveries[2:]] == [errors.QueueFull] * 3
    assert node.values("t") == MANY[:2]


async def test_publish_waits_for_buffer_space(node: FlakyServer, client: Client) -> None:
    async with client.producer(max_in_flight=10) as producer:
        for value in MANY[:200]:
            await producer.publish("t", value)
    assert node.values("t") == MANY[:200]


async def test_a_cancelled_waiter_does_not_disturb_others(
    node: FlakyServer, client: Client
) -> None:
    async with client.producer() as producer:
        first, second = (producer.publish_nowait("t", value) for value in (b"a", b"b"))
        waiting = asyncio.ensure_future(first)
        await asyncio.sleep(0)
        waiting.cancel()
        assert (await second).offset == 1
        assert first.result().offset == 0


async def test_callbacks_are_called_from_the_loop(client: Client) -> None:
    called: list[int] = []
    async with client.producer() as producer:
        delivery = producer.publish_nowait("t", b"a")
        delivery.add_done_callback(lambda done: called.append(done.result().offset))
        await delivery
        await asyncio.sleep(0)
        assert called == [0]
        with pytest.raises(asyncio.InvalidStateError):
            producer.publish_nowait("t", b"b").result()


async def test_invalid_message_is_rejected_immediately(client: Client) -> None:
    async with client.producer() as producer:
        with pytest.raises(TypeError):
            producer.publish_nowait("t", 5)  # type: ignore[arg-type]
        with pytest.raises(errors.TooLarge):
            producer.publish_nowait("t", bytes(11 * 1024 * 1024))
        with pytest.raises(errors.TooLarge):
            producer.publish_nowait("t", b"x", key=bytes(5_000))
        with pytest.raises(errors.InvalidRequest):
            producer.publish_nowait("t", b"x", headers={"\x01": "ttl"})
        with pytest.raises(errors.InvalidRequest):
            producer.publish_nowait("t", b"x", idempotency_key="")


async def test_a_failed_flush_does_not_replace_the_exception_of_the_block(
    node: FlakyServer,
    client: Client,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(bounds, "SHUTDOWN_FLUSH_S", 0.05)
    node.script.append("hang")
    with pytest.raises(ZeroDivisionError):  # noqa: PT012
        async with client.producer() as producer:
            delivery = producer.publish_nowait("t", b"a")
            raise ZeroDivisionError
    assert isinstance(delivery.exception(), errors.Closed)
    assert "timed out after 0.05 s with 1 unacknowledged" in caplog.text
    with pytest.raises(errors.Closed):
        producer.publish_nowait("t", b"b")


async def test_a_cancelled_close_keeps_sending(node: FlakyServer, client: Client) -> None:
    producer = client.producer(linger_ms=600_000)
    delivery = producer.publish_nowait("t", b"a")
    closing = asyncio.create_task(producer.close())
    await asyncio.sleep(0)
    closing.cancel()
    await delivery
    assert closing.cancelled() and node.values("t") == [b"a"]


async def test_leaving_the_block_after_an_abort_raises_nothing(
    node: FlakyServer, client: Client
) -> None:
    async with client.producer() as producer:
        delivery = producer.publish_nowait("t", b"a")
        await producer.abort()
    assert isinstance(delivery.exception(), errors.Closed) and not node.values("t")


@pytest.mark.parametrize("compression", ["gzip", "snappy", "lz4", "zstd"])
async def test_batches_may_be_compressed(
    node: FlakyServer, client: Client, compression: str
) -> None:
    async with client.producer(compression=compression) as producer:
        for _ in range(100):
            producer.publish_nowait("t", b"the same again and again")
    assert node.values("t") == [b"the same again and again"] * 100
    assert len(node.asked[-1].body) < 1_000
