"""The key reservations and the receipts of shared transactions: what they store, read and keep in memory."""

import asyncio
import tracemalloc
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec import msgpack

from sprawl._native import state_entries
from sprawl.cloud.commit.grace_periods import expired_receipts
from sprawl.cloud.commit.receipt_uploader import ReceiptUploader
from sprawl.cloud.store.layout import unpack_values
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.cloud.tools.restore_receipts import merge_receipts
from sprawl.delivery.state.records import Records, split_key
from sprawl.delivery.transactions.key_index import KeyIndex, hash_key
from sprawl.delivery.transactions.receipt_store import ReceiptStore
from sprawl.delivery.transactions.records import Producer, TransactionRecord
from sprawl.errors import RateLimited, SprawlError, Unavailable
from sprawl.limits import SLOTS_COUNT, TRANSACTION_RECEIPT_BYTES_MAX
from sprawl.log.checkpoint.kinds import RECEIPTS_KIND
from sprawl.log.checkpoint.records import subscription_states
from sprawl.system.clock import SECOND_NS
from tests.support.storage.local import open_store

SLOT, WINDOW_S = 7, 600


class Log:
    """Keeps the latest record of each key, and counts writes and reads."""

    def __init__(self):
        self.records, self.sealed = {}, {}
        self.written_bytes = self.reads_count = 0
        self.is_leader = True
        self.appender = Records(self, has_disk=True, now_ns=int)
        self.appender.has_markers = True

    def record_subscriptions(self, _slot, records, _now_ns):
        if not self.is_leader:
            raise Unavailable("the slot has moved", code="no_leader")
        for key, value in records:
            self.written_bytes += len(value or b"")
            self.records[key] = value
            if value is None:
                del self.records[key]

    async def read_sealed(self, keys):
        self.reads_count += 1
        return {key: self.sealed[key] for key in keys if key in self.sealed}

    def load(self, kind):
        """Return a new ``kind`` with what a slot's leader loads, which excludes sealed receipts."""
        loaded = kind(self.appender)
        loaded.read_sealed = self.read_sealed
        loaded.load(
            {
                split_key(key)[1]: value
                for key, value in self.records.items()
                if key not in self.sealed or key[3:4] != RECEIPTS_KIND
            }
        )
        return loaded


def expired_at(now_s):
    return lambda written_ns, retention_s: written_ns / SECOND_NS + retention_s <= now_s


def reserve(keys, number, at_s, owner="", window_s=WINDOW_S):
    keys.reserve(SLOT, owner, hash_key(str(number)), number, window_s, int(at_s * SECOND_NS))


def reservations_of(keys, number, owner=""):
    return keys.find_reservations(SLOT, owner, hash_key(str(number)))


def committed(number, receipt, owner=""):
    producer = Producer(number * SLOTS_COUNT + SLOT, 1)
    return TransactionRecord("", producer, 0, WINDOW_S * 1000, owner, 0, receipt=receipt)


@pytest.mark.parametrize("count", [1_000, 10_000])
def test_a_key_costs_a_fixed_number_of_bytes(count):
    log = Log()
    keys = log.load(KeyIndex)
    for number in range(count):
        reserve(keys, number, number / count)
    assert len(log.records) <= count / 15
    assert log.written_bytes <= 160 * count
    tracemalloc.start()
    loaded = log.load(KeyIndex)
    memory_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert memory_bytes <= 24 * count
    assert [reservations_of(loaded, one) for one in (0, count - 1, count)] == [[0], [count - 1], []]


def test_keys_last_for_their_window_and_are_then_deleted():
    log = Log()
    keys = log.load(KeyIndex)
    for second in range(0, 3_000, 10):
        reserve(keys, second, second)
        reserve(keys, second, second, "brief", window_s=30)
        for scope in keys.scopes():
            keys.delete_expired(scope, expired_at(second))
        keys = log.load(KeyIndex)
        assert all(
            reservations_of(keys, one) for one in range(max(0, second - WINDOW_S), second, 10)
        )
        assert keys.usage[""] <= 2 * WINDOW_S / 10
        assert keys.usage["brief"] <= 10
    for scope in keys.scopes():
        keys.delete_expired(scope, expired_at(4_000))
    assert (log.records, keys.scopes(), dict(keys.usage)) == ({}, [], {})


def test_the_latest_reservation_of_each_window_counts_even_if_the_clock_goes_back():
    log, key_hash = Log(), hash_key("key")
    keys = log.load(KeyIndex)
    for producer_id in range(40):
        keys.reserve(SLOT, "", key_hash, producer_id, WINDOW_S, 1_000 - producer_id)
    keys.reserve(SLOT, "", key_hash, 99, 2 * WINDOW_S, 0)
    keys = log.load(KeyIndex)
    assert sorted(keys.find_reservations(SLOT, "", key_hash)) == [39, 99]
    assert keys.find_reservations(SLOT, "another credential", key_hash) == []
    keys.unload({SLOT})
    assert (keys.find_reservations(SLOT, "", key_hash), dict(keys.usage)) == ([], {})


