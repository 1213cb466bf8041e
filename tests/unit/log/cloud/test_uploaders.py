"""Two nodes that upload the slots that they lead, over real links between two real logs."""

import asyncio
import dataclasses
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from sprawl._native import SlotTable, slot_of
from sprawl.clock import SystemClock
from sprawl.cluster.control.commands import FEATURE_PAIRS, FEATURE_UPLOADS, Member
from sprawl.errors import StoreUnreachable, Timeout
from sprawl.limits import SLOTS_COUNT
from sprawl.log.cloud.layout import SUBSCRIPTIONS_KEY
from sprawl.log.cloud.mover import BuiltObject, List, Listed, LocalWindow
from sprawl.log.cloud.place import StorePlace
from sprawl.log.cloud.recorder import Recorder
from sprawl.log.cloud.remote import WORK_MODULE, RemoteStore
from sprawl.log.cloud.uploader import Uploader
from sprawl.worker.host import Worker
from tests.unit.log.cloud.test_peers import (
    ONE,
    THEIRS,
    TWO,
    Side,
    is_equal,
    publish_all,
    take_duties,
    telling,
    two,
)
from tests.unit.log.cloud.test_replicas import EACH, TOPICS, ended, in_bucket, is_moved, until

pytestmark = [pytest.mark.parametrize("kind", ["folder"]), pytest.mark.timeout(120)]
OURS = TOPICS[len(THEIRS) :]
Pair = tuple[Side, Side]


@pytest.fixture
async def pair(worker: Worker, place: StorePlace, tmp_path: Path) -> AsyncIterator[Pair]:
    """The home and another node, each with a worker of its own; both have messages of all topics, and move when asked."""
    own = Worker(
        [WORK_MODULE],
        spawn=lambda name, work: asyncio.get_running_loop().create_task(work, name=name),
        clock=SystemClock(),
        rng=random.Random(8),
    )
    async with two(worker, place, tmp_path, level=FEATURE_UPLOADS) as sides, telling(*sides):
        one, other = sides
        other.cloud._builder._remote = RemoteStore(own, place, timeout_s=30)
        await publish_all(one, other)
        await until(lambda: is_equal(one, other))
        await one.house.tier.let_go()
        one.cloud.lead(1)
        moving = [asyncio.ensure_future(side.cloud.run()) for side in sides]
        clock = asyncio.ensure_future(_keep_time(sides))
        try:
            yield sides
        finally:
            await ended(*moving, clock)
            await own.stop()


async def _keep_time(sides: Pair) -> None:
    """What failed is tried again."""
    while True:
        await asyncio.sleep(0.01)
        for side in sides:
            side.house.now_ns += 20_000_000


def halt_after_puts(side: Side) -> tuple[asyncio.Event, asyncio.Event]:
    """A node stands still once it has put a segment; what tells of that, and what has it go on."""
    has_put, goes_on = asyncio.Event(), asyncio.Event()

    async def put(window: LocalWindow, built: BuiltObject) -> None:
        await Uploader._put(side.cloud._uploader, window, built)
        has_put.set()
        await goes_on.wait()

    side.cloud._uploader._put = put  # type: ignore[method-assign]
    return has_put, goes_on


def objects(place: StorePlace, pattern: str) -> set[Path]:
    return set(Path(place.folder).rglob(pattern))


def segments(place: StorePlace) -> set[Path]:
    return objects(place, "*.parquet")


def have_moved(side: Side, topics: tuple[str, ...] = TOPICS) -> Callable[[], bool]:
    return lambda: all(is_moved(side.house, topic) for topic in topics)


def is_there_once(place: StorePlace) -> bool:
    return sorted(in_bucket(place).values()) == [1] * len(TOPICS) * EACH


async def test_each_uploads_what_it_leads_when_one_is_asked(pair: Pair, place: StorePlace) -> None:
    one, other = pair
    one.cloud.ask()
    await until(have_moved(one))
    assert is_there_once(place)
    pieces = [manifest for _, manifest in one.cloud.catalogue.pieces()]
    slots = {
        frozenset(piece.covers[0][0] for piece in pieces if piece.key == key)
        for key in {piece.key for piece in pieces}
    }
    assert slots == {frozenset(slot_of(topic, 0) for topic in some) for some in (OURS, THEIRS)}
    assert one.cloud.figures().uploaded_bytes > 0 and other.cloud.figures().uploaded_bytes > 0
    assert objects(place, SUBSCRIPTIONS_KEY)
    await until(lambda: one.cloud.figures().waiting_windows == 0)
    assert not one.cloud.figures().is_degraded and not other.cloud.figures().is_degraded


async def test_a_disk_that_needs_room_gets_it_though_its_node_is_not_the_home(pair: Pair) -> None:
    _, other = pair
    await other.house.tier.let_go()
    end_lsn = other.house.tier.windows.all[-1].end_lsn

    def has_room() -> bool:
        left = [one for one in other.house.tier.windows.all if one.end_lsn <= end_lsn]
        if left:
            other.cloud.make_room()
        return not left

    await until(has_room)
    assert have_moved(other)()


