"""The client never loses or alters a message silently, including when its topic changes."""

import asyncio
import random
import uuid

import pytest

from sprawl import errors, limits
from sprawl.client import Client, Outgoing, Receipt, bounds, sync
from sprawl.client.routing import partition_of


@pytest.fixture
def topic():
    return f"t{uuid.uuid4().hex}"


@pytest.fixture
async def client(node):
    async with Client(node.url) as opened:
        yield opened


@pytest.fixture
async def admin(node):
    """Topic administration through a separate client, which shares no cache."""
    async with Client(node.url) as opened:
        yield opened.topics()


async def stored(client, topic):
    return [message.data async for message in client.read(topic, follow=False)]


@pytest.mark.parametrize("partitioner", ["xxh3", "murmur2"])
async def test_producer_deduplicates_keyless_messages(client, admin, topic, partitioner):
    await admin.put(topic, partitions=5, partitioner=partitioner)
    ids = [(await client.publish(topic, key, idempotency_key=key)).id for key in "abcdef"]
    async with client.producer() as producer:
        repeats = [producer.publish_nowait(topic, key, idempotency_key=key) for key in "abcdef"]
    assert len(await stored(client, topic)) == len(ids)
    assert [repeat.result().id for repeat in repeats] == ids


async def test_text_keys_are_accepted(client, topic):
    async with client.producer() as producer:
        producer.publish_nowait(topic, "a", key="zoë")
    await client.publish_batch(topic, [Outgoing(data="b", key="zoë")])
    assert [m.key async for m in client.read(topic, follow=False)] == ["zoë".encode()] * 2


def test_sync_producer_copies_its_arguments(node, topic):
    data, headers = bytearray(1), {}
    with sync.Client(node.url) as client:
        with client.producer() as producer:
            for n in range(100):
                data[0], headers["n"] = n, str(n)
                producer.publish(topic, data, key="alice", headers=headers)
        found = [(m.key, m.data[0], m.headers["n"]) for m in client.read(topic, follow=False)]
        assert found == [(b"alice", n, str(n)) for n in range(100)]
        with pytest.raises(errors.Closed):
            producer.publish(topic, "late")


@pytest.mark.parametrize(
    "wrong",
    [{"data": 5}, {"data": [1]}, {"key": 5}, {"headers": {"n": 5}}, {"headers": {5: "n"}},
     {"ttl_s": 1.5}, {"idempotency_key": 5}, {"content_type": 5}],
    ids=str,
)  # fmt: skip
def test_wrong_types_raise_and_store_nothing(node, topic, wrong):
    arguments = {"data": b"x"} | wrong
    with sync.Client(node.url) as client, client.producer() as producer:
        for publish in (client.publish, producer.publish):
            with pytest.raises(TypeError, match="must be"):
                publish(topic, **arguments)
        with pytest.raises(TypeError, match="must be"):
            client.publish_batch(topic, [b"valid", Outgoing(**arguments)])
        assert client.publish_batch(topic, [b"first"])[0].offset == 0


@pytest.mark.parametrize("messages", ["hello", b"hello", {"a": "b"}, Outgoing(data=b"a")], ids=repr)
async def test_batch_must_be_a_list(client, topic, messages):
    with pytest.raises(TypeError, match="list of messages"):
        await client.publish_batch(topic, messages)


@pytest.mark.parametrize("size", [2_000, limits.PAYLOAD_BYTES_MAX + 1])
async def test_oversize_message_in_a_batch_fails_alone(client, admin, topic, size):
    await admin.put(topic, max_message_bytes=1_000)
    with pytest.raises(errors.TooLarge) as caught:
        await client.publish_batch(topic, ["a", bytes(size), "b"])
    assert list(map(type, caught.value.members["results"])) == [Receipt, errors.TooLarge, Receipt]
    assert await stored(client, topic) == [b"a", b"b"]


@pytest.mark.parametrize("partitions", [1, 3])
async def test_pipelined_batches_keep_order_around_rejections(client, admin, topic, partitions):
    await admin.put(topic, max_message_bytes=10, partitions=partitions)
    producer = client.producer(max_batch_bytes=1_000)
    values = [b"%03d" % n if n % 97 else bytes(11) for n in range(400)]
    deliveries = [producer.publish_nowait(topic, value, key=value[-1:]) for value in values]
    for error in await asyncio.gather(producer.flush(), producer.flush(), return_exceptions=True):
        assert isinstance(error, errors.TooLarge) and error.outcome == "none"
    assert [n for n, d in enumerate(deliveries) if d.exception()] == list(range(0, 400, 97))
    messages = [m async for m in client.read(topic, follow=False)]
    assert {m.id: m.data for m in messages} == {
        d.result().id: values[n] for n, d in enumerate(deliveries) if n % 97
    }
    for partition in range(partitions):
        found = [m.data for m in messages if m.partition == partition]
        assert found == sorted(found)


async def test_duplicates_in_a_batch_get_their_original_receipts(client, topic):
    for letters in ("ab", "bcdd", "da"):
        batch = [Outgoing(data=letter, idempotency_key=letter) for letter in letters]
        receipts = await client.publish_batch(topic, batch)
        assert "".join("abcd"[receipt.offset] for receipt in receipts) == letters
    assert await stored(client, topic) == [b"a", b"b", b"c", b"d"]


async def test_reused_idempotency_key_conflicts_with_a_binary_key(client, topic):
    options = {"key": b"\xff", "idempotency_key": "once"}
    await client.publish(topic, "a", **options)
    assert (await client.publish(topic, "a", **options)).is_duplicate
    with pytest.raises(errors.Conflict):
        await client.publish(topic, "b", **options)


