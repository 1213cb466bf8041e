"""Subscription records are checkpointed at sealing and survive cleaning, deletion and crashes."""

import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import pytest

from sprawl._native import topic_id_parse
from sprawl.delivery.legacy_records import load_standalone
from sprawl.delivery.state.ack_keys import AckKeys
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.state.records import ACK_KEYS_KEY, Records, by_slot
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.limits import ACK_KEY_TERM_S, SLOTS_COUNT
from sprawl.log.index import checkpoint as checkpoint_module
from sprawl.log.store.log_store import FORMAT_IN_SLOTS, FORMAT_STATE, LogStore, counter
from tests.unit.log.test_cleaning import House
from tests.unit.log.test_recovery import overwrite

LEASE_S: Final = 600


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    directory.mkdir()
    return directory


class Told:
    """Writes to ``$sys.subscriptions`` and remembers each record's log position."""

    def __init__(self, house: House) -> None:
        self._house = house
        self._records: list[tuple[int, dict[bytes, bytes | None]]] = []

    def write(self, slot: int, records: dict[bytes, bytes | None]) -> None:
        end_lsn = self._house.engine.record_subscriptions(
            slot, list(records.items()), self._house.now_ns
        )
        self._records.append((end_lsn, records))
        self._house.engine.end_tick(self._house.now_ns)
        self._house.tier.committer.wake()

    def known(self, lsn: int) -> dict[bytes, bytes]:
        """Return the expected records for a log that ends at ``lsn``."""
        last: dict[bytes, bytes | None] = {}
        for end_lsn, records in self._records:
            if end_lsn <= lsn:
                last |= records
        return {key: value for key, value in last.items() if value is not None}


def _key(number: int) -> bytes:
    return b"g" + number.to_bytes(8, "big")


def _copy_after_each(patched: pytest.MonkeyPatch, folder: Path) -> list[Path]:
    """Collect a copy of the directory after each transaction, to simulate crashes."""
    made: list[Path] = []

    def watched(name: str) -> Callable[..., Any]:
        write = getattr(LogStore, name)

        def then_copied(store: LogStore, *arguments: Any, **more: Any) -> Any:
            result = write(store, *arguments, **more)
            made.append(folder / f"crash-{len(made)}")
            shutil.copytree(store.path.parent, made[-1])
            return result

        return then_copied

    for name in ("put_commit", "rewrite", "_delete_below"):
        patched.setattr(LogStore, name, watched(name))
    return made


async def test_crash_after_any_transaction_recovers_the_latest_record_of_each_key(
    directory: Path, tmp_path: Path
) -> None:
    house = House(directory, 1)
    house.open()
    told = Told(house)
    with pytest.MonkeyPatch.context() as patched:
        # Make each window's checkpoint take several transactions.
        patched.setattr(checkpoint_module, "STATES_PUT_MAX", 3)
        crashes = _copy_after_each(patched, tmp_path)
        await _seal_clean_and_drop(house, told)
        assert await house.tier.stop()
    assert len(crashes) > 25
    for crash in crashes:
        again = House(crash, 2, now_ns=house.now_ns)
        again.open()
        assert again.tier.subscriptions == told.known(again.engine.head_lsn()), crash
        assert await again.tier.stop()
        shutil.rmtree(crash)


async def _seal_clean_and_drop(house: House, told: Told) -> None:
    """Seal, clean and delete windows that hold subscription records."""
    house.engine.topic_put("busy", {"retention": {"count": 1}})
    await house.publish("quiet", 1)
    for number in range(4):
        # Mix new, updated, deleted and recreated keys.
        told.write(number, {_key(n): b"%d of %d" % (n, number) for n in range(number, number + 7)})
        told.write(number, {_key(number): None, _key(number + 2): None})
        told.write(9, {_key(100): b"%d" % number})
        await house.publish("busy", 20)
        await house.tier.evict_memory()
    assert await house.tier.compact(60)
    assert house.tier.maintenance.cleaned_windows >= 3
    # Once the oldest window is obsolete, the following ones are deleted too.
    assert house.engine.topic_delete("quiet", house.now_ns)
    house.now_ns += 86_401 * 10**9
    house.engine.sweep(house.now_ns)
    assert await house.tier.compact(60)
    assert house.tier.maintenance.dropped_windows >= 3


async def test_offsets_of_cleaned_records_are_not_reused(directory: Path) -> None:
    house = House(directory, 1)
    house.open()
    await house.publish("quiet", 1)
    for _ in range(2):
        for _ in range(100):
            house.engine.record_subscriptions(5, [(_key(1), bytes(100))], house.now_ns)
        await house.publish("quiet", 1)
        await house.tier.evict_memory()
    assert await house.tier.compact(60)
    assert house.tier.maintenance.cleaned_windows == 2
    assert await house.tier.stop()
    again = House(directory, 2, now_ns=house.now_ns)
    again.open()
    again.engine.record_subscriptions(5, [(_key(1), b"")], house.now_ns)
    await again.publish("quiet", 1)
    await again.tier.evict_memory()
    (found,) = again.tier.windows.batches(3, 5, 0)
    assert found.base == 200
    assert await again.tier.stop()


