"""Subscriptions over topics that other nodes lead, and what retention leaves of them on every replica."""

import asyncio
import json
import struct
from functools import partial
from itertools import accumulate

import pytest

from sprawl._native import decode_envelopes, topic_id_text
from sprawl.broker.await_offset import AHEAD, await_offset
from sprawl.broker.dead_letter import store_dead_letters
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.group_offsets import await_replicated, clamp_offsets
from sprawl.clock import SECOND_NS
from sprawl.delivery.groups import subscription_of
from sprawl.delivery.records import progress_place, slot_of_subscription, split_key
from sprawl.errors import InvalidRequest, NotFound, Unavailable
from sprawl.limits import EARLY_KEPT_S
from tests.unit.delivery.shared_log import NAMES, Node, SharedLog, elsewhere

WAIT_S = 60
JOBS = elsewhere("jobs")
WORK = slot_of_subscription("work")


def test_a_pattern_has_the_topics_of_all_leaders() -> None:
    log = SharedLog({elsewhere("jobs.b"): "b", elsewhere("jobs.c"): "c"})
    home = log.nodes["a"]
    home.subscribe("work", "jobs.*")
    for name, node in log.nodes.items():
        node.publish(f"jobs.{name}", f"of {name}")
    log.talk()
    assert sorted(home.texts("work")) == ["of a", "of b", "of c"]


def test_a_topic_that_a_batch_makes_is_known_before_its_messages() -> None:
    log = SharedLog({JOBS: "b"})
    home = log.nodes["a"]
    home.subscribe("work", "jobs")
    log.nodes["b"].publish_batch("jobs", "one", "two")
    log.talk()
    assert home.texts("work") == ["one", "two"]


async def test_who_waits_is_woken_by_what_another_leader_has_committed() -> None:
    log = SharedLog({JOBS: "b"})
    home = log.nodes["a"]
    home.subscribe("work", "jobs")
    live, ask = home.all.ask("work", "json", messages_max=1, bytes_max=1 << 20)
    for text in ("the first of its topic", "another"):
        waiting = asyncio.ensure_future(live.pull(ask, WAIT_S))
        await asyncio.sleep(0)
        log.nodes["b"].publish("jobs", text)
        log.talk()
        given = await waiting
        assert given is not None
        assert json.loads(given.data)["payload"] == text


@pytest.mark.parametrize("known", [0, 1, 3])
async def test_a_new_home_goes_on_where_the_last_one_was_with_topics_that_come_later(
    known: int,
) -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, heir = log.nodes.values()
    home.subscribe("work", "jobs")
    texts = [str(number) for number in range(5)]
    leader.publish("jobs", *texts[:known])
    log.talk()
    # The heir hears no more of that leader, only that some of its messages were settled.
    leader.publish("jobs", *texts[known:])
    log.talk("bc")
    given = home.take("work")
    assert [message["payload"] for message in given] == texts
    await home.ack("work", given[0], given[2], given[4])
    log.talk("bc")
    log.agree({JOBS: "b"}, home="c")
    log.talk("bc")
    heir.load()
    # The leases of the others are over.
    log.now_ns += 31 * SECOND_NS
    before = heir.texts("work")
    log.talk()
    leader.publish("jobs", "new")
    log.talk()
    assert before + heir.texts("work") == ["1", "3", "new"]
    assert heir.all.table.get("work").native.lost == 0


async def test_a_dead_letter_waits_for_its_message() -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, heir = log.nodes.values()
    home.subscribe("work", "jobs")
    leader.publish("jobs", "bad")
    log.talk("bc")
    (bad,) = home.take("work")
    assert await home.all.acks.apply("work", "term", [bad["ack_id"]]) == ["ok"]
    log.talk("bc")
    log.agree({JOBS: "b"}, home="c")
    log.talk("bc")
    heir.load()
    log.talk()
    native = heir.all.table.get("work").native
    ((topic_id, partition, offset, _, is_terminated),) = native.dead(9)
    assert is_terminated
    assert not native.is_ahead(topic_id, partition, offset)
    assert native.is_ahead(topic_id, partition, offset + 1)


