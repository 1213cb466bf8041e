"""Publishes that come again after a start, and messages that are found by their publisher's id."""

import shutil
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import lmdb
import orjson
import pytest

from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.find_message import find_message
from sprawl.errors import DiskFull, NotFound
from sprawl.log import maintenance as maintenance_module
from sprawl.log import publisher_ids as publisher_ids_module
from sprawl.log import windows as windows_module
from sprawl.log.checkpoint import dedup_states
from sprawl.log.store import LogStore
from tests.unit.log.test_cleaning import SECOND, House

WINDOW = 600 * SECOND
"""For so long a topic knows what was published, unless it says otherwise."""
KEYS_MAX = 100
"""Idempotency keys that the engine of a house remembers."""
QUIET = 90 * SECOND
"""For so long nothing is appended before a window goes."""

Live = Callable[[House], Awaitable[None]]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    directory.mkdir()
    return directory


def opened(directory: Path, number: int, now_ns: int | None = None) -> House:
    house = House(directory, number) if now_ns is None else House(directory, number, now_ns=now_ns)
    house.open()
    return house


async def put(house: House, topic: str, key: str, payload: str = "a") -> dict[str, Any]:
    """Publishes under an idempotency key: the receipt or the problem, on disk when this returns."""
    line = orjson.dumps({"payload": payload, "idempotency_key": key})
    answer, _ = house.engine.publish_json(topic, line, house.now_ns)
    mark = house.engine.mark()
    house.engine.end_tick(house.now_ns)
    house.tier.committer.wake()
    while await house.marks.get() < mark:
        pass
    result: dict[str, Any] = {"duplicate": False, **orjson.loads(answer)}
    return result


async def crashed(house: House) -> House:
    """A start on what the disk had at this moment; the first house is stopped after."""
    copy = house.directory.with_name(f"{house.directory.name}-{house.number + 1}")
    shutil.copytree(house.directory, copy)
    assert await house.tier.stop()
    return opened(copy, house.number + 1, house.now_ns)


async def in_the_tail(_: House) -> None:
    """Nothing was sealed."""


async def in_a_window(house: House) -> None:
    await house.tier.let_go()


async def in_a_window_that_is_gone(house: House) -> None:
    """Retention took everything, long before the publishes may be forgotten."""
    await house.tier.let_go()
    house.now_ns += QUIET
    house.engine.sweep(house.now_ns)
    await house.tier.maintain()
    assert house.tier.windows.all == ()


async def in_a_window_that_was_cleaned(house: House) -> None:
    await house.publish("short", 200)
    await house.publish("kept", 1)
    await house.tier.let_go()
    house.now_ns += QUIET
    house.engine.sweep(house.now_ns)
    await house.tier.maintain()
    assert house.tier.maintenance.cleaned_windows == 1


lived = pytest.mark.parametrize(
    "live", [in_the_tail, in_a_window, in_a_window_that_is_gone, in_a_window_that_was_cleaned]
)


@lived
async def test_a_publish_is_known_after_a_crash_for_as_long_as_before(
    directory: Path, live: Live
) -> None:
    house = opened(directory, 1)
    house.engine.topic_put("short", {"retention": {"age_s": 60}})
    first = await put(house, "short", "k")
    known_until_ns = house.now_ns + WINDOW
    await live(house)
    for _ in range(2):
        house = await crashed(house)
        again = await put(house, "short", "k")
        assert (again["offset"], again["duplicate"]) == (first["offset"], True)
        assert (await put(house, "short", "k", "b"))["code"] == "idempotency_conflict"
    house.now_ns = known_until_ns - 1
    assert (await put(house, "short", "k"))["duplicate"]
    # What passed between the newest append and the crash was taken for time without a node.
    house.now_ns = known_until_ns + QUIET
    assert not (await put(house, "short", "k", "b"))["duplicate"]
    assert await house.tier.stop()


async def test_time_without_a_node_is_not_taken_from_what_is_known(directory: Path) -> None:
    house = opened(directory, 1)
    first = await put(house, "a", "k")
    house.now_ns += WINDOW // 2
    await put(house, "a", "later")
    house.now_ns += 10 * WINDOW
    house = await crashed(house)
    house.now_ns += WINDOW // 2 - 1
    assert (await put(house, "a", "k"))["offset"] == first["offset"]
    house.now_ns += 1
    assert not (await put(house, "a", "k"))["duplicate"]
    assert (await put(house, "a", "later"))["duplicate"]
    assert await house.tier.stop()