@pytest.mark.parametrize("lost", [1, 2])
async def test_rebuilt_windows_do_not_override_the_subscription_checkpoint(
    directory: Path, lost: int
) -> None:
    house = House(directory, 1)
    house.open()
    told = Told(house)
    house.engine.topic_put("busy", {"retention": {"count": 1}})
    for number in range(3):
        await house.publish(f"live-{number}", 1, 60_000 if number == 1 else 10)
        told.write(1, {_key(1): b"%d" % number, _key(2): None if number == 2 else b"there"})
        await house.publish("busy", 10)
        await house.tier.evict_memory()
    assert await house.tier.compact(60)
    # The newest window's records were cleaned, while the previous one still has stale records.
    assert [bool(window.cleaned_bytes) for window in house.tier.windows.all] == [True, False, True]
    told.write(1, {_key(3): b"in the tail"})
    await house.publish("busy", 1)
    begins = [window.first_lsn.to_bytes(8, "big") for window in house.tier.windows.all[-lost:]]
    gone = [(key, None) for key, _ in house.tier.store.index_iter() if key[:8] in begins]
    assert await house.tier.stop()
    overwrite(directory, b"index", gone)
    again = House(directory, 2, now_ns=house.now_ns)
    again.open()
    assert again.tier.subscriptions == told.known(again.engine.head_lsn())
    assert again.tier.subscriptions.keys() == {_key(1), _key(3)}
    assert await again.tier.stop()


class Queue:
    """A subscription on a test tier. Also acts as a listener that never waits."""

    def __init__(self, house: House) -> None:
        self.house = house
        self._offsets: dict[str, int] = {}
        records = Records(house.engine, has_disk=True, now_ns=lambda: house.now_ns)
        found = load_standalone(house.tier.subscriptions, records)
        if not records.in_slots:
            records.write_slotted_marker()
            records.in_slots = True
        self.all = Subscriptions(house.engine, found, records, now_ns=lambda: house.now_ns)
        self.all.table.attach(self)

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        """Do nothing."""

    def park(self, reader: object) -> None:
        """Do nothing."""

    def unpark(self, reader: object) -> None:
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
            answer, _ = self.house.engine.publish_json(topic, b'{"payload":"x"}', self.house.now_ns)
            assert b'"offset"' in answer, answer
        await self.house.publish(topic, 1, 10)

    async def pull(self) -> list[str]:
        """Pull all available messages and return their ack ids."""
        live, ask = self.all.ask(
            "work", "json", messages_max=10_000, bytes_max=1 << 24, lease_s=LEASE_S
        )
        ack_ids: list[str] = []
        while (given := await live.pull(ask, 0)) is not None:
            ack_ids += [part[:64].decode() for part in given.data.split(b'"ack_id":"')[1:]]
        return ack_ids

    async def ack(self, ack_ids: Sequence[str]) -> None:
        assert set(await self.all.acks.apply("work", "ack", ack_ids)) == {"ok"}
        self.house.engine.end_tick(self.house.now_ns)
        self.house.tier.committer.wake()


def _spread(ack_ids: Sequence[str], count: int) -> Iterator[Sequence[str]]:
    """Split ack ids into interleaved groups, which fragments progress and enlarges its records."""
    return (ack_ids[at::count] for at in (*range(0, count, 2), *range(1, count, 2)))


async def test_ack_records_are_reclaimed_after_sealing(directory: Path, tmp_path: Path) -> None:
    house = House(directory, 1)
    house.open()
    house.engine.topic_put("jobs", {"retention": {"count": 100}})
    # This message prevents the deletion of the oldest window.
    await house.publish("quiet", 1)
    queue = Queue(house)
    queue.all.put(
        "work", SubscriptionConfig(topics=("jobs",), start="earliest", max_in_flight=2_000)
    )
    used, written = list[int](), 0
    for _ in range(20):
        await queue.publish("jobs", 1_499)
        begin_lsn = house.engine.head_lsn()
        for part in _spread(await queue.pull(), 100):
            await queue.ack(part)
        written += house.engine.head_lsn() - begin_lsn
        await house.tier.evict_memory()
        assert await house.tier.compact(60)
        used.append(house.tier.store.used_bytes())
    assert house.tier.maintenance.dropped_windows == 0
    assert written > 2_000_000
    # Only a marker and an empty index remain of each window.
    assert max(used) < 200_000
    # Crash with some messages unacknowledged.
    await queue.publish("jobs", 49)
    open_ids = await queue.pull()
    await queue.ack(open_ids[::3])
    await house.publish("quiet", 1)
    shutil.copytree(directory, tmp_path / "crash")
    states = queue.states()
    assert await house.tier.stop()
    again = House(tmp_path / "crash", 2, now_ns=house.now_ns)
    again.open()
    after = Queue(again)
    assert after.states() == states
    assert await again.tier.stop()


