"""Subscription records are checkpointed at sealing and survive cleaning, deletion and crashes."""

import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import pytest

from sprawl._native import topic_id_parse
from sprawl.delivery.slot_state import SlotState
from sprawl.delivery.state.ack_keys import AckKeys
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.state.records import (
    ACK_KEYS_KEY,
    Records,
    by_slot,
    key_in_slot,
    page_key,
    progress_keys,
)
from sprawl.limits import ACK_KEY_TERM_S, SLOTS_COUNT
from sprawl.log.checkpoint import records as checkpoint_module
from sprawl.log.checkpoint.records import without_largest_pages
from tests.support.storage.corruption import overwrite_index
from tests.support.storage.local import Storage, copy_after_each_transaction

LEASE_S: Final = 600


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    directory.mkdir()
    return directory


class RecordWriter:
    """Writes to ``$sys.subscriptions`` and remembers each record's log position."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._records: list[tuple[int, dict[bytes, bytes | None]]] = []

    def write(self, slot: int, records: dict[bytes, bytes | None]) -> None:
        end_lsn = self._storage.engine.record_subscriptions(
            slot, list(records.items()), self._storage.now_ns
        )
        self._records.append((end_lsn, records))
        self._storage.engine.end_tick(self._storage.now_ns)
        self._storage.tier.committer.wake()

    def known(self, lsn: int) -> dict[bytes, bytes]:
        """Return the expected records for a log that ends at ``lsn``."""
        last: dict[bytes, bytes | None] = {}
        for end_lsn, records in self._records:
            if end_lsn <= lsn:
                last |= records
        return {key: value for key, value in last.items() if value is not None}


def _key(number: int) -> bytes:
    return b"g" + number.to_bytes(8, "big")


@pytest.mark.medium
async def test_crash_after_any_transaction_recovers_the_latest_record_of_each_key(
    directory: Path,
) -> None:
    storage = Storage(directory, 1)
    storage.open()
    writer = RecordWriter(storage)
    with pytest.MonkeyPatch.context() as patched:
        # Make each window's checkpoint take several transactions.
        patched.setattr(checkpoint_module, "STATES_PUT_MAX", 3)
        crashes = copy_after_each_transaction(storage.tier.store, patched)
        await _seal_clean_and_drop(storage, writer)
        assert await storage.tier.stop()
    assert len(crashes) > 25
    for crash in crashes:
        again = Storage(crash, 2, now_ns=storage.now_ns)
        again.open()
        assert again.tier.subscriptions == writer.known(again.engine.head_lsn()), crash
        assert await again.tier.stop()
        shutil.rmtree(crash)


async def _seal_clean_and_drop(storage: Storage, writer: RecordWriter) -> None:
    """Seal, clean and delete windows that hold subscription records."""
    storage.engine.topics.put("busy", {"retention": {"count": 1}})
    await storage.publish("quiet", 1)
    for number in range(4):
        # Mix new, updated, deleted and recreated keys.
        writer.write(
            number, {_key(n): b"%d of %d" % (n, number) for n in range(number, number + 7)}
        )
        writer.write(number, {_key(number): None, _key(number + 2): None})
        writer.write(9, {_key(100): b"%d" % number})
        await storage.publish("busy", 20)
        await storage.tier.evict_memory()
    assert await storage.tier.compact(60)
    assert storage.tier.maintenance.cleaner.cleaned_windows >= 3
    # Once the oldest window is obsolete, the following ones are deleted too.
    assert storage.engine.topics.delete("quiet", storage.now_ns)
    storage.now_ns += 86_401 * 10**9
    storage.engine.sweep(storage.now_ns)
    assert await storage.tier.compact(60)
    assert storage.tier.maintenance.deleter.dropped_windows >= 3


async def test_offsets_of_cleaned_records_are_not_reused(directory: Path) -> None:
    storage = Storage(directory, 1)
    storage.open()
    await storage.publish("quiet", 1)
    for _ in range(2):
        for _ in range(100):
            storage.engine.record_subscriptions(5, [(_key(1), bytes(100))], storage.now_ns)
        await storage.publish("quiet", 1)
        await storage.tier.evict_memory()
    assert await storage.tier.compact(60)
    assert storage.tier.maintenance.cleaner.cleaned_windows == 2
    assert await storage.tier.stop()
    again = Storage(directory, 2, now_ns=storage.now_ns)
    again.open()
    again.engine.record_subscriptions(5, [(_key(1), b"")], storage.now_ns)
    await again.publish("quiet", 1)
    await again.tier.evict_memory()
    (found,) = again.tier.windows.batches(3, 5, 0)
    assert found.base == 200
    assert await again.tier.stop()


@pytest.mark.parametrize("lost", [1, 2])
async def test_rebuilt_windows_do_not_override_the_subscription_checkpoint(
    directory: Path, lost: int
) -> None:
    storage = Storage(directory, 1)
    storage.open()
    writer = RecordWriter(storage)
    storage.engine.topics.put("busy", {"retention": {"count": 1}})
    for number in range(3):
        await storage.publish(f"live-{number}", 1, 60_000 if number == 1 else 10)
        writer.write(1, {_key(1): b"%d" % number, _key(2): None if number == 2 else b"there"})
        await storage.publish("busy", 10)
        await storage.tier.evict_memory()
    assert await storage.tier.compact(60)
    # The newest window's records were cleaned, while the previous one still has stale records.
    assert [bool(window.cleaned_bytes) for window in storage.tier.windows.all] == [
        True,
        False,
        True,
    ]
    writer.write(1, {_key(3): b"in the tail"})
    await storage.publish("busy", 1)
    begins = [window.first_lsn.to_bytes(8, "big") for window in storage.tier.windows.all[-lost:]]
    gone = [(key, None) for key, _ in storage.tier.store.index.items() if key[:8] in begins]
    assert await storage.tier.stop()
    overwrite_index(directory, gone)
    again = Storage(directory, 2, now_ns=storage.now_ns)
    again.open()
    assert again.tier.subscriptions == writer.known(again.engine.head_lsn())
    assert again.tier.subscriptions.keys() == {_key(1), _key(3)}
    assert await again.tier.stop()


class Queue:
    """A subscription on a test tier. Also acts as a listener that never waits."""

    def __init__(self, storage: Storage) -> None:
        self.storage = storage
        self._offsets: dict[str, int] = {}
        records = Records(storage.engine, has_disk=True, now_ns=lambda: storage.now_ns)
        found = storage.tier.subscriptions
        self.state = SlotState(
            storage.engine, records, now_ns=lambda: storage.now_ns, is_restart=bool(found)
        )
        self.state.load_standalone(found, has_crashed=True)
        self.all = self.state.subscriptions
        self.all.table.attach(self)

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        """Do nothing."""

    def suspend(self, reader: object) -> None:
        """Do nothing."""

    def resume(self, reader: object) -> None:
        """Do nothing."""

    def unwatch(self, reader: object) -> None:
        """Do nothing."""

    def fetch(self, reader: object, callback: Callable[[bool], None]) -> bool:
        """Fetch nothing, because all messages are in memory."""
        return False

    def states(self) -> list[tuple[int, int, bytes]]:
        return sorted(self.all.table.get("work").native.states())

    async def publish(self, topic: str, count: int) -> None:
        for _ in range(count):
            answer, _ = self.storage.engine.publish_json(
                topic, b'{"payload":"x"}', self.storage.now_ns
            )
            assert b'"offset"' in answer, answer
        await self.storage.publish(topic, 1, 10)

    async def pull(self) -> list[str]:
        """Pull all available messages and return their ack ids."""
        live, ask = self.all.open_consumer(
            "work", "json", messages_max=10_000, bytes_max=1 << 24, lease_s=LEASE_S
        )
        ack_ids: list[str] = []
        while (given := await live.pull(ask, 0)) is not None:
            ack_ids += [part[:64].decode() for part in given.data.split(b'"ack_id":"')[1:]]
        return ack_ids

    async def ack(self, ack_ids: Sequence[str]) -> None:
        assert set(await self.all.acks.apply("work", "ack", ack_ids)) == {"ok"}
        self.storage.engine.end_tick(self.storage.now_ns)
        self.storage.tier.committer.wake()


def _spread(ack_ids: Sequence[str], count: int) -> Iterator[Sequence[str]]:
    """Split ack ids into interleaved groups, which fragments progress and enlarges its records."""
    return (ack_ids[at::count] for at in (*range(0, count, 2), *range(1, count, 2)))


@pytest.mark.medium
async def test_ack_records_are_reclaimed_after_sealing(directory: Path, tmp_path: Path) -> None:
    storage = Storage(directory, 1)
    storage.open()
    storage.engine.topics.put("jobs", {"retention": {"count": 100}})
    # This message prevents the deletion of the oldest window.
    await storage.publish("quiet", 1)
    queue = Queue(storage)
    queue.all.put(
        "work", SubscriptionConfig(topics=("jobs",), start="earliest", max_in_flight=2_000)
    )
    used, written = list[int](), 0
    for _ in range(20):
        await queue.publish("jobs", 1_499)
        begin_lsn = storage.engine.head_lsn()
        for part in _spread(await queue.pull(), 100):
            await queue.ack(part)
        written += storage.engine.head_lsn() - begin_lsn
        await storage.tier.evict_memory()
        assert await storage.tier.compact(60)
        used.append(storage.tier.store.used_bytes())
    assert storage.tier.maintenance.deleter.dropped_windows == 0
    assert written > 2_000_000
    # Only a marker and an empty index remain of each window.
    assert max(used) < 200_000
    # Crash with some messages unacknowledged.
    await queue.publish("jobs", 49)
    open_ids = await queue.pull()
    await queue.ack(open_ids[::3])
    await storage.publish("quiet", 1)
    shutil.copytree(directory, tmp_path / "crash")
    states = queue.states()
    assert await storage.tier.stop()
    again = Storage(tmp_path / "crash", 2, now_ns=storage.now_ns)
    again.open()
    after = Queue(again)
    assert after.states() == states
    assert await again.tier.stop()


async def test_ack_id_keys_survive_a_crash_and_a_leader_change(
    directory: Path, tmp_path: Path
) -> None:
    storage = Storage(directory, 1)
    storage.open()
    storage.engine.topics.put("jobs", {})
    queue = Queue(storage)
    queue.all.put("work", SubscriptionConfig(topics=("jobs",), start="earliest", order="none"))
    storage.now_ns += (ACK_KEY_TERM_S - LEASE_S // 2) * 10**9
    await queue.publish("jobs", 1)
    open_ids = await queue.pull()
    storage.now_ns += LEASE_S // 2 * 10**9
    queue.all.tick()
    await queue.publish("jobs", 1)
    open_ids += await queue.pull()
    assert len({ack_id[:4] for ack_id in open_ids}) == 2, "two keys signed them"
    queue.all.tick()
    await storage.publish("quiet", 1)
    shutil.copytree(directory, tmp_path / "crash")
    assert await storage.tier.stop()
    again = Storage(tmp_path / "crash", 2, now_ns=storage.now_ns)
    again.open()
    after = Queue(again)
    await after.ack(open_ids[::2])
    # Lose leadership and regain it.
    after.state.unload(range(SLOTS_COUNT))
    await again.tier.sealer.seal_until_now()
    own, unslotted = by_slot(await again.tier.lookups.checkpointed_subscriptions())
    after.all.keyring.use_keys(AckKeys.decode(unslotted[ACK_KEYS_KEY]))
    for slot, records in own.items():
        after.state.load(slot, records)
    await after.ack(open_ids[1::2])
    assert await again.tier.stop()


async def test_startup_deletes_progress_of_purged_topics(
    directory: Path,
) -> None:
    storage = Storage(directory, 1)
    storage.open()
    queue = Queue(storage)
    for topic in ("jobs", "gone"):
        storage.engine.topics.put(topic, {})
    config = SubscriptionConfig(topics=("jobs", "gone"), start="earliest")
    for name in ("work", "other"):
        queue.all.put(name, config)
    for topic in ("jobs", "gone"):
        await queue.publish(topic, 9)
    await queue.ack(await queue.pull())
    assert storage.engine.topics.delete("gone", storage.now_ns)
    await storage.publish("jobs", 1)
    # Deleting a subscription at run time removes both of its progress records.
    queue.all.delete("other")
    await storage.publish("jobs", 1)
    assert await storage.tier.stop()
    now_ns = storage.now_ns
    # A deleted topic can be undeleted for one day of uptime.
    for number, left in ((2, 2), (3, 1), (4, 1)):
        again = Storage(directory, number, now_ns=now_ns)
        again.open()
        jobs = topic_id_parse(again.held("jobs")["id"])
        progress = [key for key in again.tier.subscriptions if key[3:4] == b"p"]
        assert len(progress) == left
        assert any(int.from_bytes(key[12:20], "big") == jobs for key in progress)
        assert len([*again.tier.store.state.items(b"sub:" + progress[0][:4])]) == left
        assert len(again.tier.subscriptions) == left + 4
        again.now_ns = now_ns = now_ns + 86_401 * 10**9
        again.engine.sweep(now_ns)
        await again.tier.maintain()
        assert await again.tier.stop()


@pytest.mark.parametrize("is_cloud", [False, True])
async def test_window_with_only_subscription_records_is_obsolete(
    directory: Path, *, is_cloud: bool
) -> None:
    storage = Storage(directory, 1, cloud_age_s=3_600 if is_cloud else None)
    storage.open()
    writer = RecordWriter(storage)
    await storage.publish("quiet", 1)
    await storage.tier.evict_memory()
    for number in range(500):
        writer.write(1, {_key(number % 7): bytes(100)})
    await storage.tier.evict_memory()
    oldest, full = storage.tier.windows.all
    assert full.records == 500
    assert await storage.tier.compact(60)
    if is_cloud:
        # Cleaning is off. The window is deleted without an upload once it is the oldest.
        assert storage.tier.maintenance.cleaner.cleaned_windows == 0
        await storage.tier.maintenance.release_to_cloud(oldest)
        await storage.tier.maintain()
        assert storage.tier.windows.all == ()
    else:
        assert storage.tier.maintenance.cleaner.cleaned_windows == 1
        assert storage.tier.windows.all[-1].cleaned_bytes == full.end_lsn - full.first_lsn
    assert await storage.tier.stop()
    again = Storage(directory, 2, now_ns=storage.now_ns, cloud_age_s=storage.cloud_age_s)
    again.open()
    assert again.tier.subscriptions == writer.known(again.engine.head_lsn())
    assert await again.tier.stop()


def test_only_the_largest_progress_loses_its_pages_at_the_size_limit():
    def pages(subscription_id, count):
        keys = (key_in_slot(7) + page_key(subscription_id, (9, 0), page) for page in range(count))
        return dict.fromkeys(keys, bytes(1_000))

    progress = {key_in_slot(7) + progress_keys(2, (9, 0))[1]: bytes(9_000)}
    records = pages(1, 3) | pages(2, 5) | progress
    assert without_largest_pages(records, 9_000) == records
    assert without_largest_pages(records, 8_000) == pages(1, 3) | progress
