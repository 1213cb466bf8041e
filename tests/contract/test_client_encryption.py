"""End-to-end encryption through the Python client and a real node."""

import asyncio
import base64
import pickle
import uuid

import pytest

from sprawl.client import Client, Outgoing, sync
from sprawl.client.encryption import Encryption
from sprawl.errors import Closed, Conflict, DecryptionFailed, InvalidRequest, TooLarge
from sprawl.limits import PAYLOAD_BYTES_MAX
from tests.support.api.tiers import to_disk
from tests.support.cloud import queries
from tests.support.cloud.tier import to_cloud
from tests.support.polling import until
from tests.support.security.encryption import key_pair

PAIR = key_pair()
KEYS = PAIR.encryption()
CAUSES = ["no matching private key", "altered", "not encrypted"]


@pytest.fixture
def topic():
    return f"encrypted-{uuid.uuid4().hex}"


@pytest.fixture
def plain(node):
    with sync.Client(node.url) as client:
        yield client


@pytest.fixture
def client(node):
    with sync.Client(node.url, encryption=KEYS) as client:
        yield client


@pytest.fixture
def mixed(plain, topic):
    """Store one undecryptable message per cause between two valid messages."""
    bad = [key_pair().encryption().encrypt("x"), KEYS.encrypt("x") + b"!", b"stripped"]
    plain.publish_batch(topic, [KEYS.encrypt("first"), *bad, KEYS.encrypt("last")])
    return topic


def payloads(client, topic):
    return [message.data for message in client.read(topic, follow=False)]


def dead_letters(plain, name, count):
    until(lambda: plain.subscriptions().get(name).dead_letters == count, "dead letters")
    return list(plain.read(f"{name}.dead", limit=count))


@pytest.mark.parametrize("partitions", [1, 3])
async def test_every_publish_path_encrypts(node, client, plain, topic, partitions):
    plain.topics().put(topic, partitions=partitions)
    keys = [None, "", "a%20b c", "é", b"\xff"]
    async with Client(node.url, encryption=KEYS) as aio, aio.producer() as producer:
        with pickle.loads(pickle.dumps(client)) as copy, client.producer() as blocking:
            for key in keys:
                await aio.publish(topic, "secret", key=key, content_type="application/json")
                await aio.publish_batch(topic, [Outgoing(data="secret", key=key)])
                await producer.publish(topic, "secret", key=key, headers={"a": "b"})
                producer.publish_nowait(topic, bytearray(b"secret"), key=key)
                copy.publish(topic, "secret", key=key)
                client.publish_batch(topic, ["secret"])
                blocking.publish(topic, "secret", key=key)
        await producer.flush()
        assert [m.data async for m in aio.read(topic, follow=False)] == [b"secret"] * 35
        async with aio.subscription(topic, topics=[topic], from_="earliest", order="none") as jobs:
            assert [(await anext(jobs)).data for _ in range(35)] == [b"secret"] * 35
    stored = payloads(plain, topic)
    assert len(set(stored)) == 35
    assert not any(b"secret" in data for data in stored)


def test_json_payloads_are_encrypted(client, plain, topic):
    client.publish(topic, json="secret")
    with client.producer() as producer:
        producer.publish(topic, json="secret")
    assert [KEYS.decrypt(data) for data in payloads(plain, topic)] == [b'"secret"'] * 2


def test_incomplete_settings_never_fall_back_to_plaintext(node, client, plain, topic):
    plain.subscriptions().put(topic, topics=[topic], ack="auto")
    plain.topics().put(topic)
    with (
        sync.Client(node.url, encryption=Encryption(private_keys=PAIR.private)) as consumer,
        sync.Client(node.url, encryption=Encryption(recipients=PAIR.public)) as publisher,
    ):
        for cause, call in [
            ("no recipients", lambda: consumer.publish(topic, "x")),
            ("no recipients", lambda: consumer.publish_batch(topic, ["x"])),
            ("no recipients", consumer.producer),
            ("no private_keys", lambda: publisher.read(topic)),
            ("no private_keys", lambda: publisher.subscription(topic)),
            ("explicit", client.subscription(topic).__enter__),
            ("not encrypt", lambda: client.post("/publish", {"topic": topic, "payload": "x"})),
            ("not encrypt", lambda: client.post(f"/v1/topics/{topic}/messages?partition=0", "x")),
        ]:
            with pytest.raises(InvalidRequest, match=cause):
                call()
    assert payloads(plain, topic) == []


async def test_a_batch_that_cannot_be_encrypted_fails(node, topic, monkeypatch):
    def fail(_records):
        raise OSError("no entropy")

    monkeypatch.setattr(KEYS.encryptor(), "encrypt_records", fail)
    async with Client(node.url, encryption=KEYS) as client:
        producer = client.producer()
        delivery = producer.publish_nowait(topic, "x")
        with pytest.raises(OSError, match="no entropy"):
            producer.send()
        with pytest.raises(Closed, match="encrypting"):
            await delivery


