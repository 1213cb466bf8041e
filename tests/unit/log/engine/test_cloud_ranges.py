"""The engine counts, reads and recovers data that exists only in the cloud tier."""

from typing import Any

import pytest

from sprawl._native import (
    TtlIndex,
    build_window,
    decode_batches,
    state_entries,
    topic_id_parse,
)
from sprawl.errors import Expired, InvalidRequest, LogDamaged
from sprawl.limits import TOPIC_STATE_BYTES_MAX
from tests.models import envelope
from tests.unit.log.engine.world import (
    NOW,
    PARTITION_ORDER,
    SECOND,
    SNAPSHOT,
    World,
    envelopes,
    fresh,
    scan_of,
)


@pytest.fixture
def world() -> World:
    """Payloads 1 to 3 of a topic in the cloud, 4 and 5 on disk, 6 in memory."""
    made = World()
    made.publish("t", 3)
    made.seal()
    made.publish("t", 2)
    made.seal()
    made.move()
    made.publish("t", 1)
    made.sync()
    return made


def test_each_message_is_counted_in_exactly_one_tier(world: World) -> None:
    held = world.held("t")
    assert {name: records for name, (records, _) in held.items()} == {
        "memory": 1,
        "disk": 2,
        "cloud": 3,
    }
    stats = world.engine.stats()["gauges"]
    assert [stats[n] for n in ("messages", "moved_messages", "cold_messages")] == [6, 2, 3]
    ((summary,), _) = world.engine.topics.page("", None, 10)
    assert summary["records"] == 6
    assert summary["tiers"]["cloud"]["records"] == 3
    assert (summary["oldest_ns"], summary["newest_ns"]) == (NOW + SECOND, NOW + 6 * SECOND)


def test_read_spans_all_tiers(world: World) -> None:
    assert world.read("t") == [1, 2, 3, 4, 5, 6]
    assert world.read("t", b"from=earliest") == [1, 2, 3, 4, 5, 6]
    for offset in range(6):
        assert world.read("t", b"from=offset:%d" % offset) == [*range(offset + 1, 7)]
    assert world.read("t", b"from=latest") == []


@pytest.mark.parametrize("second", range(8))
def test_time_seek_starts_in_the_right_tier(world: World, second: int) -> None:
    ago = (world.now_ns - NOW) // SECOND - second
    query = b"from=-%ds" % ago if ago >= 0 else b"from=time:2023-11-14T22:13:27Z"
    assert world.read("t", query) == [n for n in range(1, 7) if n >= second]


@pytest.mark.parametrize("second", range(8))
def test_time_seek_resumed_from_its_first_cursor_skips_older_messages(
    world: World, second: int
) -> None:
    query = b"from=time:2023-11-14T22:13:2%dZ" % second
    first = world.engine.reader("t", query, "ndjson", None, world.now_ns).cursor
    again = query + b"&last_event_id=" + first.encode()
    assert world.read("t", again) == [n for n in range(1, 7) if n >= second]


def test_read_finds_cloud_only_messages() -> None:
    world = World()
    world.publish("t", 4)
    world.seal()
    world.move()
    assert world.read("t", b"from=earliest") == [1, 2, 3, 4]
    assert world.read("t", b"from=-1s") == [3, 4]
    assert world.read("t", b"from=latest") == []
    world.publish("t", 1)
    assert world.read("t", b"from=offset:3") == [4]
    world.sync()
    assert world.read("t", b"from=offset:3") == [4, 5]


def test_a_message_is_looked_up_in_the_cloud(world: World) -> None:
    info = world.engine.topics.get("t")
    assert info is not None
    for offset in range(6):
        found = world.engine.partitions.message(info["topic_id"], 0, offset)
        if isinstance(found, tuple):
            assert offset < 5, "memory has it"
            found = world.engine.partitions.message(info["topic_id"], 0, offset, world.page(found))
        assert isinstance(found, dict)
        assert found["payload"] == b"%d" % (offset + 1)


def test_restart_recovers_cloud_ranges(world: World) -> None:
    before = world.held("t")
    world.seal()
    world.restart()
    after = world.held("t")
    assert after["cloud"] == before["cloud"]
    assert after["disk"] == tuple(map(sum, zip(before["disk"], before["memory"], strict=True)))
    assert world.read("t") == [1, 2, 3, 4, 5, 6]
    world.publish("t", 1)
    world.sync()
    assert world.read("t", b"from=offset:5") == [6, 7]
    # Later uploads add to the recovered ranges.
    world.move()
    assert {name: records for name, (records, _) in world.held("t").items()} == {
        "memory": 1,
        "disk": 1,
        "cloud": 5,
    }
    assert world.read("t") == [1, 2, 3, 4, 5, 6, 7]


