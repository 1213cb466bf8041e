"""Subscriptions to topics with remote leaders, and retention holds on replicas."""

import asyncio
import json
import struct
from itertools import accumulate
from types import SimpleNamespace

import pytest

from sprawl._native import decode_envelopes, topic_id_text
from sprawl.broker.dead_letters.writer import DeadLetterWriter
from sprawl.broker.disk_waits import DiskWaits
from sprawl.delivery.state.records import (
    parse_unsharded_progress_key,
    slot_of_subscription,
    split_key,
)
from sprawl.errors import InvalidRequest, NotFound, Unavailable
from sprawl.limits import UNKNOWN_TOPIC_GRACE_S
from sprawl.system.clock import SECOND_NS
from tests.unit.delivery.shared_log import NAMES, Node, SharedLog, remote_slot

WAIT_S = 60
JOBS = remote_slot("jobs")
WORK = slot_of_subscription("work")


def test_pattern_matches_topics_of_all_leaders() -> None:
    log = SharedLog({remote_slot("jobs.b"): "b", remote_slot("jobs.c"): "c"})
    coordinator = log.nodes["a"]
    coordinator.subscribe("work", "jobs.*")
    for name, node in log.nodes.items():
        node.publish(f"jobs.{name}", f"of {name}")
    log.replicate()
    assert sorted(coordinator.texts("work")) == ["of a", "of b", "of c"]


def test_topic_created_by_a_batch_is_known_before_its_messages() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator = log.nodes["a"]
    coordinator.subscribe("work", "jobs")
    log.nodes["b"].publish_batch("jobs", "one", "two")
    log.replicate()
    assert coordinator.texts("work") == ["one", "two"]


async def test_remote_commit_wakes_a_waiter() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator = log.nodes["a"]
    coordinator.subscribe("work", "jobs")
    live, ask = coordinator.all.open_consumer("work", "json", messages_max=1, bytes_max=1 << 20)
    for text in ("the first of its topic", "another"):
        waiting = asyncio.ensure_future(live.pull(ask, WAIT_S))
        await asyncio.sleep(0)
        log.nodes["b"].publish("jobs", text)
        log.replicate()
        delivered = await waiting
        assert delivered is not None
        assert json.loads(delivered.data)["payload"] == text


@pytest.mark.parametrize("known", [0, 1, 3])
async def test_new_owner_restores_progress_for_topics_that_arrive_later(
    known: int,
) -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, successor = log.nodes.values()
    coordinator.subscribe("work", "jobs")
    texts = [str(number) for number in range(5)]
    leader.publish("jobs", *texts[:known])
    log.replicate()
    # The next owner sees acks for messages that it has not replicated.
    leader.publish("jobs", *texts[known:])
    log.replicate("bc")
    delivered = coordinator.take("work")
    assert [message["payload"] for message in delivered] == texts
    await coordinator.ack("work", delivered[0], delivered[2], delivered[4])
    log.replicate("bc")
    log.assign({JOBS: "b"}, coordinator="c")
    log.replicate("bc")
    successor.load()
    # Expire the remaining leases.
    log.now_ns += 31 * SECOND_NS
    before = successor.texts("work")
    log.replicate()
    leader.publish("jobs", "new")
    log.replicate()
    assert before + successor.texts("work") == ["1", "3", "new"]
    assert successor.all.table.get("work").native.lost == 0


async def test_dead_letter_waits_for_its_message_to_replicate() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, successor = log.nodes.values()
    coordinator.subscribe("work", "jobs")
    leader.publish("jobs", "bad")
    log.replicate("bc")
    (bad,) = coordinator.take("work")
    assert await coordinator.all.acks.apply("work", "term", [bad["ack_id"]]) == ["ok"]
    log.replicate("bc")
    log.assign({JOBS: "b"}, coordinator="c")
    log.replicate("bc")
    successor.load()
    log.replicate()
    native = successor.all.table.get("work").native
    ((topic_id, partition, offset, _, is_terminated),) = native.dead(9)
    assert is_terminated
    assert not native.is_ahead(topic_id, partition, offset)
    assert native.is_ahead(topic_id, partition, offset + 1)