async def test_what_was_given_up_needs_no_consumer_to_become_a_dead_letter() -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, heir = log.nodes.values()
    home.subscribe("work", "jobs")
    leader.publish("jobs", "bad")
    log.talk("bc")
    assert await home.all.acks.apply("work", "term", [home.take("work")[0]["ack_id"]]) == ["ok"]
    log.talk("bc")
    log.agree({JOBS: "b"}, home="c")
    log.talk("bc")
    heir.load()
    live = heir.all.table.get("work")
    for _ in range(3):
        log.now_ns += SECOND_NS
        heir.all.tick()
    assert not live.native.dead(9), "its topic is not known here yet"
    log.talk()
    # Those are looked through for dead letters.
    assert live in heir.all.scheduler.active
    assert live.native.dead(9)


async def test_dead_records_of_a_deleted_topic_hold_up_nothing() -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, _ = log.nodes.values()
    home.subscribe("work", "jobs")
    leader.publish("jobs", "bad")
    log.talk()
    assert await home.all.acks.apply("work", "term", [home.take("work")[0]["ack_id"]]) == ["ok"]
    live = home.all.table.get("work")
    dead = live.native.dead(9)
    assert len(dead) == 1
    assert leader.engine.topic_delete("jobs", log.now_ns)
    log.talk()
    storing = store_dead_letters(home.engine, DiskWaits(), live, dead, log.now_ns, pytest.fail)
    # It ends in its first step: the letters of all subscriptions are stored one after another.
    with pytest.raises(StopIteration):
        storing.send(None)
    assert not live.native.dead(9)


async def test_progress_in_a_topic_that_never_comes_is_forgotten() -> None:
    log = SharedLog({})
    home = log.nodes["a"]
    home.subscribe("work", "jobs")
    home.publish("jobs", "done")
    log.talk()
    await home.ack("work", *home.take("work"))
    log.talk()

    def progress() -> dict[bytes, bytes | None]:
        records = home.replicas.unsealed_subscriptions()
        assert records is not None
        return {key: value for key, value in records if progress_place(split_key(key)[1])}

    ((key, value),) = progress().items()
    assert value is not None
    # The same of a topic that was deleted long ago.
    number, topic_id, partition = struct.unpack(">QQH", key[4:])
    gone = key[:3] + struct.pack(">cQQH", b"p", number, topic_id + 1, partition)
    home.engine.record_subscriptions(WORK, [(gone, value)], log.now_ns)
    log.talk()
    home.give_up()
    home.load()
    for seconds, left in ((EARLY_KEPT_S - 1, value), (1, None)):
        log.now_ns += seconds * SECOND_NS
        home.all.tick()
        log.talk()
        assert progress() == {key: value, gone: left}


def test_offsets_that_another_node_has_yet_to_give_are_ahead() -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, _ = log.nodes.values()
    home.subscribe("work", "jobs")
    leader.publish("jobs", "one")
    log.talk()
    home.all.seek("work", [("jobs", 0, 1)])
    with pytest.raises(InvalidRequest, match="offset 2 of partition 0 of jobs is above its end 1"):
        home.all.seek("work", [("jobs", 0, 2)])


async def test_an_offset_is_reached_once_its_leader_tells_of_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, _ = log.nodes.values()
    home.subscribe("work", "jobs")
    leader.publish("jobs", "one")
    log.talk()
    leader.publish("jobs", "two", "three")
    reaching = asyncio.ensure_future(
        await_offset(home.engine, lambda: home.all.seek("work", [("jobs", 0, 2)]))
    )
    await asyncio.sleep(0)
    log.talk()
    await reaching
    assert home.texts("work") == ["three"]

    monkeypatch.setattr("sprawl.broker.await_offset.LEADER_WORD_S", 0)
    for start in ("offset:4", [("jobs", 0, 4)]):
        with pytest.raises(InvalidRequest, match="above its end 3"):
            await await_offset(home.engine, partial(home.all.seek, "work", start))
    log.agree({JOBS: "b"})
    with pytest.raises(Unavailable, match="leader is unreachable"):
        await await_offset(home.engine, partial(home.all.seek, "work", [("jobs", 0, 4)]))