def test_a_rejected_write_changes_nothing():
    log = Log()
    keys = log.load(KeyIndex)
    reserve(keys, 1, 0)
    log.is_leader = False
    with pytest.raises(Unavailable):
        reserve(keys, 2, 0)
    with pytest.raises(Unavailable):
        keys.delete_expired(keys.scopes()[0], expired_at(4_000))
    assert (reservations_of(keys, 1), reservations_of(keys, 2), keys.usage[""]) == ([1], [], 1)


async def test_receipts_leave_memory_once_they_are_sealed():
    log = Log()
    store = log.load(ReceiptStore)
    large = bytes(range(256)) * (TRANSACTION_RECEIPT_BYTES_MAX // 256)
    records = [committed(0, large), *(committed(n, b"%d" % n) for n in range(1, 1_000))]
    for record in records[:-1]:
        store.add(record)
    log.sealed = dict(log.records)
    store.add(records[-1])
    await store.evict_sealed()
    assert log.reads_count <= 5
    for one in (store, log.load(ReceiptStore)):
        assert one.unsealed_count == 1
        for record in (records[0], records[1], records[-1]):
            assert (await one.read(SLOT, "", record.producer.producer_id)).data == record.receipt
        assert await one.read(SLOT, "another credential", SLOT) is None
    (scope,) = store.index.scopes()
    store.delete_expired(scope, expired_at(WINDOW_S + 1))
    assert (log.records, store.unsealed_count, dict(store.index.usage)) == ({}, 0, {})


def test_the_limit_on_receipts_applies_to_one_credential(monkeypatch):
    limit = "sprawl.delivery.transactions.receipt_store.HTTP_TRANSACTION_RECEIPTS_BYTES_MAX"
    monkeypatch.setattr(limit, 1_000)
    store = Log().load(ReceiptStore)
    store.add(committed(0, bytes(500), "busy"))
    store.check_limit("busy")
    assert store.usage_percent() == 51
    store.add(committed(1, bytes(500), "busy"))
    with pytest.raises(RateLimited, match="receipts"):
        store.check_limit("busy")
    store.check_limit("quiet")


class Objects:
    """A bucket prefix in memory."""

    def __init__(self):
        self.path, self.stored, self.is_down = "", {}, False

    async def put(self, key, data):
        if self.is_down:
            raise Unavailable("the bucket is down")
        self.stored[key] = data

    async def get(self, key):
        return self.stored[key]


async def test_the_bucket_gets_every_reservation_and_receipt_once_until_it_expires(tmp_path):
    log, objects, receipt = Log(), Objects(), msgpack.encode([[], bytes(70_000)])
    keys, receipts = log.load(KeyIndex), log.load(ReceiptStore)
    with open_store(tmp_path) as store:
        local, led = (
            SimpleNamespace(store=store, now_ns=int),
            SimpleNamespace(led_epochs=lambda: {SLOT: 1}),
        )
        uploader = ReceiptUploader(
            local, led, objects, AsyncMock(return_value="0" * 32), AsyncMock()
        )
        for first in (0, 50, 100):
            before = dict(log.records)
            for number in range(first, first + 50):
                reserve(keys, number, at_s=number)
                receipts.add(committed(number, receipt))
            store.state.put(
                changed := subscription_states(dict(log.records.items() - before.items()))
            )
            uploader.track_changes(changed)
            objects.is_down = first == 50
            with pytest.raises(SprawlError) if objects.is_down else nullcontext():
                await uploader._upload_changes()
    assert sum(map(len, objects.stored.values())) < 155 * len(receipt)
    newest_first = (
        dict(entry for value in unpack_values(data) for entry in state_entries(value))
        for data in reversed(objects.stored.values())
    )
    merged = merge_receipts(newest_first, lambda *_: True)
    assert dict(record for records in merged for record in records.items()) == log.records
    listed = [ObjectInfo(key, 0, "", 0) for key in (*objects.stored, "_sprawl/metadata")]

    def expired(now_s, downtime_s=0):
        engine = Mock(clock=Mock(kept_until=lambda _, until_ns: until_ns + downtime_s * SECOND_NS))
        return expired_receipts(Mock(engine=engine, now_ns=lambda: now_s * SECOND_NS), listed)

    assert expired(WINDOW_S) == expired(2 * WINDOW_S, downtime_s=2 * WINDOW_S) == []
    assert expired(2 * WINDOW_S) == [*objects.stored]


async def test_a_slow_receipt_upload_delays_only_one_flush(monkeypatch):
    monkeypatch.setattr("sprawl.cloud.commit.receipt_uploader._FLUSH_TIMEOUT_S", 0)
    uploader, finished = (
        ReceiptUploader(Mock(), Mock(), Objects(), AsyncMock(), AsyncMock()),
        asyncio.Event(),
    )
    uploader._upload = upload = AsyncMock(side_effect=finished.wait)
    for _ in range(3):
        await uploader.flush()
    assert upload.await_count == 1
    finished.set()
    await uploader._upload_changes()
    await uploader.flush()
    assert upload.await_count == 3