async def test_terminated_message_is_dead_lettered_without_a_consumer() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, successor = log.nodes.values()
    coordinator.subscribe("work", "jobs")
    leader.publish("jobs", "bad")
    log.replicate("bc")
    assert await coordinator.all.acks.apply(
        "work", "term", [coordinator.take("work")[0]["ack_id"]]
    ) == ["ok"]
    log.replicate("bc")
    log.assign({JOBS: "b"}, coordinator="c")
    log.replicate("bc")
    successor.load()
    live = successor.all.table.get("work")
    for _ in range(3):
        log.now_ns += SECOND_NS
        successor.all.tick()
    assert not live.native.dead(9), "its topic is not known here yet"
    log.replicate()
    # Only active subscriptions are checked for dead letters.
    assert live in successor.all.scheduler.active
    assert live.native.dead(9)


async def test_dead_records_of_a_deleted_topic_do_not_block() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, _ = log.nodes.values()
    coordinator.subscribe("work", "jobs")
    leader.publish("jobs", "bad")
    log.replicate()
    assert await coordinator.all.acks.apply(
        "work", "term", [coordinator.take("work")[0]["ack_id"]]
    ) == ["ok"]
    live = coordinator.all.table.get("work")
    dead = live.native.dead(9)
    assert len(dead) == 1
    assert leader.engine.topics.delete("jobs", log.now_ns)
    log.replicate()
    view = SimpleNamespace(now_ns=lambda: log.now_ns)
    writer = DeadLetterWriter(coordinator.engine, DiskWaits(), None, view, None)
    assert await writer.flush(live) == []
    assert live.native.dead(9) == dead, "an undelete can still make it readable"


async def test_progress_for_a_missing_topic_is_discarded() -> None:
    log = SharedLog({})
    coordinator = log.nodes["a"]
    coordinator.subscribe("work", "jobs")
    coordinator.publish("jobs", "done")
    log.replicate()
    await coordinator.ack("work", *coordinator.take("work"))
    log.replicate()

    def progress() -> dict[bytes, bytes | None]:
        records = coordinator.replicas.unsealed_subscriptions()
        assert records is not None
        return {
            key: value for key, value in records if parse_unsharded_progress_key(split_key(key)[1])
        }

    ((key, value),) = progress().items()
    assert value is not None
    # Forge the same record for a topic that was purged long ago.
    number, topic_id, partition = struct.unpack(">QQH", key[4:])
    gone = key[:3] + struct.pack(">cQQH", b"p", number, topic_id + 1, partition)
    coordinator.engine.record_subscriptions(WORK, [(gone, value)], log.now_ns)
    log.replicate()
    coordinator.give_up()
    coordinator.load()
    for seconds, left in ((UNKNOWN_TOPIC_GRACE_S - 1, value), (1, None)):
        log.now_ns += seconds * SECOND_NS
        coordinator.all.tick()
        log.replicate()
        assert progress() == {key: value, gone: left}


def test_unreplicated_offsets_are_ahead() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, _ = log.nodes.values()
    coordinator.subscribe("work", "jobs")
    leader.publish("jobs", "one")
    log.replicate()
    coordinator.all.seek("work", [("jobs", 0, 1)])
    with pytest.raises(InvalidRequest, match="offset 2 of partition 0 of jobs is above its end 1"):
        coordinator.all.seek("work", [("jobs", 0, 2)])


def test_is_caught_up_is_false_while_catching_up() -> None:
    log = SharedLog({JOBS: "b"})
    _, leader, behind = log.nodes.values()
    log.replicate()
    leader.publish("jobs", *"0123")
    log.replicate("ac", "bc")
    log.assign({JOBS: "b"})
    log.replicate("bc")
    requests = behind.replicas.build_position_report(1)
    assert requests is not None
    leader.receive(2, requests)
    run = leader.replicas.feed(2, 100)
    assert run is not None
    behind.receive(1, run)
    assert not behind.engine.replicas.is_caught_up
    log.replicate()
    assert behind.engine.replicas.is_caught_up


