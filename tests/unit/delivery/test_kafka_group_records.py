"""The stored form of Kafka groups."""

import json
import random
import struct

import pytest
import xxhash
from hypothesis import example, given
from hypothesis import strategies as st

from sprawl._hot.offset_records import is_jump
from sprawl.delivery.groups.consumer_protocol import assigned_partitions, subscribed_topics
from sprawl.delivery.groups.memberships import Member, Membership
from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.groups.offsets import Commit
from sprawl.upgrade.subscription_records import UNPREFIXED_KINDS, by_owner_slot
from tests.support.fakes.group_log import Log


def membership(size):
    protocols = {"range": random.Random(size).randbytes(size)}
    member = Member(member_id="m", session_timeout_s=9, rebalance_timeout_s=9, protocols=protocols)
    return Membership("g", "Stable", 7, "consumer", "range", "m", (member,))


def test_snapshots_of_any_size_replace_each_other():
    log = Log()
    for size, records_count in ((10, 1), (200_000, 4), (20, 1)):
        log.open().memberships.save(membership(size))
        assert log.open().memberships.stored("g") == membership(size)
        assert len(log.records) == records_count
    log.open().memberships.save(membership(1_000_000))
    assert log.open().memberships.stored("g") == Membership("g", "Empty", 7, "consumer")


def test_all_records_move_with_the_slot_and_are_deleted_with_the_group():
    groups = (log := Log()).open()
    groups.memberships.save(membership(10))
    groups.offsets.store("g", {"t": {0: Commit(5, "kept"), 1: Commit(6, "replaced")}})
    groups.reset_offset(("g", "t", 1), 2)
    assert [one.metadata for one in log.open().offsets.of_group("g")["t"].values()] == ["kept", ""]
    assert log.slots == {slot_of_group("g")}
    assert all(key.startswith(UNPREFIXED_KINDS) for key in log.records)
    assert by_owner_slot(log.records) == {slot_of_group("g"): log.records}
    groups.unload({slot_of_group("g")})
    assert not groups.names()
    log.open().delete("g")
    assert log.records == {}


@pytest.mark.parametrize(
    "data", [b"", b"\0\0\xff\xff\xff\xff", b"\0\0\0\0\0\1\0\5ab", b"\0\0\0\0\0\1\0\1\xff"]
)
def test_unknown_consumer_formats_yield_nothing(data):
    assert subscribed_topics(data) == assigned_partitions(data, {"ab": 1}) == []


def test_leader_epochs_and_negative_offsets_survive_a_restart():
    log = Log()
    groups = log.open()
    for commit in (Commit(5, "a", 7), Commit(-1, "b"), Commit(6), Commit(-2, "", 3)):
        groups.offsets.store("g", {"t": {0: commit}})
        found = log.open().offsets.of_group("g")["t"][0]
        assert Commit(found.offset, found.metadata, found.leader_epoch) == commit
        has_position = commit.offset >= 0
        assert bool(groups.offsets.committed_in("g", {"t"})) == has_position
        # Older versions read only this kind of record, and expect no negative offset.
        assert any(key.startswith(b"o") for key in log.records) == has_position
    groups.delete("g")
    assert not log.records


def test_names_are_paged_in_order_while_groups_change(monkeypatch):
    groups = Log().open()
    for name in ("h", "g3", "g", "f", "g1"):
        groups.offsets.store(name, {"t": {0: Commit(5, "")}})
    groups.memberships.save(membership(10))
    with monkeypatch.context() as patch:
        patch.delattr(type(groups), "names")
        names = groups.sorted_names("g")
        assert next(names) == "g"
    groups.delete("g1")
    groups.offsets.store("g2", {"t": {0: Commit(5, "")}})
    assert list(names) == ["g2", "g3"]
    assert list(groups.sorted_names(after="g2")) == ["g3", "h"]
    groups.unload({slot_of_group("g")})
    assert list(groups.sorted_names()) == sorted(groups.names()) == ["f", "g2", "g3", "h"]


def test_replacing_offsets_keeps_the_order_of_their_cleanup():
    groups = Log().open()
    for topic in "abc":
        groups.offsets.store("g", {topic: {0: Commit(1)}})
    groups.offsets.by_place.move_to_end(("g", "a", 0))
    assert groups.offsets.replace("g", [(topic, (0, 1), ((0, 2, None),)) for topic in "ab"])
    found = [(topic, one.offset) for (_, topic, _), one in groups.offsets.by_place.items()]
    assert found == [("b", 2), ("c", 1), ("a", 2)]


_ROWS = st.tuples(
    st.integers(0, 1),
    st.integers(-2, 2) | st.integers(-(2**63), 2**63 - 1),
    st.sampled_from([-(2**31), -1, 0, 2**31 - 1]),
    st.sampled_from([None, "", "é", '\n"', "abc"]),
)


@pytest.mark.medium
@given(st.text(max_size=5), st.lists(st.lists(_ROWS, min_size=1, max_size=2), max_size=6))
@example("g", [[(0, 0, -1, None)], [(0, 2**24, -1, None)]])
def test_replaced_and_stored_offsets_have_the_documented_records(name, requests):
    log, topic_id, at_ns, latest = Log(), 2**64 - 2, 2**62, {}
    log.topic_id_and_partitions = lambda _: (topic_id, 2)
    groups = log.open()
    groups.offsets._now_ns = lambda: at_ns
    has_jumped = False
    for rows in requests:
        commits = {at: Commit(offset, text or "", epoch) for at, offset, epoch, text in rows}
        if not groups.offsets.replace(name, [("t", (topic_id, 2), tuple(rows))]):
            groups.offsets.store(name, {"t": commits})
        has_jumped |= any(
            is_jump(latest[at].offset, commits[at].offset) for at in commits.keys() & latest.keys()
        )
        latest |= commits

    def encode(*values):
        return json.dumps(values, ensure_ascii=False, separators=(",", ":")).encode()

    expected = {}
    for at, one in latest.items():
        digest = xxhash.xxh3_128_digest(encode(name, "t", at))
        kind = b"n" if one.offset < 0 else b"o"
        expected[kind + digest] = encode(name, "t", at, one.offset, at_ns)
        expected[b"i" + digest] = struct.pack(">Qq", topic_id, at_ns)
        if one.metadata:
            expected[b"d" + digest] = encode(at_ns, one.metadata)
        if one.leader_epoch != -1:
            expected[b"x" + digest] = struct.pack(">iq", one.leader_epoch, at_ns)
    jump_key = b"J" + xxhash.xxh3_128_digest(name.encode())
    assert (jump_key in log.records) == has_jumped
    assert {key: value for key, value in log.records.items() if key != jump_key} == expected
    assert log.open().offsets.of_group(name) == groups.offsets.of_group(name)
    assert log.open().offsets.metadata_usage() == groups.offsets.metadata_usage()
