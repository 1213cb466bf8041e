"""Subscriptions and groups lie with the leaders of their slots, and every replica knows which there are."""

import asyncio
from typing import Any, Final

import pytest

from sprawl._native import decode_envelopes
from sprawl.clock import SECOND_NS
from sprawl.delivery.config import PushConfig, SubscriptionConfig
from sprawl.delivery.groups import slot_of_group
from sprawl.delivery.records import by_slot, slot_of_subscription
from sprawl.delivery.registry import Registry, SubscriptionInfo
from sprawl.errors import Conflict, NotFound, Unavailable
from tests.unit.delivery.shared_log import Node, SharedLog

WORK: Final = slot_of_subscription("work")
MAIL: Final = slot_of_subscription("mail")
READERS: Final = slot_of_group("readers")
SETTLED_BY_THE_NODE: Final = [
    pytest.param({"ack": "auto"}, id="auto"),
    pytest.param({"push": PushConfig(url="http://127.0.0.1:1/")}, id="push"),
]


def spread(leads: dict[int, str]) -> SharedLog:
    """Each node serves what it leads."""
    log = SharedLog(leads)
    load(log)
    return log


def load(log: SharedLog) -> None:
    log.talk()
    for node in log.nodes.values():
        node.load()
    log.talk()


def listed(node: Node, prefix: str = "", limit: int = 100, token: str = "") -> list[str]:
    return [one.name for one in node.all.page(prefix, limit, token)[0]]


async def test_a_subscription_and_all_its_records_lie_in_the_slot_of_its_name() -> None:
    log = spread({WORK: "b"})
    home, leader, other = log.nodes.values()
    before = len(other.disk)
    for node in (home, other):
        with pytest.raises(Unavailable):
            node.subscribe("work", "jobs")
    leader.subscribe("work", "jobs")
    home.publish("jobs", "one")
    log.talk()
    await leader.ack("work", *leader.take("work"))
    log.talk()
    envelopes, _ = decode_envelopes(other.disk[before:])
    assert {slot for kind, slot, *_ in envelopes if kind == 4} == {WORK}


async def test_the_end_of_a_leader_holds_up_its_own_subscriptions_alone() -> None:
    log = spread({WORK: "b", MAIL: "c"})
    home, leader, other = log.nodes.values()
    leader.subscribe("work", "jobs")
    other.subscribe("mail", "jobs")
    home.publish("jobs", *"123")
    log.talk()
    done, late, _ = leader.take("work")
    await leader.ack("work", done)
    mail = other.take("mail")
    log.talk()
    log.agree({WORK: "c", MAIL: "c"})
    log.talk("ab", "bc")
    other.load()
    # What it had given before is in flight as ever.
    assert not other.take("mail")
    await other.ack("mail", *mail)
    await other.ack("work", late)
    assert not other.take("work")
    log.now_ns += 31 * SECOND_NS
    assert other.texts("work") == ["3"]


def _given_by_b(*texts: str, **settings: object) -> tuple[SharedLog, list[dict[str, Any]]]:
    log = spread({WORK: "b"})
    log.nodes["b"].subscribe("work", "jobs", **settings)
    log.nodes["a"].publish("jobs", *texts)
    log.talk()
    return log, log.nodes["b"].take("work")


def _hand_over(log: SharedLog, to: str) -> Node:
    """As a move: who has the slot gives it up, and the others get what it wrote."""
    (giver,) = (node for node in log.nodes.values() if WORK in node.led)
    giver.succession.lead(giver.led - {WORK})
    log.talk()
    log.agree({WORK: to})
    load(log)
    return log.nodes[to]


@pytest.mark.parametrize("has_pulled", [False, True])
async def test_messages_stay_with_their_consumers_when_their_slot_moves(has_pulled: bool) -> None:
    log, given = _given_by_b("ack", "nack", "defer", "term", "extend", "left", retry=())
    heir = _hand_over(log, "c")
    assert not (has_pulled and heir.take("work"))
    native = heir.all.table.get("work").native
    assert [(one.in_flight, one.waiting) for one in native.partition_stats(0, 1)] == [(6, 0)]
    for message in given[:5]:
        verb = message["payload"]
        seconds = {"defer": 0, "extend": 100}.get(verb)
        assert await heir.all.acks.apply("work", verb, [message["ack_id"]], seconds) == ["ok"]
    assert [dead[2:] for dead in native.dead(9)] == [(3, 1, True)]
    again = heir.take("work")
    assert [(one["payload"], one["attempt"]) for one in again] == [("nack", 2), ("defer", 1)]
    await heir.ack("work", *again)
    # Each lease has an end of its own, also at the leader after the next.
    heir = _hand_over(log, "a")
    log.now_ns += 29 * SECOND_NS
    assert not heir.take("work")
    log.now_ns += 2 * SECOND_NS
    assert heir.texts("work") == ["left"]
    await heir.ack("work", given[4])