@pytest.mark.parametrize("kind", ["application/x-ndjson; charset=utf-8", "Application/X-NDJSON"])
async def test_content_type_never_changes_the_payload(client, topic, kind):
    data = b'{"payload":"a"}\n{"payload":"b"}\n'
    await client.publish(topic, data, content_type=kind)
    assert await stored(client, topic) == [data]


async def test_clients_with_equal_seeds_do_not_deduplicate_each_other(node, client, topic):
    for value in "ab":
        async with Client(node.url, rng=random.Random(1)) as seeded:
            await seeded.publish_batch(topic, [value])
    assert await stored(client, topic) == [b"a", b"b"]


async def test_reader_follows_growth(client, admin, topic):
    await client.publish(topic, "before")
    reader = client.read(topic)
    assert (await anext(reader)).text == "before"
    await admin.put(topic, partitions=4)
    receipts = [await client.publish(topic, "after", partition=n) for n in (3, 2, 1, 0)]
    assert {(await anext(reader)).id for _ in range(4)} == {r.id for r in receipts}


@pytest.mark.medium
async def test_producer_follows_growth(client, admin, topic):
    await admin.put(topic)
    async with client.producer() as producer, asyncio.timeout(20):
        await producer.publish_nowait(topic, "x")
        await admin.put(topic, partitions=4)
        while (await producer.publish_nowait(topic, "x")).partition != 3:
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("partitions", [None, 2])
async def test_producer_follows_recreation(client, admin, topic, partitions, monkeypatch):
    monkeypatch.setattr(bounds, "PARTITIONS_AGE_S_MIN", 30)
    await admin.put(topic, partitions=8)
    batch = [Outgoing(data=b"%03d" % n, key=b"%d" % (n % 20)) for n in range(100)]
    await client.publish_batch(topic, batch)
    await admin.delete(topic)
    if partitions:
        await admin.put(topic, partitions=partitions)
    receipts = await client.publish_batch(topic, batch)
    assert [r.partition for r in receipts] == [
        partition_of(m.key, partitions or 1, "murmur2") for m in batch
    ]
    found = [(m.key, m.data) async for m in client.read(topic, follow=False)]
    assert sorted(found, key=lambda pair: pair[0]) == sorted((m.key, m.data) for m in batch)


async def test_binary_key_follows_recreation(client, admin, topic):
    await admin.put(topic, partitions=8)
    assert (await client.publish(topic, "old", key="zoë")).partition > 0
    await admin.delete(topic)
    assert (await client.publish(topic, "new", key="zoë")).partition == 0


async def test_reader_reports_deletion_and_recreation(client, admin, topic):
    await client.publish(topic, "old")
    reader = client.read(topic)
    await anext(reader)
    await admin.delete(topic)
    with pytest.raises(errors.NotFound, match="was deleted"):
        await anext(reader)
    await client.publish(topic, "new")
    with pytest.raises(errors.NotFound, match="recreated"):
        await anext(reader)
    assert (await anext(reader)).text == "new"


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_skipping_reader_outlives_deletion(client, admin, topic, is_recreated, caplog):
    await client.publish(topic, "old")
    reader = client.read(topic, on_gap="skip")
    await anext(reader)
    waiting = asyncio.ensure_future(anext(reader))
    await admin.delete(topic)
    while "was deleted" not in caplog.text:
        await asyncio.sleep(0.01)
    await (admin.put(topic, partitions=3) if is_recreated else admin.undelete(topic))
    await client.publish(topic, "new")
    assert ((await waiting).text, reader.gaps_count) == ("new", is_recreated)


async def test_pattern_reader_sees_the_first_message_of_a_new_topic(client, topic):
    reader = client.read(f"{topic}.>", from_="latest")
    await reader.start()
    assert reader.cursor
    await client.publish(f"{topic}.a", "first")
    assert (await anext(reader)).text == "first"


@pytest.mark.parametrize("verb", ["term", "nack"])
@pytest.mark.parametrize("reason", ["é" * 2_000, "é\udcff" * 1_000], ids=["long", "surrogate"])
async def test_reason_is_truncated(client, admin, topic, verb, reason):
    await admin.put(dead := f"{topic}-dead")
    async with client.subscription(topic, topics=[topic], max_attempts=1, dead_letter=dead) as jobs:
        await client.publish(topic, "x")
        message = await anext(jobs)
        with pytest.raises(errors.InvalidRequest):
            await message.nack(-1)
        assert await getattr(message, verb)(reason=reason)
    found = (await anext(client.read(dead))).headers["dead-letter-reason"]
    assert (found[0], len(found)) == ("é", limits.REASON_LENGTH_MAX)


@pytest.mark.parametrize("partitions", [100, limits.PARTITIONS_MAX])
async def test_reader_covers_every_partition_of_a_wide_topic(client, topic, partitions):
    await client.topics().put(topic)
    reader = client.read(topic)
    await reader.start()
    await client.topics().put(topic, partitions=partitions)
    receipts = await client.publish_batch(
        topic, [Outgoing(data="x", key=str(n)) for n in range(500)]
    )
    ids = [(await anext(reader)).id for _ in range(200)]
    ids += [m.id async for m in client.read(topic, from_=f"cursor:{reader.cursor}", follow=False)]
    assert sorted(ids) == sorted(receipt.id for receipt in receipts)