async def test_the_home_leaves_alone_what_another_node_is_putting(
    pair: Pair, place: StorePlace
) -> None:
    one, other = pair
    has_put, goes_on = halt_after_puts(other)
    one.cloud.ask()
    await has_put.wait()
    await until(have_moved(one, OURS))
    listed = await one.cloud._uploader._perform(List())
    assert isinstance(listed, Listed)
    assert len(segments(place)) == 2
    assert {path.stem for path in segments(place)} <= listed.named
    goes_on.set()
    await until(have_moved(one))
    assert is_there_once(place)


async def test_a_deposed_leader_that_does_not_know_it_has_nothing_recorded(
    pair: Pair, place: StorePlace
) -> None:
    one, other = pair
    has_put, goes_on = halt_after_puts(other)
    one.cloud.ask()
    await has_put.wait()
    await until(have_moved(one, OURS))
    before = segments(place)
    table = SlotTable([ONE, TWO], [(0, 2, [0, 1], 3)] * SLOTS_COUNT, 2)
    for side in pair:
        take_duties(side, table)
    one.state = dataclasses.replace(one.state, table=table)
    await until(have_moved(one))
    assert len(before - segments(place)) == 1
    assert is_there_once(place)
    answers: list[bool] = []

    async def commit(node_id: str, number: int) -> bool:
        answers.append(await Recorder.commit(one.cloud.recorder, node_id, number))
        return answers[-1]

    one.cloud.recorder.commit = commit  # type: ignore[method-assign]
    goes_on.set()
    await until(lambda: bool(answers) and not one.cloud.recorder.grants.is_busy)
    assert answers == [False]
    assert is_there_once(place)


async def test_a_commit_without_an_answer_ends_when_an_older_version_is_the_home(
    pair: Pair, place: StorePlace
) -> None:
    one, other = pair
    was_asked = asyncio.Event()

    async def commit(node_id: str, number: int) -> bool:
        if node_id == ONE:
            return await Recorder.commit(one.cloud.recorder, node_id, number)
        was_asked.set()
        raise Timeout("no answer in time")

    one.cloud.recorder.commit = commit  # type: ignore[method-assign]
    one.cloud.ask()
    await was_asked.wait()
    members = {**one.state.members, ONE: Member(ONE, "127.0.0.1", 1, 1, 2, FEATURE_PAIRS)}
    for side in pair:
        side.state = dataclasses.replace(side.state, members=members)
    await until(lambda: have_moved(one)() and not other.cloud._mover.is_uploading)
    assert is_there_once(place)


async def test_who_waits_for_a_leader_without_a_store_names_it(
    pair: Pair, place: StorePlace, caplog: pytest.LogCaptureFixture
) -> None:
    one, other = pair

    async def put(window: LocalWindow, built: BuiltObject) -> None:
        raise StoreUnreachable("nobody listens")

    other.cloud._uploader._put = put  # type: ignore[method-assign]
    one.cloud.ask()
    told = "because node two cannot upload the slots it leads: uploading: nobody listens"
    await until(lambda: told in caplog.text)
    await until(have_moved(one, OURS))
    assert one.cloud.figures().waiting_windows > 0
    del other.cloud._uploader._put
    await until(have_moved(one))
    assert is_there_once(place)


async def test_only_who_uses_the_bucket_is_able_and_only_for_who_does_not(
    pair: Pair, place: StorePlace
) -> None:
    one, other = pair
    assert await other.cloud.outage._poll_peers() == []
    other.cloud.session._remote = RemoteStore(
        other.cloud.session._remote._worker,
        dataclasses.replace(place, bucket="another"),
        timeout_s=30,
    )
    assert await other.cloud.check_store()
    assert await other.cloud.outage._poll_peers() == [ONE]
    (history,) = objects(place, "history")
    history.unlink()
    # It has not met that yet.
    assert not one.cloud.figures().is_degraded
    assert await other.cloud.outage._poll_peers() == []


@pytest.mark.parametrize("is_home", [True, False])
async def test_moves_that_fail_count_against_nobody_where_the_home_has_no_contact(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, is_home: bool
) -> None:
    asks, asked = pair if is_home else pair[::-1]
    monkeypatch.setattr(
        asks.cloud.session, "_connect", AsyncMock(side_effect=StoreUnreachable("away"))
    )
    monkeypatch.setattr(
        asked.cloud.expediter, "handle_request", AsyncMock(return_value="recording manifests: away")
    )
    assert await asks.cloud.check_store()
    assert await asks.cloud.outage._poll_peers() == ([TWO] if is_home else [])
    asks.cloud.outage._healthy.nodes = frozenset({asked.node.node_id})
    assert await asks.cloud.outage._poll_peers() == [asked.node.node_id]


async def test_a_home_that_cannot_record_what_others_put_finds_that_it_has_no_contact(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = pair
    has_put, goes_on = halt_after_puts(other)
    one.cloud.ask()
    await has_put.wait()
    await until(lambda: have_moved(one, OURS)() and not one.cloud._mover.is_uploading)
    monkeypatch.setattr(
        one.cloud.session._remote, "get", AsyncMock(side_effect=StoreUnreachable("away"))
    )
    monkeypatch.setattr("sprawl.log.cloud.outage.CLOUD_ALONE_ASK_S", 0.05)
    monkeypatch.setattr("sprawl.log.cloud.outage.CLOUD_ALONE_S", 0)
    seeking = asyncio.ensure_future(one.cloud.outage.run())
    goes_on.set()
    await until(lambda: one.cloud.outage.preferred_leaders == {TWO})
    await ended(seeking)