async def test_a_last_attempt_that_fails_at_the_next_leader_is_dead_though_nobody_pulls() -> None:
    log, given = _given_by_b("refused", "left", max_attempts=1)
    heir = _hand_over(log, "c")
    assert await heir.all.acks.apply("work", "nack", [given[0]["ack_id"]]) == ["ok"]
    native = heir.all.table.get("work").native
    assert [dead[2:] for dead in native.dead(9)] == [(0, 1, False)]
    heir.all.tick()
    log.now_ns += 31 * SECOND_NS
    heir.all.tick()
    assert [dead[2:] for dead in native.dead(9)] == [(0, 1, False), (1, 1, False)]


def test_a_leader_that_stops_without_an_heir_has_written_down_what_it_gave() -> None:
    log, _ = _given_by_b("one")
    log.nodes["b"].succession.write_progress()
    log.talk()
    log.agree({WORK: "c"})
    load(log)
    assert not log.nodes["c"].take("work")


def test_what_the_node_itself_was_to_settle_is_given_again_at_once() -> None:
    log, _ = _given_by_b("one", ack="auto")
    assert _hand_over(log, "c").texts("work") == ["one"]


async def test_a_subscription_that_is_deleted_leaves_no_record_of_its_leases() -> None:
    log, given = _given_by_b("one", "two")
    await log.nodes["b"].all.acks.apply("work", "extend", [given[0]["ack_id"]], 100)
    heir = _hand_over(log, "c")
    assert _kinds(heir) == {b"s", b"p", b"l"}
    heir.all.delete("work")
    log.talk()
    assert not _kinds(heir)


def _kinds(node: Node) -> set[bytes]:
    """What the keys of the records of the subscription begin with."""
    own, _ = by_slot(dict(node.replicas.unsealed_subscriptions() or ()))
    return {key[:1] for key in own.get(WORK, ())}


def _give_ten_seconds_apart(log: SharedLog, **settings: object) -> None:
    """The subscription gets these settings at ``b``, and two leases whose ends differ."""
    leader = log.nodes["b"]
    leader.subscribe("work", "jobs", **settings)
    log.nodes["a"].publish("jobs", "one", "two")
    log.talk()
    live = leader.all.table.get("work")
    for _ in range(2):
        log.now_ns += 10 * SECOND_NS
        assert live.native.pull("json", 1, 1 << 20, 30 * SECOND_NS, 1, log.now_ns)
    assert live.native.in_flight_count == 2


@pytest.mark.parametrize("settings", SETTLED_BY_THE_NODE)
def test_leases_that_no_leader_inherits_are_not_written(settings: dict[str, object]) -> None:
    log = spread({WORK: "b"})
    _give_ten_seconds_apart(log, **settings)
    assert _kinds(_hand_over(log, "c")) == {b"s", b"p"}


@pytest.mark.parametrize("settings", SETTLED_BY_THE_NODE)
def test_leases_are_written_once_consumers_settle(settings: dict[str, object]) -> None:
    log = spread({WORK: "b"})
    log.nodes["b"].subscribe("work", "jobs", **settings)
    _give_ten_seconds_apart(log)
    heir = _hand_over(log, "c")
    log.now_ns += 21 * SECOND_NS
    assert heir.texts("work") == ["one"]


@pytest.mark.parametrize("settings", SETTLED_BY_THE_NODE)
def test_leases_of_an_earlier_configuration_go_with_the_subscription(
    settings: dict[str, object],
) -> None:
    log = spread({WORK: "b"})
    _give_ten_seconds_apart(log)
    log.nodes["b"].subscribe("work", "jobs", **settings)
    heir = _hand_over(log, "c")
    assert _kinds(heir) == {b"s", b"p", b"l"}
    heir.all.delete("work")
    log.talk()
    assert not _kinds(heir)


async def test_an_ack_id_of_another_leader_is_foreign_and_not_forged() -> None:
    log = spread({WORK: "b", MAIL: "c"})
    home, leader, other = log.nodes.values()
    leader.subscribe("work", "jobs")
    other.subscribe("mail", "jobs")
    home.publish("jobs", "one")
    log.talk()
    assert await other.all.acks.apply("mail", "ack", [leader.take("work")[0]["ack_id"]]) == [
        "foreign"
    ]