def test_fully_uploaded_topic_survives_a_restart() -> None:
    world = World()
    world.publish("t", 3)
    world.publish("other", 1)
    world.seal()
    world.move()
    world.seal()
    world.restart()
    assert world.held("t")["cloud"][0] == 3
    assert world.read("t", b"from=earliest") == [1, 2, 3]
    world.publish("t", 1)
    world.sync()
    assert world.read("t") == [1, 2, 3, 5]


def test_retention_removes_the_oldest_cloud_messages(world: World) -> None:
    world.engine.topics.put("t", {"retention": {"count": 4}})
    ((place, low, end, before_ns, size, records, cold_end),) = world.engine.retention.overdue(10)
    assert (low, end, before_ns < 0, size, records, cold_end) == (0, 5, True, 0, 2, 3)
    bytes_each = world.held("t")["cloud"][1] // 3
    assert not world.engine.retention.retire_cloud(world.spans(place))
    assert world.engine.retention.overdue(10) == []
    assert world.held("t")["cloud"] == (1, bytes_each)
    assert world.engine.partitions.has_cloud_prefix(*place)
    assert world.read("t", b"from=earliest") == [3, 4, 5, 6]
    with pytest.raises(Expired):
        world.engine.reader("t", b"from=offset:1", "ndjson", None, world.now_ns)
    world.seal()
    world.restart()
    assert world.held("t")["cloud"] == (1, bytes_each)
    assert world.read("t", b"from=earliest") == [3, 4, 5, 6]


def test_cloud_messages_expire_on_time() -> None:
    world = World()
    world.engine.topics.put("t", {"ttl_s": 60})
    world.publish("t", 2)
    world.publish("t", 1, ',"ttl_s":3600')
    world.seal()
    world.move()
    world.engine.sweep(NOW + 61 * SECOND)
    assert world.held("t")["cloud"][0] == 2
    world.now_ns = NOW + 62 * SECOND
    world.engine.sweep(world.now_ns)
    assert world.held("t")["cloud"][0] == 1
    assert world.read("t") == [3]
    # Expiry works the same after a restart.
    held = world.held("t")["cloud"]
    world.seal()
    world.restart()
    world.engine.sweep(NOW + 61 * SECOND)
    assert world.held("t")["cloud"][0] == 2
    world.engine.sweep(NOW + 62 * SECOND)
    assert world.held("t")["cloud"] == held
    world.engine.sweep(NOW + 3602 * SECOND)
    assert world.held("t")["cloud"][0] == 1
    world.engine.sweep(NOW + 3603 * SECOND)
    assert world.held("t") == {"memory": (0, 0), "disk": (0, 0), "cloud": (0, 0)}


def test_corrupt_batch_blocks_deletion_only_on_a_replica() -> None:
    world = World()
    world.publish("t", 1)
    world.seal()
    assert scan_of(world).obsolete_windows(1) == []
    world.log = bytes(len(world.log))
    assert scan_of(world, keeps_corrupt=True).obsolete_windows(1) == []
    assert scan_of(world).obsolete_windows(1) != []


def test_expired_window_is_kept_while_older_messages_are_in_the_cloud() -> None:
    world = World()
    world.publish("t", 1)
    world.seal()
    world.publish("t", 1, ',"ttl_s":1')
    world.seal()
    world.move()
    info = world.engine.topics.get("t")
    assert info is not None
    topic_id = topic_id_parse(info["topic_id"])
    assert topic_id is not None
    scan = scan_of(world)
    assert scan.obsolete_windows(1) == []
    world.now_ns += 60 * SECOND
    world.engine.sweep(world.now_ns)
    assert scan.obsolete_windows(1) == []
    assert scan_of(world).obsolete_windows(1) == []
    # Once the older data is gone, the log start offset can pass the window.
    world.engine.retention.skip_cloud_ranges(world.spans((topic_id, 0)))
    for looked in (scan, scan_of(world)):
        (found,) = looked.obsolete_windows(1)
        assert found.first_lsn == world.windows[0].first_lsn


def test_manifest_records_are_in_the_index_snapshot_section(world: World) -> None:
    world.seal()
    states = [
        s for w in world.windows for value in w.values(SNAPSHOT) for s in state_entries(value)
    ]
    assert [state for key, state in states if len(key) != 8] == [p for _, p in world.pieces]
    written = [e for e in envelopes(world.log) if e.kind == 3]
    assert [(e.topic_id, e.partition == e.slot, e.records_count) for e in written] == [(2, True, 1)]
    for value in (value for w in world.windows for value in w.values(SNAPSHOT)):
        world.engine.recovery.restore_topics(value)


def test_offsets_of_manifest_records_ascend() -> None:
    world = World()
    for records in ([(b"a", b"1"), (b"b", None)], [(b"c", b"2")]):
        lsn = world.engine.record_manifests(9, records, NOW)
        world.sync()
        assert lsn == len(world.log)
    out, at = [], 0
    while at < len(world.log):
        _, encoded = envelope.check(world.log[at:])
        out += [(r[0], r[2], r[3]) for r in decode_batches(encoded)]
        at += 64 + len(encoded)
    assert out == [(0, b"a", b"1"), (1, b"b", None), (2, b"c", b"2")]