def test_moved_subscriptions_are_not_reported_as_deleted() -> None:
    log = SharedLog({})
    coordinator = log.nodes["a"]
    coordinator.subscribe("work", "jobs")
    coordinator.give_up()
    with pytest.raises(Unavailable) as refused:
        coordinator.all.seek("work", "latest")
    assert refused.value.code == "no_leader"
    log.replicate()
    coordinator.load()
    coordinator.all.seek("work", "latest")
    with pytest.raises(NotFound):
        coordinator.all.seek("other", "latest")


async def test_progress_past_the_end_is_clamped() -> None:
    """The subscription passed offsets that a restart skipped but the next leader did not."""
    log = SharedLog({})
    coordinator = log.nodes["a"]
    coordinator.subscribe("work", "jobs", "more")
    coordinator.publish("jobs", "1")
    coordinator.publish("more", *"234")
    log.replicate()
    await coordinator.ack("work", *coordinator.take("work"))
    log.replicate()
    records = coordinator.replicas.unsealed_subscriptions()
    assert records is not None
    progress = {
        topic_id_text(place[1]): (key, value)
        for key, value in records
        if (place := parse_unsharded_progress_key(split_key(key)[1]))
    }
    jobs, more = coordinator.engine.topics.get("jobs"), coordinator.engine.topics.get("more")
    assert jobs is not None and more is not None
    key, ahead = progress[jobs["topic_id"]][0], progress[more["topic_id"]][1]
    coordinator.engine.record_subscriptions(WORK, [(key, ahead)], log.now_ns)
    log.replicate()
    coordinator.give_up()
    coordinator.load()
    coordinator.publish("jobs", "5")
    log.replicate()
    assert coordinator.texts("work") == ["5"]


def test_uncommitted_data_in_another_slot_does_not_block_loading() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, successor = log.nodes.values()
    coordinator.subscribe("work", "jobs")
    leader.publish("jobs", "one")
    log.replicate()
    log.assign({JOBS: "b"}, coordinator="c")
    log.replicate()
    # This message is replicated, but its commit is not.
    leader.publish("jobs", "two")
    leader.turn()
    runs = leader.replicas.feed(2, 1 << 20)
    assert runs is not None
    successor.receive(1, runs)
    assert successor.replicas.awaited_bytes > 0
    successor.load()
    assert successor.texts("work") == ["one"]


def test_latest_position_excludes_uncommitted_messages() -> None:
    log = SharedLog({})
    coordinator = log.nodes["a"]
    coordinator.publish("jobs", "old")
    log.replicate()
    coordinator.publish("jobs", "not committed")
    coordinator.turn()
    coordinator.subscribe("work", "jobs", start="latest")
    log.replicate()
    assert coordinator.texts("work") == ["not committed"]


def _held(log: SharedLog, *nodes: Node) -> set[int]:
    """Return the nodes' message counts for a topic that retains only one message."""
    log.replicate()
    for node in nodes:
        node.all.tick()
    log.run_retention()
    return {node.kept("jobs") for node in nodes}


async def test_replicas_retain_unsettled_messages() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, successor = log.nodes.values()
    leader.engine.topics.put("jobs", {"retention": {"count": 1}})
    log.replicate()
    coordinator.subscribe("work", "jobs", hold_retention=True)
    log.replicate()
    leader.publish("jobs", *"01234")
    assert _held(log, *log.nodes.values()) == {5}
    delivered = coordinator.take("work")
    await coordinator.ack("work", *delivered[:2])
    assert _held(log, *log.nodes.values()) == {3}
    # The hold also survives a change of owner.
    coordinator.give_up()
    log.assign({JOBS: "b"}, coordinator="c")
    log.replicate()
    successor.load()
    leader.publish("jobs", *"56")
    assert _held(log, *log.nodes.values()) == {5}
    log.now_ns += 60 * 10**9
    delivered = successor.take("work")
    assert [message["payload"] for message in delivered] == list("23456")
    await successor.ack("work", *delivered)
    assert _held(log, *log.nodes.values()) == {1}


