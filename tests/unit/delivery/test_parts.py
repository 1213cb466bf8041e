"""A subscription has its progress with the leader of each partition; its head asks them."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

import pytest

from sprawl.clock import SECOND_NS
from sprawl.delivery.config import SubscriptionConfig
from sprawl.delivery.inactive_shards import progress_in_slot
from sprawl.delivery.legacy_records import load_standalone
from sprawl.delivery.live import LiveSubscription, PulledBatch, PullOptions
from sprawl.delivery.records import (
    Records,
    by_slot,
    is_config,
    read_records,
    slot_of_subscription,
    stored_of,
)
from sprawl.delivery.shard_rpc import Acknowledge, Address, NextChunk, Poll, Pull, Seek, encode
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.errors import Conflict, LinkBroken, Timeout, Unavailable
from sprawl.limits import EARLY_KEPT_S, LEADER_WORD_S, PART_WAIT_S
from sprawl.log.checkpoint import stale_progress
from sprawl.model import IN_PARTS_KEY, slot_bits, slots_of
from tests.unit.delivery.parted_log import PartedLog, messages_of, texts
from tests.unit.delivery.shared_log import NAMES, elsewhere

WORK: Final = slot_of_subscription("work")
# The topic `jobs.b` lies with the node b, and so on; the name with a.
A, B, C = SLOTS = tuple(elsewhere(f"jobs.{name}") for name in NAMES)
LEASE_S: Final = 30

Start = Callable[..., Awaitable[PartedLog]]


@pytest.fixture
async def start(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Start]:
    logs: list[PartedLog] = []

    async def started(*, in_parts: bool = True) -> PartedLog:
        log = PartedLog({B: "b", C: "c"}, in_parts=in_parts)
        logs.append(log)
        monkeypatch.setattr(asyncio.get_running_loop(), "time", log.time)
        await log.start()
        return log

    yield started
    for log in logs:
        await log.stop()


@pytest.fixture
async def log(start: Start) -> PartedLog:
    return await start()


async def publish(log: PartedLog, *payloads: str) -> None:
    """Each to the topic that it begins as."""
    for payload in payloads:
        leader = log.leads[SLOTS[NAMES.index(payload[0])]]
        log.nodes[leader].publish(f"jobs.{payload[0]}", payload)
    await log.rest()


async def filled(log: PartedLog, *payloads: str, **settings: Any) -> None:
    await publish(log, *payloads)
    await log.subscribe("jobs.*", **settings)


def revisions(log: PartedLog) -> dict[int, list[int]]:
    """Of the records of progress, by their slots."""
    found = {
        slot: sorted(kept.revision for kept in progress_in_slot(slot, records))
        for slot, records in log.records().items()
    }
    return {slot: some for slot, some in found.items() if some}


def stream(log: PartedLog, messages_max: int) -> tuple[LiveSubscription, PullOptions]:
    return log.head.all.ask(
        "work", "json", messages_max=messages_max, bytes_max=1 << 20, is_stream=True
    )


async def seek(log: PartedLog, to: Any) -> None:
    seeking = log.head.all.seek("work", to)
    assert seeking is not None
    await log.done(seeking)


# --- Who has what. ---


async def test_progress_lies_in_the_slot_of_its_partition_and_starts_in_that_of_the_name(
    log: PartedLog,
) -> None:
    await filled(log, "a1", "b1", "c1")
    assert revisions(log) == {WORK: [1, 1, 1]}
    starts = log.records()[WORK]
    given = await log.pull()
    assert texts(given) == ["a1", "b1", "c1"]
    await log.ack(*given)
    await log.rest()
    assert revisions(log) == {WORK: [1, 1, 1], A: [1], B: [1], C: [1]}
    assert log.records()[WORK] == starts


async def test_nobody_is_asked_while_one_node_leads_all_its_slots(log: PartedLog) -> None:
    await publish(log, "a1", "b1")
    await log.subscribe("jobs.a")
    (given,) = await log.pull()
    await log.ack(given)
    assert log.head.all.seek("work", "earliest") is None
    assert (await log.done(log.head.all.stats(log.head.all.table.get("work")))).backlog == 1
    assert not log.asked


async def test_nothing_is_given_unless_the_head_asks(log: PartedLog) -> None:
    await filled(log, "b1", "c1")
    log.head.all.pause("work", is_paused=True)
    assert not await log.pull()
    assert not log.asked
    log.head.all.pause("work", is_paused=False)
    assert texts(await log.pull()) == ["b1", "c1"]


async def test_a_pull_takes_no_more_than_it_wants_and_each_part_has_its_turn(
    log: PartedLog,
) -> None:
    await filled(log, *(f"{name}{number}" for name in NAMES for number in range(3)))
    assert sorted([texts(await log.pull(1)) for _ in NAMES]) == [["a0"], ["b0"], ["c0"]]
    assert [len(await log.pull(5)) for _ in range(3)] == [5, 1, 0]


async def test_who_waits_asks_only_where_messages_have_come(log: PartedLog) -> None:
    await filled(log, "b1", "c1", start="latest")
    waiting = await log.waiting()
    log.asked.clear()
    await log.rest(10)
    await publish(log, "c2")
    assert texts(messages_of(await log.done(waiting))) == ["c2"]
    assert [name for name, _ in log.asked] == ["c"]


async def test_who_waits_gets_the_first_message_of_a_new_topic(log: PartedLog) -> None:
    await log.subscribe("jobs.*", start="latest")
    waiting = await log.waiting()
    await publish(log, "b1")
    assert texts(messages_of(await log.done(waiting))) == ["b1"]


@pytest.mark.parametrize("wait_s", [None, 0, 5])
async def test_who_waits_gets_what_a_lease_or_a_nack_frees_at_a_part(
    log: PartedLog, wait_s: float | None
) -> None:
    await filled(log, "b1")
    (given,) = await log.pull()
    waiting = await log.waiting()
    if wait_s is not None:
        assert await log.judge("nack", given, seconds=wait_s) == ["ok"]
    if wait_s != 0:
        await log.rest((wait_s or LEASE_S) - 1)
        assert not waiting.done()
    assert [one["attempt"] for one in messages_of(await log.done(waiting))] == [2]


async def test_each_verdict_is_told_what_came_of_it_in_its_place(log: PartedLog) -> None:
    await filled(log, "a1", "b1", "c1", "c2")
    of_a, of_b, of_c, late = await log.pull()
    assert await log.judge("nack", late, seconds=0) == ["ok"]
    assert texts(await log.pull()) == ["c2"]
    verdicts = await log.judge("term", late, of_b, {"ack_id": "x"}, of_a, of_c)
    assert verdicts == ["stale", "ok", "forged", "ok", "ok"]
    await log.done(log.head.all.flush_remote_dead_letters(log.head.all.table.get("work")))
    assert [log.hosts[name].letters for name in "bc"] == [[0], [0]]


async def test_a_verdict_is_answered_once_it_is_committed(log: PartedLog) -> None:
    await filled(log, "b1")
    (given,) = await log.pull()
    judging = asyncio.ensure_future(log.head.all.acks.apply("work", "ack", [given["ack_id"]]))
    # The nodes run, and tell each other nothing of their logs.
    for _ in range(100):
        await asyncio.sleep(0)
    assert isinstance(log.asked[-1][1], Acknowledge)
    assert not judging.done()
    assert await log.done(judging) == ["ok"]


async def test_sums_are_of_all_partitions(log: PartedLog) -> None:
    await filled(log, "a1", "b1", "b2", "c1")
    await log.pull(3)
    shown = await log.done(log.head.all.stats(log.head.all.table.get("work")))
    assert (shown.partitions_count, shown.backlog, shown.in_flight) == (3, 4, 3)
    assert [one.topic for one in shown.partitions] == ["jobs.a", "jobs.b", "jobs.c"]
    assert shown.is_whole


# --- Which record counts. ---


@pytest.mark.parametrize("slot", [A, B, WORK])
async def test_own_records_count_before_starts_and_leases_stay_when_a_slot_moves(
    log: PartedLog, slot: int
) -> None:
    await filled(log, "a1", "a2", "a3", "b1", "b2", "b3")
    given = await log.pull()
    await log.ack(*given[::3])
    await log.move(slot, "c")
    assert not await log.pull()
    await log.ack(*given[1::3])
    await log.rest(LEASE_S + 1)
    assert texts(await log.pull()) == ["a3", "b3"]


async def test_a_part_without_a_record_begins_at_its_start(log: PartedLog) -> None:
    await filled(log, "b1", start="latest")
    await publish(log, "b2")
    await log.move(B, "c")
    assert texts(await log.pull()) == ["b2"]


async def test_a_partition_in_the_slot_of_the_name_goes_on_from_its_progress(
    log: PartedLog,
) -> None:
    log.head.publish("work", "1", "2")
    await log.subscribe("work")
    await log.ack(*await log.pull(1))
    await log.subscribe("work", "jobs.b")
    await log.move(WORK, "c")
    assert texts(await log.pull()) == ["2"]


async def test_a_change_keeps_what_is_settled_and_gives_again_what_is_in_flight(
    log: PartedLog,
) -> None:
    await filled(log, "a1", "a2", "b1", "b2")
    await log.ack(*(await log.pull())[::2])
    await log.subscribe("jobs.*", max_attempts=5)
    assert texts(await log.pull()) == ["a2", "b2"]


@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize(("start_at", "wanted"), [("earliest", ["b1", "b2"]), ("latest", [])])
async def test_a_topic_that_is_removed_and_added_again_begins_anew(
    log: PartedLog, start_at: str, wanted: list[str], has_moved: bool
) -> None:
    await filled(log, "b1", "c1")
    await log.ack(*await log.pull())
    await log.subscribe("jobs.c")
    await publish(log, "b2")
    assert not await log.pull()
    await log.subscribe("jobs.b", "jobs.c", start=start_at)
    if has_moved:
        await log.move(B, "c")
    assert texts(await log.pull()) == wanted


async def test_a_topic_that_is_added_begins_at_the_offsets_of_its_group(log: PartedLog) -> None:
    await publish(log, "b1", "b2", "c1")
    config = SubscriptionConfig(topics=("jobs.b", "jobs.c"), dead_letter="dead")
    log.head.all.put("work", config, offsets=[("jobs.b", 0, 1), ("other", 0, 0)])
    assert texts(await log.pull()) == ["b2"]


async def test_the_ack_of_a_topic_that_was_removed_is_stale(log: PartedLog) -> None:
    await filled(log, "b1", "c1")
    of_b, _ = await log.pull()
    await log.subscribe("jobs.c")
    assert await log.judge("ack", of_b) == ["stale"]


# --- A part comes and goes. ---


async def test_a_consumer_stays_while_its_partition_moves(log: PartedLog) -> None:
    await filled(log, "b1", start="latest")
    for number, to in enumerate("cab", 2):
        waiting = await log.waiting()
        await log.move(B, to)
        await publish(log, f"b{number}")
        assert texts(messages_of(await log.done(waiting))) == [f"b{number}"]


async def test_a_deletion_forgets_the_records_in_all_slots(log: PartedLog) -> None:
    await filled(log, "a1", "a2", "b1", "b2", "c1")
    given = await log.pull()
    await log.ack(given[0], given[2])
    assert await log.judge("extend", given[3], seconds=100) == ["ok"]
    log.head.all.delete("work")
    await log.rest()
    assert not log.records()
    for node in log.nodes.values():
        assert not (node.all.table.loaded or list(node.all.loader.inactive) or node.readers)


async def test_records_that_a_deletion_left_are_forgotten_after_a_minute(log: PartedLog) -> None:
    await filled(log, "b1", "c1")
    await log.ack(*await log.pull())
    log.cut_off("b")
    log.head.all.delete("work")
    await log.rest()
    await log.fail_over("b", "c")
    await log.rest(EARLY_KEPT_S - 1)
    assert revisions(log) == {B: [1]}
    await log.rest(1)
    assert not log.records()


async def test_the_sweep_leaves_the_records_of_a_subscription_that_is_there(log: PartedLog) -> None:
    await filled(log, "b1", "c1")
    await log.ack(*await log.pull())
    await log.subscribe("jobs.c")
    await log.move(B, "c")
    before = log.records()
    await log.rest(EARLY_KEPT_S)
    assert B in before
    assert log.records() == before


async def test_a_node_that_is_the_head_again_knows_that_others_may_have_something(
    log: PartedLog,
) -> None:
    await filled(log, "a1", "b1")
    assert await log.pull()
    await log.move(WORK, "c")
    await log.move(WORK, "a")
    await log.rest(LEASE_S + 1)
    assert texts(await log.pull(wait_s=5)) == ["a1", "b1"]


async def test_leases_of_several_parts_end_at_once_after_these_came_to_the_head(
    log: PartedLog,
) -> None:
    await filled(log, "b1", "c1")
    assert await log.pull()
    given: list[PulledBatch] = []
    live, ask = stream(log, 5)
    outlet = SimpleNamespace(is_open=True, give=given.append)
    await log.move(B, "a")
    await log.move(C, "a")
    waiting = asyncio.ensure_future(live.pull(ask, 3_600, outlet))
    await log.rest()
    await log.rest(LEASE_S + 1)
    assert [texts(messages_of(one)) for one in given] == [["b1", "c1"]]
    waiting.cancel()


async def test_a_verdict_counts_whose_partition_comes_to_the_head_in_the_same_turn(
    log: PartedLog,
) -> None:
    await filled(log, "b1")
    (given,) = await log.pull()
    head = log.head
    log.nodes["b"].give_up()
    log.talk()
    log.agree({C: "c"})
    log.talk()
    outcome, written = head.all.acks.apply_nowait("work", "ack", [given["ack_id"]])
    head.load()
    assert written is not None
    began_s = log.time()
    await log.done(written)
    assert outcome == ["ok"]
    assert log.time() - began_s < LEADER_WORD_S / 2


@pytest.mark.parametrize("giver", ["a", "b"])
async def test_a_pull_does_not_wait_at_a_node_that_has_given_away_the_slot(
    log: PartedLog, giver: str
) -> None:
    await filled(log, f"{giver}1")
    slot = SLOTS[NAMES.index(giver)]
    log.nodes[giver].succession.lead(log.nodes[giver].led - {slot})
    live, ask = stream(log, 5)
    pulling = asyncio.ensure_future(live.pull(ask, 0))
    await log.rest()
    began_s = log.time()
    await log.move(slot, "c")
    assert texts(messages_of(await log.done(pulling))) == [f"{giver}1"]
    assert log.time() - began_s < LEADER_WORD_S / 2


# --- Streams, and who settles. ---


async def test_what_a_stream_has_unsettled_at_other_nodes_counts_against_its_credit(
    log: PartedLog,
) -> None:
    await filled(log, "a1", "b1", "b2", "c1", "c2")
    live, ask = stream(log, 4)
    given = messages_of(await log.done(live.pull(ask, 60)))
    assert len(given) == 4
    more = asyncio.ensure_future(live.pull(ask, 60))
    await log.rest(5)
    assert not more.done()
    await log.ack(given[-1])
    assert len(messages_of(await log.done(more))) == 1
    assert live.credit(ask)[0] == 0


@pytest.mark.parametrize("how", ["lease", "leader"])
async def test_a_stream_has_its_credit_again_after_the_end_of_a(log: PartedLog, how: str) -> None:
    await filled(log, "b1")
    live, ask = stream(log, 1)
    assert await log.done(live.pull(ask, 60))
    more = asyncio.ensure_future(live.pull(ask, 60))
    await (log.rest(LEASE_S) if how == "lease" else log.fail_over("b", "c"))
    assert texts(messages_of(await log.done(more))) == ["b1"]


@pytest.mark.parametrize("is_sent", [False, True])
async def test_what_is_settled_by_being_sent_comes_again_unless_it_was(
    log: PartedLog, is_sent: bool
) -> None:
    await filled(log, "a1", "b1", "c1", ack="auto")
    live, ask = stream(log, 2)
    first = texts(messages_of(await log.done(live.pull(ask, 60))))
    assert len(first) == 2
    if is_sent:
        log.head.all.acks.sent(live, ask)
    await log.rest()
    await log.rest(LEASE_S)
    assert {"a1", "b1", "c1"} - set(texts(await log.pull())) == set(first if is_sent else ())


async def test_without_acks_a_message_is_settled_for_good_before_it_leaves_its_part(
    log: PartedLog,
) -> None:
    await filled(log, "b1", "b2", ack="none")
    assert texts(await log.pull(1)) == ["b1"]
    await log.fail_over("b", "c")
    await log.rest(LEASE_S + 1)
    assert texts(await log.pull()) == ["b2"]


@pytest.mark.parametrize("ack", ["explicit", "auto"])
async def test_who_stalls_a_part_is_disconnected_by_the_head(log: PartedLog, ack: str) -> None:
    await filled(log, "b1", "b2", max_in_flight=1, on_full="disconnect", ack=ack)
    live, ask = stream(log, 5)
    _, other = stream(log, 5)
    closed: list[str] = []
    live.connections[ask.consumer] = lambda: closed.append("stalls")
    live.connections[other.consumer] = lambda: closed.append("other")
    assert await log.done(live.pull(ask, 60))
    await log.rest(LEASE_S - 1)
    assert not closed
    await log.until(lambda: closed)
    assert (closed, live.disconnected) == (["stalls"], 1)


@pytest.mark.parametrize("asks", ["when it is woken", "before the head has heard"])
async def test_who_stalls_a_part_is_not_given_its_message_again(log: PartedLog, asks: str) -> None:
    await filled(log, "b1", max_in_flight=1, on_full="disconnect")
    live, ask = stream(log, 5)
    if asks == "before the head has heard":
        # Nobody asks what such a consumer has.
        ask = replace(ask, is_stream=False)
    assert await log.done(live.pull(ask, 60))
    if asks == "before the head has heard":
        await log.rest(LEASE_S + 1)
    again = asyncio.ensure_future(live.pull(ask, 60 if asks == "when it is woken" else 0))
    live.connections[ask.consumer] = partial(asyncio.get_running_loop().call_soon, again.cancel)
    await log.rest(LEASE_S + 1 if asks == "when it is woken" else 1)
    assert again.cancelled()
    assert [message["attempt"] for message in await log.pull()] == [2]


@pytest.mark.parametrize("other", ["lost", "next"])
async def test_a_part_settles_only_what_was_sent(log: PartedLog, other: str) -> None:
    await filled(log, "b1", ack="auto")
    live, ask = stream(log, 5)
    if other == "lost":
        log.loses = Pull
        assert not await log.done(live.pull(ask, 0.01))
        await publish(log, "b2")
    (sent,) = texts(messages_of(await log.done(live.pull(ask, 60))))
    if other == "next":
        await publish(log, "b2")

    async def go_on() -> None:
        log.head.all.acks.sent(live, ask)
        await live.pull(ask, 0)

    await log.done(go_on())
    await log.rest(LEASE_S)
    assert {"b1", "b2"} - set(texts(await log.pull())) == {sent}


async def test_the_next_leader_is_asked_for_what_the_last_one_had_settled_in_vain(
    log: PartedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    await filled(log, "b1", ack="auto")
    live, ask = log.head.all.ask("work", "json", messages_max=100, bytes_max=1 << 20)
    assert await log.done(live.pull(ask, 0))
    # It answers its head, and nobody gets what it writes.
    log.cut_off("b")
    monkeypatch.setattr(log, "are_linked", lambda *_: True)
    log.head.all.acks.sent(live, ask)
    waiting = await log.waiting()
    await log.rest(LEASE_S)
    await log.fail_over("b", "c")
    assert texts(messages_of(await log.done(waiting))) == ["b1"]


async def test_what_is_asked_for_before_its_head_serves_is_settled_by_being_sent(
    log: PartedLog,
) -> None:
    await publish(log, "a1")
    log.head.subscribe("work", "jobs.a", ack="auto")
    live, ask = stream(log, 5)
    pulling = asyncio.ensure_future(live.pull(ask, 60))
    await asyncio.sleep(0)
    assert not live.scope
    assert await log.done(pulling)
    log.head.all.acks.sent(live, ask)
    await log.rest(LEASE_S)
    assert not await log.pull()


# --- Seeks, and large answers. ---


@pytest.mark.parametrize(
    ("to", "wanted"),
    [
        ("earliest", ["a1", "a2", "b1", "b2", "c1"]),
        ("latest", []),
        ("time:1960-01-01T00:00:00Z", ["a1", "a2", "b1", "b2", "c1"]),
        ("time:2100-01-01T00:00:00Z", []),
        ([("jobs.a", 0, 1), ("jobs.b", 0, 1)], ["a2", "b2"]),
    ],
)
async def test_a_seek_moves_the_partitions_of_all_leaders_for_good(
    log: PartedLog, to: Any, wanted: list[str]
) -> None:
    await filled(log, "a1", "a2", "b1", "b2", "c1")
    given = await log.pull()
    await seek(log, to)
    await log.fail_over("b", "c")
    assert await log.judge("ack", given[0], given[2]) == ["stale", "stale"]
    assert texts(await log.pull()) == wanted


async def test_a_seek_of_many_partitions_takes_several_questions(
    log: PartedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sprawl.delivery.remote_shards.PART_POSITIONS_MAX", 1)
    await log.move(C, "b")
    await filled(log, "b1", "c1", start="latest")
    waiting = await log.waiting()
    await seek(log, "earliest")
    assert sum(isinstance(question, Seek) for _, question in log.asked) == 2
    given = messages_of(await log.done(waiting)) + await log.pull()
    assert sorted(texts(given)) == ["b1", "c1"]


async def test_who_waits_gets_the_messages_of_a_seek_whose_caller_has_gone(log: PartedLog) -> None:
    await filled(log, "b1", start="latest")
    waiting = await log.waiting()
    seeking = log.head.all.seek("work", "earliest")
    assert seeking is not None
    task = asyncio.ensure_future(seeking)
    await log.until(lambda: isinstance(log.asked[-1][1], Seek))
    assert task.cancel()
    assert texts(messages_of(await log.done(waiting))) == ["b1"]


async def test_messages_above_the_bound_of_an_answer_come_in_several(
    log: PartedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sprawl.delivery.local_shards.PART_ANSWER_BYTES_MAX", 1_000)
    payloads = ["b1" * 700, "b2" * 700]
    await filled(log, *payloads)
    assert texts(await log.pull()) == payloads
    rests = [question for _, question in log.asked if isinstance(question, NextChunk)]
    assert len(rests) >= 2
    with pytest.raises(Unavailable):
        await log.hosts["b"].answer(encode((Address(0, 1, b""), rests[0])))


# --- Failures. ---


async def test_the_next_leader_of_a_partition_goes_on_with_its_records(log: PartedLog) -> None:
    await filled(log, "b1", "b2", "b3")
    done, late, _ = await log.pull()
    await log.ack(done)
    log.cut_off("b")
    await publish(log, "a1", "c1")
    others = await log.pull()
    assert texts(others) == ["a1", "c1"]
    await log.fail_over("b", "c")
    await log.ack(late, *others)
    waiting = await log.waiting()
    await log.rest(LEASE_S)
    assert texts(messages_of(await log.done(waiting))) == ["b3"]


async def test_what_is_in_flight_stays_so_when_the_head_ends(log: PartedLog) -> None:
    await filled(log, "b1", "b2", "c1")
    first, _, last = await log.pull()
    await log.fail_over("a", "c")
    assert log.head.name == "c"
    waiting = await log.waiting()
    await log.ack(first, last)
    assert not waiting.done()
    await log.rest(LEASE_S)
    assert texts(messages_of(await log.done(waiting))) == ["b2"]


async def test_a_pull_that_finds_nothing_while_a_part_is_not_there_is_refused_after_a_second(
    log: PartedLog,
) -> None:
    await filled(log, "b1")
    log.cut_off("b")
    began_s = log.time()
    with pytest.raises(Unavailable) as refusal:
        await log.pull()
    assert refusal.value.code == "no_leader"
    assert log.time() - began_s == pytest.approx(LEADER_WORD_S, abs=0.2)


async def test_who_waits_gets_the_messages_of_a_part_that_is_back(log: PartedLog) -> None:
    await filled(log, "b1")
    log.cut_off("b")
    waiting = await log.waiting()
    await log.rest(5)
    log.apart.clear()
    assert texts(messages_of(await log.done(waiting))) == ["b1"]


async def test_a_verdict_waits_for_the_next_leader(log: PartedLog) -> None:
    await filled(log, "b1", "b2")
    first, second = await log.pull()
    await log.ack(first)
    log.cut_off("b")
    judging = asyncio.ensure_future(log.head.all.acks.apply("work", "ack", [second["ack_id"]]))
    await log.rest()
    await log.fail_over("b", "c")
    assert await log.done(judging) == ["ok"]


@pytest.mark.parametrize(
    ("others", "error", "code"),
    [("", Unavailable, "no_leader"), ("a", Timeout, "leader_lost"), ("c", Timeout, "leader_lost")],
)
@pytest.mark.parametrize("what", ["verdict", "seek"])
async def test_without_a_part_it_is_told_whether_something_may_have_been_done(
    log: PartedLog, what: str, others: str, error: type[Unavailable | Timeout], code: str
) -> None:
    await filled(log, "b1", *others)
    given = await log.pull()
    log.cut_off("b")
    began_s = log.time()
    with pytest.raises(error) as refusal:
        await (log.judge("ack", *given) if what == "verdict" else seek(log, "earliest"))
    assert refusal.value.code == code
    assert log.time() - began_s == pytest.approx(PART_WAIT_S, abs=0.2)


async def test_a_verdict_whose_answer_is_lost_is_not_said_again(log: PartedLog) -> None:
    await filled(log, "b1")
    given = await log.pull()
    log.loses = Acknowledge
    with pytest.raises(Timeout):
        await log.judge("ack", *given)
    assert sum(isinstance(question, Acknowledge) for _, question in log.asked) == 1


async def test_sums_without_a_part_are_estimates(log: PartedLog) -> None:
    await filled(log, "a1", "b1", "c1")
    log.cut_off("b")
    shown = await log.done(log.head.all.stats(log.head.all.table.get("work")))
    assert [one.topic for one in shown.partitions] == ["jobs.a", "jobs.c"]
    assert {"backlog", "in_flight"} <= set(shown.estimated)


async def test_a_node_that_gets_slots_while_sums_are_made_is_counted_once(log: PartedLog) -> None:
    await filled(log, "a1", "b1", "c1")
    log.cut_off("b")
    showing = asyncio.ensure_future(log.head.all.stats(log.head.all.table.get("work")))
    await log.rest()
    await log.fail_over("b", "c")
    shown = await log.done(showing)
    assert (shown.partitions_count, shown.backlog, shown.is_whole) == (3, 3, True)


async def test_messages_of_an_answer_that_is_lost_come_again_when_their_leases_end(
    log: PartedLog,
) -> None:
    await filled(log, "b1")
    log.loses = Pull
    waiting = await log.waiting()
    await log.rest(LEASE_S - 1)
    assert not waiting.done()
    assert texts(messages_of(await log.done(waiting))) == ["b1"]


@pytest.mark.parametrize("what", ["change", "deletion"])
async def test_no_part_goes_by_what_is_cut(log: PartedLog, what: str) -> None:
    await filled(log, "a1", "a2", "b1", "b2")
    given = await log.pull()
    await log.ack(*given[::2])
    await log.rest()
    log.cut_off("a")
    if what == "change":
        log.head.subscribe("work", "jobs.c")
    else:
        log.head.all.delete("work")
    await log.rest()
    await log.fail_over("a", "c")
    await log.ack(*given[1::2])
    await publish(log, "a3", "b3")
    assert texts(await log.pull()) == ["a3", "b3"]


async def test_a_part_ends_leases_while_its_head_is_not_there(log: PartedLog) -> None:
    await filled(log, "b1", max_attempts=1)
    assert await log.pull()
    log.cut_off("a")
    await log.rest()
    await log.rest(LEASE_S)
    (part,) = log.nodes["b"].all.scheduler.active
    assert [dead[2] for dead in part.native.dead(9)] == [0]


@pytest.mark.parametrize(("revision", "slots"), [(2, [B]), (1, [B, C]), (0, [B])])
async def test_a_part_does_nothing_unless_it_has_the_revision_and_all_slots(
    log: PartedLog, revision: int, slots: list[int]
) -> None:
    await filled(log, "b1")
    address = Address(log.head.all.table.get("work").number, revision, slot_bits(slots_of(slots)))
    take = Pull(1, "json", 9, 1 << 20, LEASE_S * SECOND_NS)
    with pytest.raises(Unavailable):
        await log.done(log.hosts["b"].answer(encode((address, take))))
    assert texts(await log.pull()) == ["b1"]


async def test_a_question_of_another_revision_loads_nothing(log: PartedLog) -> None:
    await filled(log, "b1")
    address = Address(log.head.all.table.get("work").number, 2, slot_bits(slots_of([B])))
    with pytest.raises(Unavailable):
        await log.done(log.hosts["b"].answer(encode((address, Poll()))))
    assert not log.nodes["b"].all.table.loaded


_ADDRESS: Final = [1, 1, b"\1", False]


@pytest.mark.parametrize(
    "said",
    [
        [_ADDRESS],
        [_ADDRESS, [0]],
        [_ADDRESS, [9]],
        [_ADDRESS, [4, "more"]],
        [[-1, 1, b"", False], [4]],
        [[1, 2**32, b"", False], [4]],
        [[1, 1, bytes(513), False], [4]],
        [_ADDRESS, [1, 2**32, "json", 1, 1, 1]],
        [_ADDRESS, [1, 1, "xml", 1, 1, 1]],
        [_ADDRESS, [1, 1, "json", 0, 1, 1]],
        [_ADDRESS, [1, 1, "json", 1, 1, 2**63]],
        [_ADDRESS, [2, "ack", ["id"], 1.0, ""]],
        [_ADDRESS, [2, "extend", ["id"], None, ""]],
        [_ADDRESS, [2, "nack", ["id"], float("nan"), ""]],
        [_ADDRESS, [2, "nack", ["id"], 1e30, ""]],
        [_ADDRESS, [7, [[[1, 2**16], 0, 0]]]],
    ],
    ids=lambda said: repr(said)[-40:],
)
async def test_what_no_head_asks_is_refused(log: PartedLog, said: list[object]) -> None:
    with pytest.raises(LinkBroken):
        await log.hosts["b"].answer(encode(said))


# --- Retention. ---


async def held(log: PartedLog) -> list[int]:
    """How many messages of `jobs.b` each node has."""
    await log.rest(1)
    return [node.kept("jobs.b") for node in log.nodes.values()]


async def test_retention_goes_by_the_records_of_the_parts_on_every_node(log: PartedLog) -> None:
    log.nodes["b"].engine.topic_put("jobs.b", {"retention": {"count": 1}})
    await log.subscribe("jobs.b", hold_retention=True)
    await publish(log, "b1", "b2", "b3", "b4")
    given = await log.pull()
    assert await held(log) == [4, 4, 4]
    await log.ack(given[0], given[2])
    assert await held(log) == [3, 3, 3]
    await log.move(B, "c")
    await log.subscribe("jobs.b", hold_retention=True, max_attempts=5)
    assert await held(log) == [3, 3, 3]
    log.head.all.delete("work")
    assert await held(log) == [1, 1, 1]


async def test_retention_goes_by_records_that_came_before_their_configuration(
    log: PartedLog,
) -> None:
    log.nodes["b"].engine.topic_put("jobs.b", {"retention": {"count": 1}})
    await log.rest()
    # The node c hears of the partition, and not of the name.
    log.apart.add("ac")
    log.nodes["c"].succession.suspend_retention()
    log.agree(log.leads)
    await log.subscribe("jobs.b", hold_retention=True)
    await publish(log, "b1", "b2", "b3", "b4")
    await log.ack(*await log.pull(2))
    assert (await held(log))[1:] == [2, 4]
    assert not log.nodes["c"].all.registry
    log.apart.clear()
    await log.rest()
    assert await held(log) == [2, 2, 2]


async def test_retention_goes_by_records_that_came_with_their_topic(log: PartedLog) -> None:
    await log.subscribe("jobs.b", hold_retention=True)
    log.cut_off("c")
    log.nodes["b"].engine.topic_put("jobs.b", {"retention": {"count": 1}})
    await publish(log, "b1", "b2", "b3", "b4")
    await log.ack(*await log.pull(2))
    log.apart.clear()
    await log.rest()
    assert await held(log) == [2, 2, 2]


# --- Beside earlier versions, and alone. ---


async def test_nothing_is_in_parts_while_a_member_knows_none(start: Start) -> None:
    log = await start(in_parts=False)
    await filled(log, "b1")
    await log.ack(*await log.pull())
    with pytest.raises(Conflict) as refusal:
        await log.head.succession.finish()
    await log.rest()
    assert refusal.value.code == "older_version"
    assert revisions(log) == {WORK: [0]}
    assert IN_PARTS_KEY not in log.found()
    assert not log.asked
    assert not any(node.is_noted_in_parts for node in log.nodes.values())


async def finish(log: PartedLog) -> None:
    log.head.succession.older_than_parts = tuple
    assert await log.done(log.head.succession.finish())


async def test_dividing_keeps_leases_and_consumers(start: Start) -> None:
    log = await start(in_parts=False)
    await filled(log, "a1", "a2", "a3", "b1", "b2", "b3")
    await log.ack(*(first := await log.pull())[::3])
    await publish(log, "b4")
    (unwritten,) = await log.pull()
    waiting = await log.waiting()
    await finish(log)
    live = log.head.all.table.get("work")
    await log.until(lambda: live.revision)
    # The parts do not serve yet.
    await log.ack(*first[1::3], unwritten)
    await publish(log, "b5")
    (new,) = messages_of(await log.done(waiting))
    assert new["payload"] == "b5"
    await log.ack(new)
    assert not await log.pull()
    await log.rest(LEASE_S + 1)
    assert texts(await log.pull()) == ["a3", "b3"]
    assert revisions(log) == {WORK: [0, 0], A: [1], B: [1]}
    assert all(node.is_noted_in_parts for node in log.nodes.values())
    assert not await log.head.succession.finish()


async def test_one_that_cannot_be_divided_goes_on_and_holds_up_no_other(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = await start(in_parts=False)
    await filled(log, "b1", dead_letter="long" * 20)
    log.head.subscribe("mail", "jobs.*")
    size = max(len(value) for key, value in log.records()[WORK].items() if is_config(key))
    monkeypatch.setattr("sprawl.delivery.records.TOPIC_STATE_BYTES_MAX", size)
    await finish(log)
    await log.rest()
    assert [log.head.all.table.get(name).revision for name in ("work", "mail")] == [0, 1]
    assert texts(await log.pull()) == ["b1"]


class _Written:
    """A log of which only the newest record of each key is kept, and that ends after so many appends."""

    def __init__(self, found: dict[bytes, bytes], appends: int) -> None:
        self.found = dict(found)
        self._appends = appends

    def record_subscriptions(self, slot: int, records: Any, now_ns: int) -> int:
        for key, value in records:
            self._appends -= 1
            if self._appends < 0:
                break
            if value is None:
                del self.found[key]
            else:
                self.found[key] = value
        return 0

    def start(self, is_known: Callable[[int], bool]) -> dict[bytes, bytes]:
        """What a node alone takes up."""
        for key in stale_progress(self.found, is_known):
            del self.found[key]
        return load_standalone(dict(self.found), Records(self, has_disk=True, now_ns=int))


async def test_a_node_alone_takes_the_parts_back_to_the_name_wherever_its_start_ends(
    log: PartedLog,
) -> None:
    await filled(log, "a1", "b1", "c1", start="latest")
    await publish(log, "a2", "a3", "b2", "b3")
    given = await log.pull()
    await log.ack(given[0], given[2])
    await publish(log, "c2")
    engine, found = log.head.engine, log.found()
    for appends in range(11):
        cut = _Written(found, appends)
        cut.start(engine.is_known)
        written = _Written(cut.found, 100)
        taken = written.start(engine.is_known)
        records = Records(written, has_disk=False, now_ns=int)
        alone = Subscriptions(engine, taken, records, now_ns=lambda: log.now_ns)
        live, ask = alone.ask("work", "json", messages_max=9, bytes_max=1 << 20)
        assert texts(messages_of(live.take(ask))) == ["a3", "b3", "c2"]
        own, _ = by_slot(written.found)
        assert {slot: sorted(key[:1] for key in of) for slot, of in own.items()} == {
            WORK: [b"p", b"p", b"p", b"s"]
        }
        assert read_records(own[WORK]) == read_records(taken)
        assert [stored_of(of).revision for key, of in own[WORK].items() if is_config(key)] == [0]