def test_every_node_lists_and_counts_those_of_all_leaders_once() -> None:
    names = [f"s{number}" for number in range(9)]
    log = spread({slot_of_subscription(name): "abc"[at % 3] for at, name in enumerate(names)})
    for at, name in enumerate(names):
        log.nodes["abc"[at % 3]].subscribe(name, "jobs", f"own.{name}")
    assert listed(log.nodes["a"]) == names[::3], "of others it shows what is committed"
    log.talk()
    log.nodes["b"].all.delete("s1")
    log.nodes["c"].subscribe("s2", "other")
    log.talk()
    left = [name for name in names if name != "s1"]
    for node in log.nodes.values():
        assert listed(node) == left
        assert [node.all.count(topic) for topic in ("jobs", "other", "own.s1")] == [7, 1, 0]
        assert listed(node, "s5") == ["s5"]
        found, token = node.all.page("s", 3, "s0")
        assert ([one.name for one in found], token) == (["s2", "s3", "s4"], "s4")
        assert node.all.page("", 4, "s4")[1] is None


def test_records_that_come_again_behind_later_ones_leave_the_later_subscription() -> None:
    registry, config = Registry(), SubscriptionConfig(topics=("jobs",))
    for number, is_there in ((2, True), (1, True), (1, False), (2, True)):
        registry.put(number, SubscriptionInfo("work", config, WORK) if is_there else None)
    assert [one.name for one in registry.listed("", ())] == ["work"]
    assert registry.count("jobs", ()) == 1


def test_what_was_cut_is_listed_nowhere() -> None:
    log = spread({WORK: "b"})
    leader = log.nodes["b"]
    leader.subscribe("work", "jobs")
    leader.turn()
    assert listed(leader) == ["work"]
    log.agree({WORK: "c"})
    load(log)
    assert [listed(node) for node in log.nodes.values()] == [[], [], []]


def test_a_group_and_its_offsets_go_with_their_slot() -> None:
    log = spread({READERS: "b"})
    home, leader, heir = log.nodes.values()
    leader.groups.put("readers", ["jobs"], ["one"], None)
    leader.groups.reset(("readers", "jobs", 0), 7)
    home.groups.put("stays", ["jobs"], [], None)
    log.talk()
    assert [group.name for group in home.all.registry.groups(home.all.table.slots)] == ["readers"]
    log.agree({READERS: "c"})
    load(log)
    assert heir.groups.get("readers").members == ("one",)
    assert heir.groups.committed(("readers", "jobs", 0)).offset == 7
    assert [[group.name for group in node.groups] for node in (home, leader)] == [["stays"], []]
    with pytest.raises(NotFound):
        leader.groups.committed(("readers", "jobs", 0))


async def test_a_slot_that_goes_and_comes_back_while_it_is_read_is_read_again() -> None:
    log = spread({WORK: "b"})
    home, leader, heir = log.nodes.values()
    leader.subscribe("work", "jobs")
    home.publish("jobs", "one", "two")
    log.talk()
    log.agree({WORK: "c"})
    log.talk()
    heir.succession.lead(heir.led)
    loading = heir.succession.load()
    loading.send(None)
    log.agree({WORK: "b"})
    log.talk()
    leader.load()
    await leader.ack("work", leader.take("work")[0])
    log.talk()
    log.agree({WORK: "c"})
    log.talk()
    heir.succession.lead(heir.led)
    with pytest.raises(StopIteration):
        loading.send(None)
    assert "work" not in heir.all
    heir.load()
    log.now_ns += 31 * SECOND_NS
    assert heir.texts("work") == ["two"]


async def test_slots_are_loaded_as_they_come() -> None:
    log = spread({WORK: "b"})
    log.nodes["b"].subscribe("work", "jobs")
    log.talk()
    heir = log.start_again("c")
    shown = asyncio.Event()
    heir.succession.attach(heir, shown.set)
    running = asyncio.ensure_future(heir.succession.run())
    log.agree({WORK: "c"})
    log.talk()
    heir.succession.lead(heir.led)
    async with asyncio.timeout(60):
        while "work" not in heir.all:
            await shown.wait()
            shown.clear()
    running.cancel()


async def test_a_slot_that_comes_while_the_format_is_noted_has_its_subscriptions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log = SharedLog({WORK: "b"})
    _, leader, heir = log.nodes.values()
    leader.load()
    loading = asyncio.ensure_future(heir.succession.load())
    await asyncio.sleep(0)
    assert not heir.is_noted
    with monkeypatch.context() as patch:
        # Nobody tells it of what its own sync has committed.
        patch.setattr(heir.succession, "apply_commits", lambda: None)
        leader.subscribe("work", "jobs")
        log.talk()
        log.agree({WORK: "c"})
        log.talk()
    heir.succession.lead(heir.led)
    await loading
    assert "work" in heir.all