async def test_pause_does_not_affect_holds() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, _ = log.nodes.values()
    leader.engine.topics.put("jobs", {"retention": {"count": 1}})
    coordinator.subscribe("work", "jobs", hold_retention=True)
    log.replicate()
    leader.publish("jobs", *"01234")
    log.replicate()
    readers = leader.readers
    assert len(readers) == 1
    for is_paused in (True, False):
        coordinator.all.pause("work", is_paused=is_paused)
        assert _held(log, *log.nodes.values()) == {5}
        assert leader.readers == readers
    await coordinator.ack("work", *coordinator.take("work"))
    assert _held(log, *log.nodes.values()) == {1}


@pytest.mark.parametrize("how", ["deleted", "changed"])
def test_hold_is_released_on_every_replica(how: str) -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, _ = log.nodes.values()
    leader.engine.topics.put("jobs", {"retention": {"count": 1}})
    coordinator.subscribe("work", "jobs", hold_retention=True)
    log.replicate()
    leader.publish("jobs", *"01234")
    assert _held(log, *log.nodes.values()) == {5}
    if how == "deleted":
        coordinator.all.delete("work")
    else:
        coordinator.subscribe("work", "jobs")
    assert _held(log, *log.nodes.values()) == {1}


async def test_enabling_a_hold_rewrites_progress() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, _ = log.nodes.values()
    coordinator.subscribe("work", "jobs")
    leader.publish("jobs", *"01234")
    log.replicate()
    await coordinator.ack("work", *coordinator.take("work")[:2])
    log.replicate()
    coordinator.subscribe("work", "jobs", hold_retention=True)
    log.replicate()
    leader.engine.topics.put("jobs", {"retention": {"count": 1}})
    assert _held(log, *log.nodes.values()) == {3}


def test_restarted_replica_suspends_retention_until_holds_are_known() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, _ = log.nodes.values()
    coordinator.subscribe("work", "jobs", hold_retention=True)
    leader.publish("jobs", *"01234")
    coordinator.publish("free", *"01234")
    log.replicate()
    leader.engine.topics.put("jobs", {"retention": {"count": 1}})
    coordinator.engine.topics.put("free", {"retention": {"count": 1}})
    log.replicate()
    other = log.restart("c")
    log.assign({JOBS: "b"})
    # The replica has the subscription records but does not know that they are committed.
    log.replicate("ac")
    assert other.kept("jobs") == 5
    log.replicate()
    log.run_retention()
    assert (other.kept("jobs"), other.kept("free")) == (5, 1)


def test_returning_replica_waits_for_new_holds() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, _ = log.nodes.values()
    leader.engine.topics.put("jobs", {"retention": {"count": 1}})
    log.replicate()
    coordinator.subscribe("early", "jobs", hold_retention=True)
    log.replicate("ac", "bc")
    leader.publish("jobs", *"01234")
    log.replicate("ac", "bc")
    other = log.restart("c")
    log.assign({JOBS: "b"})
    # It replicates the messages first.
    log.replicate("ac")
    assert other.kept("jobs") == 5
    log.replicate()
    log.run_retention()
    assert other.kept("jobs") == 5


@pytest.mark.parametrize("is_there", [True, False])
def test_former_owner_derives_holds_from_committed_records(is_there: bool) -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, successor = log.nodes.values()
    leader.engine.topics.put("jobs", {"retention": {"count": 1}})
    log.replicate()
    coordinator.subscribe("work", "jobs", hold_retention=True)
    if is_there:
        log.replicate()
    coordinator.give_up()
    log.assign({JOBS: "b"}, coordinator="c")
    log.replicate()
    successor.load()
    leader.publish("jobs", *"01234")
    assert _held(log, *log.nodes.values()) == {5 if is_there else 1}