async def test_what_need_not_be_known_leaves_the_disk(directory: Path) -> None:
    house = opened(directory, 1)
    house.engine.topic_put("short", {"retention": {"age_s": 60}})
    await put(house, "short", "k")
    await in_a_window_that_is_gone(house)
    assert len(house.tier.store.state_names(b"known:")) == 1
    house.now_ns += WINDOW
    await house.tier.maintain()
    assert house.tier.store.state_names(b"known:") == []
    assert await house.tier.stop()


async def test_a_window_that_a_crash_kept_from_going_tells_of_a_publish_once(
    directory: Path,
) -> None:
    house = opened(directory, 1)
    first = await put(house, "a", "k")
    await house.tier.let_go()
    (window,) = house.tier.windows.all
    for states in dedup_states(house.tier.store, window):
        await house.tier.maintenance.put_states(states)
    house = await crashed(house)
    assert (await put(house, "a", "k"))["offset"] == first["offset"]
    assert not (await put(house, "a", "other"))["duplicate"]
    assert await house.tier.stop()


async def test_a_cleaned_window_that_a_crash_kept_from_going_makes_nothing_unknown(
    directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    drop = LogStore.drop_window

    def copied(store: LogStore, *arguments: Any) -> Iterator[None]:
        shutil.copytree(directory, tmp_path / "crash")
        yield from drop(store, *arguments)

    house = opened(directory, 1)
    house.engine.topic_put("short", {"retention": {"age_s": 60}})
    first = await put(house, "short", "k")
    await house.publish("short", 200)
    await put(house, "kept", "own")
    await house.tier.let_go()
    house.now_ns += QUIET
    house.engine.sweep(house.now_ns)
    await house.tier.maintain()
    assert house.tier.maintenance.cleaned_windows == 1
    house.engine.topic_put("kept", {"retention": {"age_s": 60}})
    with monkeypatch.context() as patched:
        patched.setattr(LogStore, "drop_window", copied)
        await house.tier.maintain()
    assert house.tier.maintenance.dropped_windows == 1
    assert await house.tier.stop()
    # The window goes in the next life, and a third one knows the publishes.
    for number in (2, 3):
        house = opened(tmp_path / "crash", number, house.now_ns)
        await house.tier.maintain()
        assert house.tier.maintenance.dropped_windows == (1 if number == 2 else 0)
        for topic, key in (("short", "k"), ("kept", "own")):
            assert (await put(house, topic, key))["duplicate"], (number, key)
        assert (await put(house, "short", "k"))["offset"] == first["offset"]
        assert await house.tier.stop()


async def test_where_a_full_disk_has_no_room_for_what_is_known_nothing_waits_for_a_cleaning(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_commit = LogStore.put_commit

    def without_room(store: LogStore, *arguments: Any, **more: Any) -> None:
        if any(name.startswith(b"known:") for name in more.get("state") or {}):
            patched.undo()
            raise DiskFull("no room left")
        put_commit(store, *arguments, **more)

    house = opened(directory, 1)
    house.engine.topic_put("short", {"retention": {"age_s": 60}})
    await put(house, "short", "k")
    await house.publish("short", 200)
    await house.publish("kept", 1)
    await house.tier.let_go()
    house.now_ns += QUIET
    house.engine.sweep(house.now_ns)
    with monkeypatch.context() as patched:
        patched.setattr(LogStore, "put_commit", without_room)
        await house.tier.maintain()
    assert (house.tier.maintenance.cleaned_windows, house.tier.committer.stats.full) == (0, 0)
    assert await house.tier.compact(60)
    assert house.tier.maintenance.cleaned_windows == 1
    house = await crashed(house)
    assert (await put(house, "short", "k"))["duplicate"]
    assert await house.tier.stop()


async def test_a_full_table_refuses_new_keys_after_a_start_and_forgets_none(
    directory: Path,
) -> None:
    house = opened(directory, 1)
    for number in range(KEYS_MAX):
        assert (await put(house, "a", f"{number}"))["offset"] == number
    assert (await put(house, "a", "one more"))["code"] == "too_many_requests"
    await house.tier.let_go()
    house = await crashed(house)
    assert (await put(house, "a", "one more"))["code"] == "too_many_requests"
    for number in range(KEYS_MAX):
        assert (await put(house, "a", f"{number}"))["duplicate"]
    house.now_ns += WINDOW
    assert (await put(house, "a", "one more"))["offset"] == KEYS_MAX
    assert await house.tier.stop()


async def test_a_damaged_section_of_keys_is_built_again_and_known(directory: Path) -> None:
    house = opened(directory, 1)
    first = await put(house, "a", "k")
    await house.tier.let_go()
    section = house.tier.windows.all[0].first_lsn.to_bytes(8, "big") + b"\6"
    ((key, value),) = house.tier.store.index_iter(section)
    assert await house.tier.stop()
    with lmdb.open(str(directory / "log"), max_dbs=3, map_size=1 << 30) as environment:
        index = environment.open_db(b"index")
        with environment.begin(write=True) as txn:
            txn.put(key, value[:-1] + bytes([value[-1] ^ 1]), db=index)
    house = opened(directory, 2, house.now_ns)
    assert (await put(house, "a", "k"))["offset"] == first["offset"]
    assert await house.tier.stop()


async def found(house: House, key: str) -> int:
    """Offset of the message that is found by its publisher's id."""
    disk = DiskWaits(house.tier.lookups.find_key)

    class Reading:
        """Reads pages as a listener does."""

        when_synced = None
        read_page = staticmethod(house.tier.reader.read)

    disk.attach(Reading())  # type: ignore[arg-type]
    return (await find_message(house.engine, disk, key)).offset


@pytest.mark.parametrize("windows_count", [1, 256])
async def test_a_message_is_found_by_its_publishers_id_wherever_it_lies(
    directory: Path, monkeypatch: pytest.MonkeyPatch, windows_count: int
) -> None:
    monkeypatch.setattr(windows_module, "KEY_WINDOWS_COUNT", windows_count)
    house = opened(directory, 1)
    offsets = {}
    for number in range(4):
        for name in (f"k{number}", f"l{number}"):
            offsets[name] = (await put(house, "a", name))["offset"]
        if number < 3:
            await house.tier.let_go()
    # The same id again, once its first message need not be known any more: the newest is found.
    house.now_ns += 2 * WINDOW
    offsets["k1"] = (await put(house, "a", "k1"))["offset"]
    assert offsets["k1"] == 8
    house.now_ns += 2 * WINDOW
    assert {name: await found(house, name) for name in offsets} == offsets
    house = await crashed(house)
    house.now_ns += 2 * WINDOW
    assert {name: await found(house, name) for name in offsets} == offsets
    with pytest.raises(NotFound):
        await found(house, "k")
    assert house.engine.message_by_key("k0") is None
    assert await house.tier.stop()


@pytest.mark.parametrize("windows_count", [1, 256])
async def test_what_went_to_the_cloud_is_found_by_its_publishers_id(
    directory: Path, monkeypatch: pytest.MonkeyPatch, windows_count: int
) -> None:
    for module in (windows_module, publisher_ids_module):
        monkeypatch.setattr(module, "KEY_WINDOWS_COUNT", windows_count)
    house = opened(directory, 1)
    newest_ns = []
    for number in range(3):
        await put(house, "a", f"k{number}")
        await put(house, "a", "k")
        await house.tier.let_go()
        newest_ns.append(house.now_ns)
        house.now_ns += 2 * WINDOW

    async def offsets(key: str) -> list[int]:
        below_lsn, places = 1 << 62, []
        while (found := await house.tier.lookups.find_key(key, below_lsn)) is not None:
            some, below_lsn = found
            places += [offset for _, _, offset in some]
        return places

    for _ in range(2):
        await house.tier.maintenance.hand_over(house.tier.windows.all[0])
        assert [await offsets(key) for key in ("k0", "k1", "k2", "k", "l")] == [
            [0],
            [2],
            [4],
            [5, 3, 1],
            [],
        ]
    house = await crashed(house)
    assert [await offsets(key) for key in ("k0", "k")] == [[0], [5, 3, 1]]
    # Once the cloud has nothing from then any more.
    await house.tier.maintenance.put_states(
        {}, publisher_ids_module.expired_publisher_id_keys(house.tier.store, newest_ns[1])
    )
    assert [await offsets(key) for key in ("k0", "k1", "k")] == [[], [2], [5, 3]]
    assert await house.tier.stop()


async def test_what_tells_of_ids_in_the_cloud_takes_a_part_of_the_disk_alone(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bound = 2 << 20
    monkeypatch.setattr(maintenance_module, "SENT_SHARE", bound // 400)
    house = House(directory, 1, disk_bytes_max=bound)
    house.open()
    for number in range(6):
        await put(house, "a", f"k{number}")
        await house.tier.let_go()
        await house.tier.maintenance.hand_over(house.tier.windows.all[0])
        house.now_ns += 2 * WINDOW
    sizes = house.tier.store.state_sizes(b"sent:")
    assert 0 < sum(len(name) + size for name, size in sizes) <= 400
    found = [await house.tier.lookups.find_key(f"k{number}", 1 << 62) for number in range(6)]
    are_told = [bool(one and one[0]) for one in found]
    assert are_told == [number >= 6 - len(sizes) for number in range(6)]
    assert await house.tier.stop()