def test_deliveries_are_counted_by_the_slot_of_their_subscription() -> None:
    log = spread({})
    home = log.nodes["a"]
    home.subscribe("work", "jobs")
    home.publish("jobs", *"123")
    log.talk()
    home.take("work")
    log.now_ns += SECOND_NS
    home.all.tick()
    assert home.all.metrics.take_delivered() == {WORK: 3}
    assert not home.all.metrics.take_delivered()


async def _as_earlier_versions(leads: dict[int, str]) -> SharedLog:
    """All is with the home: a group, and `work`, which holds retention and has settled one of three messages."""
    log = SharedLog(leads, in_slots=False)
    load(log)
    home = log.nodes["a"]
    home.publish("jobs", *"123")
    home.subscribe("work", "jobs", hold_retention=True)
    home.groups.put("readers", ["jobs"], [], None)
    home.groups.reset(("readers", "jobs", 0), 2)
    log.talk()
    home.engine.topic_put("jobs", {"retention": {"count": 1}})
    await home.ack("work", home.take("work")[0])
    log.talk()
    return log


def _kept(log: SharedLog) -> set[int]:
    log.talk()
    for node in log.nodes.values():
        node.all.tick()
    return {node.kept("jobs") for node in log.nodes.values()}


async def test_until_an_upgrade_is_finished_all_is_with_the_home_and_written_as_before() -> None:
    log = await _as_earlier_versions({WORK: "b"})
    home, leader, heir = log.nodes.values()
    assert not await home.succession.begin_if_unused()
    assert (listed(leader), leader.all.table.slots, _kept(log)) == (["work"], set(), {2})
    log.agree({WORK: "b"}, home="c")
    load(log)
    assert heir.texts("work") == ["2", "3"]
    assert heir.groups.committed(("readers", "jobs", 0)).offset == 2
    own, _ = by_slot(dict(heir.replicas.unsealed_subscriptions() or ()))
    assert not own
    assert not any(node.is_noted for node in log.nodes.values())


async def test_nothing_new_is_written_while_a_member_has_an_older_version() -> None:
    home = SharedLog({}, in_slots=False).nodes["a"]
    home.succession.older = lambda: ["c"]
    assert not await home.succession.begin_if_unused()
    with pytest.raises(Conflict, match="node c has an older version"):
        await home.succession.finish()
    assert not home.is_noted


async def test_a_finished_upgrade_takes_them_to_their_slots_and_they_hold_all_the_time() -> None:
    log = await _as_earlier_versions({WORK: "b", READERS: "c"})
    home, leader, other = log.nodes.values()
    with pytest.raises(Unavailable):
        await leader.succession.finish()
    assert await home.succession.finish()
    assert not home.all.table.slots
    assert _kept(log) == {2}
    load(log)
    assert all(node.is_noted for node in log.nodes.values())
    assert (listed(home), _kept(log)) == (["work"], {2})
    assert [group.name for group in home.all.registry.groups(home.all.table.slots)] == ["readers"]
    assert not leader.take("work"), "their leases go on"
    log.now_ns += 31 * SECOND_NS
    given = leader.take("work")
    assert [message["payload"] for message in given] == ["2", "3"]
    assert other.groups.committed(("readers", "jobs", 0)).offset == 2
    await leader.ack("work", *given)
    assert _kept(log) == {1}
    assert not await home.succession.finish()


async def test_an_upgrade_that_is_cut_has_not_happened() -> None:
    log = await _as_earlier_versions({WORK: "b"})
    assert await log.nodes["a"].succession.finish()
    log.agree({WORK: "b"}, home="c")
    load(log)
    assert not any(node.succession.in_slots for node in log.nodes.values())
    assert log.nodes["c"].texts("work") == ["2", "3"]


async def test_earlier_records_count_for_nothing_once_their_slot_has_them() -> None:
    log = await _as_earlier_versions({WORK: "b"})
    home, leader, heir = log.nodes.values()
    # One replica gets the last of them behind those of the slot.
    home.all.pause("work", is_paused=True)
    assert await home.succession.finish()
    log.talk("ac")
    leader.load()
    leader.all.delete("work")
    log.talk("ac")
    log.talk()
    assert listed(heir) == []
    log.agree({WORK: "c"})
    load(log)
    assert heir.all.serves("work")
    assert [listed(node) for node in log.nodes.values()] == [[], [], []]
    assert _kept(log) == {1}