async def test_ack_id_keys_survive_a_crash_and_a_leader_change(
    directory: Path, tmp_path: Path
) -> None:
    house = House(directory, 1)
    house.open()
    house.engine.topic_put("jobs", {})
    queue = Queue(house)
    queue.all.put("work", SubscriptionConfig(topics=("jobs",), start="earliest", order="none"))
    house.now_ns += (ACK_KEY_TERM_S - LEASE_S // 2) * 10**9
    await queue.publish("jobs", 1)
    open_ids = await queue.pull()
    house.now_ns += LEASE_S // 2 * 10**9
    queue.all.tick()
    await queue.publish("jobs", 1)
    open_ids += await queue.pull()
    assert len({ack_id[:4] for ack_id in open_ids}) == 2, "two keys signed them"
    queue.all.tick()
    await house.publish("quiet", 1)
    shutil.copytree(directory, tmp_path / "crash")
    assert await house.tier.stop()
    again = House(tmp_path / "crash", 2, now_ns=house.now_ns)
    again.open()
    after = Queue(again)
    await after.ack(open_ids[::2])
    # Lose leadership and regain it.
    after.all.loader.give_up(range(SLOTS_COUNT))
    await again.tier.sealer.seal_until_now()
    own, unslotted = by_slot(await again.tier.lookups.subscriptions_sealed())
    after.all.keyring.use_keys(AckKeys.decode(unslotted[ACK_KEYS_KEY]))
    for slot, records in own.items():
        after.all.loader.take_over([slot], records)
    await after.ack(open_ids[1::2])
    assert await again.tier.stop()


async def test_startup_deletes_progress_of_purged_topics(
    directory: Path,
) -> None:
    house = House(directory, 1)
    house.open()
    queue = Queue(house)
    for topic in ("jobs", "gone"):
        house.engine.topic_put(topic, {})
    config = SubscriptionConfig(topics=("jobs", "gone"), start="earliest")
    for name in ("work", "other"):
        queue.all.put(name, config)
    for topic in ("jobs", "gone"):
        await queue.publish(topic, 9)
    await queue.ack(await queue.pull())
    assert house.engine.topic_delete("gone", house.now_ns)
    await house.publish("jobs", 1)
    # Deleting a subscription at run time removes both of its progress records.
    queue.all.delete("other")
    await house.publish("jobs", 1)
    assert await house.tier.stop()
    now_ns = house.now_ns
    # A deleted topic can be undeleted for one day of uptime.
    for number, left in ((2, 2), (3, 1), (4, 1)):
        again = House(directory, number, now_ns=now_ns)
        again.open()
        jobs = topic_id_parse(again.held("jobs")["id"])
        progress = [key for key in again.tier.subscriptions if key[3:4] == b"p"]
        assert len(progress) == left
        assert any(int.from_bytes(key[12:20], "big") == jobs for key in progress)
        assert len([*again.tier.store.state_iter(b"sub:" + progress[0][:4])]) == left
        assert len(again.tier.subscriptions) == left + 3
        assert again.tier.store.state_get(FORMAT_STATE) == counter(FORMAT_IN_SLOTS) or number == 2
        again.now_ns = now_ns = now_ns + 86_401 * 10**9
        again.engine.sweep(now_ns)
        await again.tier.maintain()
        assert await again.tier.stop()


@pytest.mark.parametrize("is_cloud", [False, True])
async def test_window_with_only_subscription_records_is_obsolete(
    directory: Path, *, is_cloud: bool
) -> None:
    house = House(directory, 1, cloud_age_s=3_600 if is_cloud else None)
    house.open()
    told = Told(house)
    await house.publish("quiet", 1)
    await house.tier.evict_memory()
    for number in range(500):
        told.write(1, {_key(number % 7): bytes(100)})
    await house.tier.evict_memory()
    oldest, full = house.tier.windows.all
    assert full.records == 500
    assert await house.tier.compact(60)
    if is_cloud:
        # Cleaning is off. The window is deleted without an upload once it is the oldest.
        assert house.tier.maintenance.cleaned_windows == 0
        await house.tier.maintenance.release_to_cloud(oldest)
        await house.tier.maintain()
        assert house.tier.windows.all == ()
    else:
        assert house.tier.maintenance.cleaned_windows == 1
        assert house.tier.windows.all[-1].cleaned_bytes == full.end_lsn - full.first_lsn
    assert await house.tier.stop()
    again = House(directory, 2, now_ns=house.now_ns, cloud_age_s=house.cloud_age_s)
    again.open()
    assert again.tier.subscriptions == told.known(again.engine.head_lsn())
    assert await again.tier.stop()