@pytest.mark.parametrize(
    ("records", "text"),
    [
        ([], "0 records of kind 3"),
        ([(b"topicid8", b"")], "key of 8 bytes"),
        ([(b"", b"")], "key of 0 bytes"),
        ([(b"k", bytes(TOPIC_STATE_BYTES_MAX + 1))], f"{TOPIC_STATE_BYTES_MAX + 1} bytes"),
        ([(b"k%d" % n, bytes(32_000)) for n in range(33)], "exceeds 1048576"),
    ],
)
def test_invalid_manifest_records_are_rejected(
    records: list[tuple[bytes, bytes | None]], text: str
) -> None:
    engine = fresh()
    with pytest.raises(InvalidRequest, match=text):
        engine.record_manifests(0, records, NOW)
    assert not engine.is_dirty()


def test_batches_still_in_memory_cannot_move_to_the_cloud(world: World) -> None:
    world.sync()
    window = world.engine.storage.window(1)
    assert window is not None
    _, items = build_window(window[0], window[1], True)
    before = world.held("t")
    (value,) = (value for key, value in items if key[8] == PARTITION_ORDER)
    with pytest.raises(InvalidRequest, match="in memory"):
        world.engine.windows.move_to_cloud(value, TtlIndex([]), NOW, 0)
    assert world.held("t") == before
    with pytest.raises(LogDamaged):
        world.engine.windows.move_to_cloud(b"", TtlIndex([]), NOW, 0)
    with pytest.raises(LogDamaged):
        world.engine.recovery.restore_cloud(b"", (9, 0), 0)


STEPS = [*range(900, 6_000, 900), 6_000]
"""The log start offset after each step. A step covers at most 1,024 TTL entries."""


def test_discarding_for_space_is_incremental() -> None:
    world = World()
    world.publish_long_batches()
    world.seal()
    (window,) = world.windows
    (value,) = window.values(PARTITION_ORDER)
    start: int | None = 0
    for low in STEPS:
        assert start is not None
        start = world.engine.windows.discard_value(value, window.ttl_index, world.now_ns, start)
        world.publish("t", 1)
        world.sync()
        held = world.held("t")
        assert (held["disk"][0], held["memory"][0]) == (6_000 - low, STEPS.index(low) + 1)
        assert len(world.read("t", b"from=earliest")) == 6_000 - low + held["memory"][0]
    assert start is None
    assert world.held("t")["disk"] == (0, 0)


def test_skipping_expired_batches_is_incremental() -> None:
    world = World()
    # Put the topic's config record in its own window.
    world.engine.topics.put("t", {})
    world.seal()
    world.publish_long_batches()
    world.seal()
    window = world.windows[1]
    (value,) = window.values(PARTITION_ORDER)

    def live_bytes() -> list[int]:
        sizes, start = [], 0
        while start is not None:
            size, start = world.engine.windows.live_bytes(value, window.ttl_index, start)
            sizes.append(size)
        return sizes

    assert len(live_bytes()) == len(STEPS)
    assert sum(live_bytes()) == world.held("t")["disk"][1]
    world.now_ns += 3_900 * SECOND
    world.engine.sweep(world.now_ns)
    assert live_bytes() == [0] * len(STEPS)
    start: int | None = 0
    for low in STEPS:
        assert start is not None
        start = world.engine.windows.skip_expired_batches(value, window.ttl_index, start)
        world.publish("t", 1)
        assert [found[2] for found in world.engine.storage.take_start_offsets(10)] == [low]
        assert world.held("t")["memory"][0] == STEPS.index(low) + 1
    assert start is None


def test_cloud_tier_is_reported_once_enabled() -> None:
    engine = fresh()
    engine.topics.put("t", {})

    def tiers() -> Any:
        info = engine.topics.get("t")
        assert info is not None
        return info["partitions"][0]["tiers"]

    assert list(tiers()) == ["memory", "disk"]
    engine.recovery.set_cloud(True)
    assert list(tiers()) == ["memory", "disk", "cloud"]
    assert tiers()["cloud"] == {"records": 0, "bytes": 0, "oldest_ns": None, "newest_ns": None}


def test_topics_for_segment_includes_ttl_history() -> None:
    engine = fresh()
    engine.topics.put("t", {"ttl_s": 60})
    info = engine.topics.get("t")
    assert info is not None
    topic_id = topic_id_parse(info["topic_id"])
    assert topic_id is not None
    assert engine.topics.for_segment([topic_id, 99]) == [
        (topic_id, "t", [(-(2**63), 60)]),
        (99, None, []),
    ]
    ((key, _),) = engine.topics.states([99, topic_id])
    assert key == topic_id.to_bytes(8, "big")