def test_commits_during_brief_leadership_are_applied_later() -> None:
    log = SharedLog({JOBS: "b"})
    coordinator, leader, other = log.nodes.values()
    leader.engine.topics.put("jobs", {"retention": {"count": 1}})
    coordinator.subscribe("work", "jobs", hold_retention=True)
    log.replicate()
    leader.publish("jobs", *"01234")
    assert _held(log, *log.nodes.values()) == {5}
    coordinator.all.delete("work")
    # The record is replicated, but its commit is not.
    coordinator.turn()
    runs = coordinator.replicas.feed(2, 1 << 20)
    assert runs is not None
    other.receive(0, runs)
    other.turn()
    coordinator.give_up()
    log.assign({JOBS: "b"}, coordinator="c")
    log.replicate()
    # Leadership moves on before the node has loaded anything.
    other.give_up()
    log.assign({JOBS: "b"})
    log.replicate()
    coordinator.load()
    assert _held(log, *log.nodes.values()) == {1}


@pytest.mark.parametrize("is_there", [True, False])
async def test_ack_concurrent_with_an_owner_change(is_there: bool) -> None:
    log = SharedLog({})
    coordinator, _, successor = log.nodes.values()
    coordinator.subscribe("work", "jobs")
    coordinator.publish("jobs", "done", "open")
    log.replicate()
    acking = asyncio.ensure_future(coordinator.ack("work", coordinator.take("work")[0]))
    # The ack is applied but not yet written.
    await asyncio.sleep(0)
    coordinator.give_up()
    if is_there:
        log.replicate()
    log.assign({}, coordinator="c")
    log.replicate()
    await acking
    # An unreplicated ack is truncated, and its request fails.
    assert (coordinator.replicas.void_mark() is None) == is_there
    successor.load()
    log.now_ns += 60 * 10**9
    assert successor.texts("work") == (["open"] if is_there else ["done", "open"])


async def test_ack_fails_if_it_cannot_be_written() -> None:
    log = SharedLog({})
    coordinator = log.nodes["a"]
    coordinator.subscribe("work", "jobs")
    coordinator.publish("jobs", "one")
    log.replicate()
    acking = asyncio.ensure_future(coordinator.ack("work", *coordinator.take("work")))
    await asyncio.sleep(0)
    log.assign({}, coordinator="c", warns=False)
    with pytest.raises(Unavailable):
        await acking


@pytest.mark.medium
@pytest.mark.parametrize("is_held", [False, True])
async def test_truncation_never_leaves_a_subscription_without_progress(*, is_held: bool) -> None:
    log = SharedLog({})
    coordinator = log.nodes["a"]
    coordinator.publish("one", "x", "y")
    log.replicate()
    before = len(coordinator.disk)
    coordinator.subscribe("new", "*", start="latest", hold_retention=is_held)
    coordinator.subscribe("used", "*", hold_retention=is_held)
    log.replicate()
    coordinator.subscribe("used", "*", "other", hold_retention=is_held)
    await coordinator.ack("used", *coordinator.take("used"))
    log.replicate()
    after = len(coordinator.disk)
    coordinator.all.delete("used")
    log.replicate()
    whole = coordinator.disk
    envelopes, taken = decode_envelopes(whole[before:])
    assert taken == len(whole) - before
    owner = (taken - sum(len(envelope[-1]) for envelope in envelopes)) // len(envelopes)
    ends = list(accumulate((owner + len(envelope[-1]) for envelope in envelopes), initial=before))
    found = set[str]()
    for end in ends:
        for name in NAMES:
            log.nodes[name].disk = whole[:end]
            log.restart(name)
        log.assign({})
        log.replicate()
        again = log.nodes["a"]
        again.load()
        found |= {live.name for live in again.all}
        assert "new" not in again.all or not again.take("new")
        assert end < after or "used" not in again.all or not again.take("used")
    assert found == {"new", "used"}
