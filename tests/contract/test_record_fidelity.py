"""Null keys, null values, null and repeated headers, and timestamps survive every tier."""

import httpx
import pytest
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from aiokafka.record.memory_records import MemoryRecords

from sprawl.client import Client
from tests.support.api.compaction import BATCH, send
from tests.support.api.tiers import read, to_disk
from tests.support.cloud.queries import settings_of
from tests.support.cloud.tier import to_cloud
from tests.support.kafka.batches import encode_with_aiokafka

RECORDS = [
    (b"", b"", [], 1_700_000_000_000),
    (None, None, [(b"h", b"1"), (b"h", None), (b"h", b""), (b"b", b"\xff")], 5),
    (b"k", None, [(b"n", None)], 4_000_000_000_000),
]


def fetch(node, offset):
    url = f"{node.url}/v1/topics/t/messages?partition=0&from=offset:{offset}"
    batches = MemoryRecords(
        httpx.get(url, headers={"Accept": BATCH["Content-Type"]}, timeout=60).content
    )
    return [
        (one.key, one.value, [(name.encode(), value) for name, value in one.headers], one.timestamp)
        for batch in iter(batches.next_batch, None)
        for one in batch
    ]


def test_records_round_trip_through_every_tier(start, tmp_path):
    node = start(**settings_of(tmp_path / "objects"))
    send(node, "t", encode_with_aiokafka(DefaultRecordBatchBuilder, RECORDS, 0, (-1, -1, -1)))
    for move in (None, to_disk, to_cloud):
        if move:
            move(node, "t")
        # A read that starts inside a batch encodes the records again.
        assert [fetch(node, 0), fetch(node, 1)] == [RECORDS, RECORDS[1:]]
        messages = read(node, "t").json()["messages"]
        assert [message.get("tombstone") for message in messages] == [None, True, True]
        assert [message.get("header_list") for message in messages] == [
            None,
            [["h", "1"], ["h", None], ["h", ""], ["b", {"base64": "/w=="}]],
            [["n", None]],
        ]


async def test_tombstones_over_http_and_the_client(node, http):
    path, lines = "/v1/topics/tombstones.a/messages", {"Content-Type": "application/x-ndjson"}
    receipt = http.post(f"{path}?tombstone=true", headers={"Sprawl-Key": "a"}).json()
    assert http.get(f"/v1/messages/{receipt['id']}").json()["tombstone"] is True
    http.post(path, content='{"key":"b","tombstone":true}', headers=lines)
    assert "has no payload" in http.post(f"{path}?tombstone=true", content="x").text
    assert (
        "has no payload"
        in http.post(path, content='{"payload":"","tombstone":true}', headers=lines).text
    )
    assert (
        "single message"
        in http.post(f"{path}?tombstone=true", content='{"payload":""}', headers=lines).text
    )
    async with Client(node.url) as client:
        for key in (b"c", b"\xff"):
            await client.publish("tombstones.a", key=key, tombstone=True)
        await client.publish("tombstones.a", b"", key="empty")
        with pytest.raises(TypeError, match="no data"):
            await client.publish("tombstones.a", "x", tombstone=True)
        for name in ("tombstones.a", "tombstones.*"):
            messages = [m async for m in client.read(name, follow=False)]
            assert [message.is_tombstone for message in messages] == [True] * 4 + [False]