async def test_an_offset_that_nobody_gave_is_looked_for_a_few_times(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("sprawl.broker.await_offset.LEADER_WORD_S", 0.3)
    home = SharedLog({JOBS: "b"}).nodes["a"]
    looks = 0

    def look() -> None:
        nonlocal looks
        looks += 1
        raise InvalidRequest("it is ahead", code=AHEAD)

    with pytest.raises((InvalidRequest, Unavailable)):
        await await_offset(home.engine, look)
    assert 1 < looks < 12


async def test_a_group_goes_on_where_it_was_once_that_is_known(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, _ = log.nodes.values()
    name = subscription_of("readers")
    home.subscribe(name, "jobs")
    leader.publish("jobs", "one")
    log.talk()
    leader.publish("jobs", "two", "three")
    hearing = asyncio.ensure_future(await_replicated(home.engine, [("jobs", 0, 2)]))
    await asyncio.sleep(0)
    assert not hearing.done()
    log.talk()
    await hearing
    home.all.seek(name, clamp_offsets(home.engine, [("jobs", 0, 2)]))
    assert home.texts(name) == ["three"]

    monkeypatch.setattr("sprawl.broker.await_offset.LEADER_WORD_S", 0)
    await await_replicated(home.engine, [("jobs", 0, 9)])
    home.all.seek(name, clamp_offsets(home.engine, [("jobs", 0, 9)]))
    leader.publish("jobs", "four")
    log.talk()
    assert home.texts(name) == ["four"]


def test_a_node_that_catches_up_does_not_have_all() -> None:
    log = SharedLog({JOBS: "b"})
    _, leader, behind = log.nodes.values()
    log.talk()
    leader.publish("jobs", *"0123")
    log.talk("ac", "bc")
    log.agree({JOBS: "b"})
    log.talk("bc")
    asked = behind.replicas.have(1)
    assert asked is not None
    leader.hear(2, asked)
    run = leader.replicas.feed(2, 100)
    assert run is not None
    behind.hear(1, run)
    assert not behind.engine.has_all
    log.talk()
    assert behind.engine.has_all


def test_subscriptions_that_went_to_another_node_are_not_taken_for_deleted() -> None:
    log = SharedLog({})
    home = log.nodes["a"]
    home.subscribe("work", "jobs")
    home.give_up()
    with pytest.raises(Unavailable) as refused:
        home.all.seek("work", "latest")
    assert refused.value.code == "no_leader"
    log.talk()
    home.load()
    home.all.seek("work", "latest")
    with pytest.raises(NotFound):
        home.all.seek("other", "latest")


async def test_progress_beyond_the_end_goes_back_to_it() -> None:
    """A start skipped offsets, a subscription passed over them, and the next leader has not skipped them."""
    log = SharedLog({})
    home = log.nodes["a"]
    home.subscribe("work", "jobs", "more")
    home.publish("jobs", "1")
    home.publish("more", *"234")
    log.talk()
    await home.ack("work", *home.take("work"))
    log.talk()
    records = home.replicas.unsealed_subscriptions()
    assert records is not None
    progress = {
        topic_id_text(place[1]): (key, value)
        for key, value in records
        if (place := progress_place(split_key(key)[1]))
    }
    jobs, more = home.engine.topic_get("jobs"), home.engine.topic_get("more")
    assert jobs is not None and more is not None
    key, ahead = progress[jobs["topic_id"]][0], progress[more["topic_id"]][1]
    home.engine.record_subscriptions(WORK, [(key, ahead)], log.now_ns)
    log.talk()
    home.give_up()
    home.load()
    home.publish("jobs", "5")
    log.talk()
    assert home.texts("work") == ["5"]


def test_what_another_slot_has_open_keeps_no_home_from_loading() -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, heir = log.nodes.values()
    home.subscribe("work", "jobs")
    leader.publish("jobs", "one")
    log.talk()
    log.agree({JOBS: "b"}, home="c")
    log.talk()
    # Of this it hears, and not that it is committed.
    leader.publish("jobs", "two")
    leader.turn()
    runs = leader.replicas.feed(2, 1 << 20)
    assert runs is not None
    heir.hear(1, runs)
    assert heir.replicas.awaited_bytes > 0
    heir.load()
    assert heir.texts("work") == ["one"]


def test_the_latest_message_is_one_that_no_leader_takes_back() -> None:
    log = SharedLog({})
    home = log.nodes["a"]
    home.publish("jobs", "old")
    log.talk()
    home.publish("jobs", "not committed")
    home.turn()
    home.subscribe("work", "jobs", start="latest")
    log.talk()
    assert home.texts("work") == ["not committed"]


def _held(log: SharedLog, *nodes: Node) -> set[int]:
    """How many messages of the topic are left on nodes, which retention takes but for one."""
    log.talk()
    for node in nodes:
        node.all.tick()
    return {node.kept("jobs") for node in nodes}


async def test_no_replica_takes_what_is_not_settled() -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, heir = log.nodes.values()
    leader.engine.topic_put("jobs", {"retention": {"count": 1}})
    log.talk()
    home.subscribe("work", "jobs", hold_retention=True)
    log.talk()
    leader.publish("jobs", *"01234")
    assert _held(log, *log.nodes.values()) == {5}
    given = home.take("work")
    await home.ack("work", *given[:2])
    assert _held(log, *log.nodes.values()) == {3}
    # Neither does a new home, nor the one before.
    home.give_up()
    log.agree({JOBS: "b"}, home="c")
    log.talk()
    heir.load()
    leader.publish("jobs", *"56")
    assert _held(log, *log.nodes.values()) == {5}
    log.now_ns += 60 * 10**9
    given = heir.take("work")
    assert [message["payload"] for message in given] == list("23456")
    await heir.ack("work", *given)
    assert _held(log, *log.nodes.values()) == {1}


async def test_a_pause_changes_nothing_for_those_who_hold() -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, _ = log.nodes.values()
    leader.engine.topic_put("jobs", {"retention": {"count": 1}})
    home.subscribe("work", "jobs", hold_retention=True)
    log.talk()
    leader.publish("jobs", *"01234")
    log.talk()
    readers = leader.readers
    assert len(readers) == 1
    for is_paused in (True, False):
        home.all.pause("work", is_paused=is_paused)
        assert _held(log, *log.nodes.values()) == {5}
        assert leader.readers == readers
    await home.ack("work", *home.take("work"))
    assert _held(log, *log.nodes.values()) == {1}


@pytest.mark.parametrize("how", ["deleted", "changed"])
def test_a_subscription_lets_go_on_every_replica(how: str) -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, _ = log.nodes.values()
    leader.engine.topic_put("jobs", {"retention": {"count": 1}})
    home.subscribe("work", "jobs", hold_retention=True)
    log.talk()
    leader.publish("jobs", *"01234")
    assert _held(log, *log.nodes.values()) == {5}
    if how == "deleted":
        home.all.delete("work")
    else:
        home.subscribe("work", "jobs")
    assert _held(log, *log.nodes.values()) == {1}


async def test_one_that_begins_to_hold_tells_how_far_it_came() -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, _ = log.nodes.values()
    home.subscribe("work", "jobs")
    leader.publish("jobs", *"01234")
    log.talk()
    await home.ack("work", *home.take("work")[:2])
    log.talk()
    home.subscribe("work", "jobs", hold_retention=True)
    log.talk()
    leader.engine.topic_put("jobs", {"retention": {"count": 1}})
    assert _held(log, *log.nodes.values()) == {3}


def test_a_replica_that_starts_takes_nothing_until_it_knows_who_holds() -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, _ = log.nodes.values()
    home.subscribe("work", "jobs", hold_retention=True)
    leader.publish("jobs", *"01234")
    home.publish("free", *"01234")
    log.talk()
    leader.engine.topic_put("jobs", {"retention": {"count": 1}})
    home.engine.topic_put("free", {"retention": {"count": 1}})
    log.talk()
    other = log.start_again("c")
    log.agree({JOBS: "b"})
    # What it has of subscriptions is committed, as it has yet to hear.
    log.talk("ac")
    assert other.kept("jobs") == 5
    log.talk()
    assert (other.kept("jobs"), other.kept("free")) == (5, 1)


def test_a_replica_that_comes_back_waits_for_what_was_made_meanwhile() -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, _ = log.nodes.values()
    leader.engine.topic_put("jobs", {"retention": {"count": 1}})
    log.talk()
    home.subscribe("early", "jobs", hold_retention=True)
    log.talk("ac", "bc")
    leader.publish("jobs", *"01234")
    log.talk("ac", "bc")
    other = log.start_again("c")
    log.agree({JOBS: "b"})
    # It hears of the messages first.
    log.talk("ac")
    assert other.kept("jobs") == 5
    log.talk()
    assert other.kept("jobs") == 5


@pytest.mark.parametrize("is_there", [True, False])
def test_a_home_that_was_knows_who_holds_by_what_is_committed(is_there: bool) -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, heir = log.nodes.values()
    leader.engine.topic_put("jobs", {"retention": {"count": 1}})
    log.talk()
    home.subscribe("work", "jobs", hold_retention=True)
    if is_there:
        log.talk()
    home.give_up()
    log.agree({JOBS: "b"}, home="c")
    log.talk()
    heir.load()
    leader.publish("jobs", *"01234")
    assert _held(log, *log.nodes.values()) == {5 if is_there else 1}


def test_what_is_committed_while_a_node_leads_for_a_moment_it_learns_after_that() -> None:
    log = SharedLog({JOBS: "b"})
    home, leader, other = log.nodes.values()
    leader.engine.topic_put("jobs", {"retention": {"count": 1}})
    home.subscribe("work", "jobs", hold_retention=True)
    log.talk()
    leader.publish("jobs", *"01234")
    assert _held(log, *log.nodes.values()) == {5}
    home.all.delete("work")
    # The others hear of that, and not that it is committed.
    home.turn()
    runs = home.replicas.feed(2, 1 << 20)
    assert runs is not None
    other.hear(0, runs)
    other.turn()
    home.give_up()
    log.agree({JOBS: "b"}, home="c")
    log.talk()
    # It has loaded nothing when the next one is the home.
    other.give_up()
    log.agree({JOBS: "b"})
    log.talk()
    home.load()
    assert _held(log, *log.nodes.values()) == {1}


@pytest.mark.parametrize("is_there", [True, False])
async def test_an_ack_in_the_tick_in_which_another_node_becomes_the_home(is_there: bool) -> None:
    log = SharedLog({})
    home, _, heir = log.nodes.values()
    home.subscribe("work", "jobs")
    home.publish("jobs", "done", "open")
    log.talk()
    judging = asyncio.ensure_future(home.ack("work", home.take("work")[0]))
    # It is judged, and not written yet.
    await asyncio.sleep(0)
    home.give_up()
    if is_there:
        log.talk()
    log.agree({}, home="c")
    log.talk()
    await judging
    # What no other node has was cut: whoever waits for its answer is turned away.
    assert (home.replicas.void_mark() is None) == is_there
    heir.load()
    log.now_ns += 60 * 10**9
    assert heir.texts("work") == (["open"] if is_there else ["done", "open"])


async def test_an_ack_that_cannot_be_written_is_not_answered_ok() -> None:
    log = SharedLog({})
    home = log.nodes["a"]
    home.subscribe("work", "jobs")
    home.publish("jobs", "one")
    log.talk()
    judging = asyncio.ensure_future(home.ack("work", *home.take("work")))
    await asyncio.sleep(0)
    log.agree({}, home="c", warns=False)
    with pytest.raises(Unavailable):
        await judging


@pytest.mark.parametrize("is_held", [False, True])
async def test_a_log_that_ends_anywhere_has_no_subscription_that_begins_anew(
    *, is_held: bool
) -> None:
    log = SharedLog({})
    home = log.nodes["a"]
    home.publish("one", "x", "y")
    log.talk()
    before = len(home.disk)
    home.subscribe("new", "*", start="latest", hold_retention=is_held)
    home.subscribe("used", "*", hold_retention=is_held)
    log.talk()
    home.subscribe("used", "*", "other", hold_retention=is_held)
    await home.ack("used", *home.take("used"))
    log.talk()
    after = len(home.disk)
    home.all.delete("used")
    log.talk()
    whole = home.disk
    envelopes, taken = decode_envelopes(whole[before:])
    assert taken == len(whole) - before
    head = (taken - sum(len(envelope[-1]) for envelope in envelopes)) // len(envelopes)
    ends = list(accumulate((head + len(envelope[-1]) for envelope in envelopes), initial=before))
    found = set[str]()
    for end in ends:
        for name in NAMES:
            log.nodes[name].disk = whole[:end]
            log.start_again(name)
        log.agree({})
        log.talk()
        again = log.nodes["a"]
        again.load()
        found |= {live.name for live in again.all}
        assert "new" not in again.all or not again.take("new")
        assert end < after or "used" not in again.all or not again.take("used")
    assert found == {"new", "used"}