def test_a_payload_whose_envelope_is_too_large_fails_alone(client, topic):
    client.topics().put(topic, max_message_bytes=PAYLOAD_BYTES_MAX)
    with pytest.raises(TooLarge):
        client.publish_batch(topic, [b"", bytes(PAYLOAD_BYTES_MAX), b"b"])
    assert payloads(client, topic) == [b"", b"b"]


def test_republishing_is_idempotent_across_clients_recipients_and_restarts(start):
    node = start()
    batch = [Outgoing(data=name, idempotency_key=name) for name in "abc"]
    with sync.Client(node.url, encryption=KEYS) as client:
        first = client.publish_batch("t", batch[:2])
        assert client.publish("t", "a", idempotency_key="a").id == first[0].id
    node.kill()
    node.start()
    rotated = Encryption(recipients=[key_pair().public, PAIR.public], private_keys=PAIR.private)
    with sync.Client(node.url, encryption=rotated) as client:
        assert [r.is_duplicate for r in client.publish_batch("t", batch)] == [True, True, False]
        with pytest.raises(Conflict):
            client.publish("t", "longer", idempotency_key="a")
        # A node cannot compare plaintexts, so the first message with a key wins.
        assert client.publish("t", "z", idempotency_key="a").is_duplicate
        assert payloads(client, "t") == [b"a", b"b", b"c"]


def test_a_reader_reports_each_failure_in_position_and_continues(client, plain, mixed):
    reader = client.read(mixed, follow=False)
    assert [message.text for message in next(reader.pages())] == ["first"]
    for offset, cause in enumerate(CAUSES, 1):
        with pytest.raises(DecryptionFailed, match=cause) as caught:
            next(reader)
        resumed = next(plain.read(mixed, from_=f"cursor:{reader.cursor}", limit=1))
        assert (resumed.offset, resumed.id) == (offset, caught.value.members["id"])
    assert [message.text for message in reader] == ["last"]


@pytest.mark.parametrize("prefetch", [0, 100])
def test_a_subscription_dead_letters_only_the_failures(client, plain, mixed, prefetch, caplog):
    plain.subscriptions().put(mixed, topics=[mixed], from_="earliest", max_attempts=1)
    with client.subscription(mixed, prefetch=prefetch) as jobs:
        for expected in ("first", "last"):
            with next(jobs) as message:
                assert message.text == expected
        assert jobs.undecryptable_count == 3
    letters = dead_letters(plain, mixed, 3)
    assert [letter.data for letter in letters] == payloads(plain, mixed)[1:4]
    for letter, cause in zip(letters, CAUSES, strict=True):
        assert cause in letter.headers["dead-letter-reason"]
        assert cause in caplog.text


async def test_a_consumer_with_the_wrong_key_leaves_the_message_for_another(node, client, topic):
    client.subscriptions().put(topic, topics=[topic], from_="earliest", retry=[0.1])
    client.publish(topic, "secret")
    wrong = Client(node.url, encryption=key_pair().encryption())
    async with wrong, wrong.subscription(topic) as jobs, asyncio.timeout(60):
        while not jobs.undecryptable_count:
            assert await jobs.fetch(1, 0) == []
    with client.subscription(topic) as jobs:
        assert [(m.text, m.attempt) for m in jobs.fetch(1, 60)] == [("secret", 2)]


def test_exception_text_does_not_reach_the_node(client, plain, topic):
    client.subscriptions().put(topic, topics=[topic], from_="earliest", max_attempts=1)
    client.publish_batch(topic, ["secret"] * 2)
    with pytest.raises(ValueError, match="secret"), client.subscription(topic) as jobs:  # noqa: PT012
        _held = next(jobs)
        with next(jobs) as message:
            int(message.text)
    reasons = [letter.headers["dead-letter-reason"] for letter in dead_letters(plain, topic, 2)]
    assert reasons == ["ValueError"] * 2


@pytest.mark.medium
@pytest.mark.needs("duckdb")
def test_no_tier_or_log_contains_the_plaintext(start, tmp_path):
    secret, control = uuid.uuid4().hex.encode(), uuid.uuid4().hex.encode()
    objects = tmp_path / "objects"
    node = start(**queries.settings_of(objects), SPRAWL_LOG_LEVEL="debug")

    def check(*stored):
        """Search the data. Finding the unencrypted header shows that the search works."""
        assert any(control in data for data in stored)
        for form in (secret, base64.b64encode(secret[:30]), secret.hex().encode()):
            assert not any(form in data for data in stored)

    def files():
        return [path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()]

    with sync.Client(node.url, encryption=KEYS) as client:
        client.publish("t", secret, key="k", headers={"control": control})
        with client.subscription("s", topics=["t"], from_="earliest") as jobs:
            next(jobs).term()
        assert dead_letters(client, "s", 1)[0].data == secret
        for move in (to_disk, to_cloud):
            check(*files())
            for name in ("t", "s.dead"):
                move(node, name)
                assert payloads(client, name) == [secret]
    node.stop()
    # Parquet is compressed, so also search the decoded rows.
    rows = repr(queries.rows_of(objects, "SELECT * FROM messages")).encode()
    check(rows)
    check(rows, *files())
