"""The Python client sends tombstones in batches and reports null header values."""

import pytest
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from sprawl import _native
from sprawl.cli.ctl.messages.message_json import message_row
from sprawl.client import Client, Outgoing, sync
from sprawl.client.encryption import Encryption
from sprawl.client.keys import to_pem
from sprawl.client.pure import record_batch
from sprawl.errors import DecryptionFailed
from tests.support.api.compaction import send
from tests.support.kafka.batches import encode_with_aiokafka

HEADERS = [(b"null", None), (b"empty", b""), (b"null", None)]
RECORDS = [(None, b"x", [], 1), (None, b"x", [(b"\x02", b"idempotency key"), *HEADERS], 1)]
BATCH = encode_with_aiokafka(DefaultRecordBatchBuilder, RECORDS, 0, (-1, -1, -1))


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_every_batching_interface_sends_tombstones(node, is_encrypted):
    topic = f"batched-tombstones-{is_encrypted}"
    key, encryption = X25519PrivateKey.generate(), None
    if is_encrypted:
        keys = {"recipients": to_pem(key.public_key()), "private_keys": to_pem(key)}
        encryption = Encryption(**keys, allow_tombstones=True)
    with sync.Client(node.url, encryption=encryption) as client, client.producer() as producer:
        producer.publish(topic, key="a", tombstone=True)
    async with Client(node.url, encryption=encryption) as client:
        async with client.producer(max_batch_bytes=1) as producer:
            await producer.publish(topic, key="b", tombstone=True)
            for arguments in ({}, {"data": b"", "tombstone": True}, {"json": 1, "tombstone": True}):
                with pytest.raises(TypeError):
                    producer.publish_nowait(topic, key="b", **arguments)
        await client.publish_batch(topic, [Outgoing(key="c", tombstone=True), b""])
        found = [(one.key, one.is_tombstone) async for one in client.read(topic, follow=False)]
    assert found == [(b"a", True), (b"b", True), (b"c", True), (None, False)]


async def test_binary_and_json_reads_report_null_headers_and_idempotency_keys(node):
    send(node, "null-headers.a", BATCH)
    async with Client(node.url) as client:
        for name, partition in (("null-headers.a", 0), ("null-headers.*", None)):
            messages = [one async for one in client.read(name, partition=partition, follow=False)]
            assert [one.header_list for one in messages] == [[], HEADERS]
            assert [one.idempotency_key for one in messages] == [None, "idempotency key"]
            assert messages[1].headers == {"null": "", "empty": ""}
            printed = [message_row(one).get("header_list") for one in messages]
            assert printed == [None, [["null", None], ["empty", ""], ["null", None]]]


@pytest.mark.parametrize("codec", [_native, record_batch])
def test_both_decoders_find_null_headers(codec):
    nulls = {}
    assert codec.decode_batches(BATCH, nulls) == codec.decode_batches(BATCH)
    assert nulls == {1: (0, 2)}


def test_allowing_tombstones_allows_no_other_plaintext(node):
    key = to_pem(X25519PrivateKey.generate())
    with sync.Client(node.url) as client:
        client.publish("allowed-tombstones", key="a", tombstone=True)
        client.publish("allowed-tombstones", b"", key="b")
        tombstone, empty = client.read("allowed-tombstones", limit=2)
    with pytest.raises(DecryptionFailed, match="set allow_tombstones"):
        Encryption(private_keys=key).decrypt_message(tombstone)
    lenient = Encryption(private_keys=key, allow_tombstones=True)
    assert lenient.decrypt_message(tombstone).is_tombstone
    with pytest.raises(DecryptionFailed, match="set allow_plaintext"):
        lenient.decrypt_message(empty)
