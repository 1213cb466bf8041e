"""Subscriptions over a real log under a clock that the test moves: what nobody may lose, and who is woken."""

import asyncio
import json
from base64 import urlsafe_b64decode
from collections.abc import Callable
from typing import Any, Final

import pytest

from sprawl._native import Engine, Page, Subscription, write_progress
from sprawl.clock import SECOND_NS
from sprawl.delivery.ack_keys import AckKeys
from sprawl.delivery.config import SubscriptionConfig
from sprawl.delivery.live import PulledBatch, PullOptions
from sprawl.delivery.records import Records
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.errors import NotFound, SprawlError, Unavailable
from sprawl.limits import ACK_KEY_TERM_S, DISK_READ_S_MAX, PAGE_KEPT_S, SLOTS_COUNT

WAIT_S: Final = 60
START_NS: Final = 1_700_000_000 * SECOND_NS


class Desk:
    """A log in memory with its subscriptions; with ``has_disk`` what lasts is written to it."""

    def __init__(self, *, has_disk: bool = False) -> None:
        self.now_ns = START_NS
        self._watching: dict[Subscription, Callable[[], None]] = {}
        self._parked: set[object] = set()
        self.engine = Engine(
            memory_bytes_max=1 << 22,
            chunk_bytes=1 << 14,
            dedup_keys_max=100,
            topics_max=100,
            seed=1,
            node_id="n",
            delete_grace_s=1,
            disk_lsn=0 if has_disk else None,
        )
        records = Records(self.engine, has_disk=has_disk, now_ns=lambda: self.now_ns)
        self.all = Subscriptions(self.engine, {}, records, now_ns=lambda: self.now_ns)
        self.all.table.attach(self)

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        assert isinstance(reader, Subscription)
        self._watching[reader] = callback

    def park(self, reader: object) -> None:
        self._parked.add(reader)

    def unpark(self, reader: object) -> None:
        self._parked.discard(reader)

    def unwatch(self, reader: object) -> None:
        assert isinstance(reader, Subscription)
        del self._watching[reader]

    def fetch(self, reader: object, callback: Callable[[bool], None]) -> bool:
        """All is in memory."""
        return False

    def publish(self, topic: str, *messages: dict[str, object]) -> None:
        for message in messages:
            answer, _ = self.engine.publish_json(topic, json.dumps(message).encode(), self.now_ns)
            assert b'"offset"' in answer, answer
        _, born, _ = self.engine.end_tick(self.now_ns)
        for reader, wake in self._watching.items():
            reader.adopt(born)
            if reader not in self._parked:
                wake()

    def tick(self) -> None:
        while self.all.tick():
            pass

    def put(self, name: str, *, replaces: bool = False, **config: Any) -> None:
        config = {"topics": ("jobs",), "start": "earliest", "dead_letter": "dead"} | config
        self.all.put(name, SubscriptionConfig(**config), replaces=replaces)

    async def pull(self, name: str, wait_s: float = 0) -> list[dict[str, Any]]:
        live, ask = self.all.ask(name, "json", messages_max=100, bytes_max=1 << 20, lease_s=30)
        return _messages(await live.pull(ask, wait_s))

    async def texts(self, name: str) -> list[str]:
        return [message["payload"] for message in await self.pull(name)]


class _Reading:
    """A disk from which one page comes, and nobody wants what is on it."""

    def __init__(self, read: list[Callable[[bool], None]]) -> None:
        self._read = read
        self._is_done = False

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        """Nothing is new."""

    def park(self, reader: object) -> None:
        """Nobody is told of anything."""

    def unpark(self, reader: object) -> None:
        """Nobody is told of anything."""

    def unwatch(self, reader: object) -> None:
        """Nothing was watched."""

    def fetch(self, reader: object, callback: Callable[[bool], None]) -> bool:
        if self._is_done:
            return False
        self._read.append(callback)
        self._is_done = True
        return True


def _messages(given: PulledBatch | None) -> list[dict[str, Any]]:
    messages = json.loads(b"[" + (given.data if given else b"") + b"]")
    assert isinstance(messages, list)
    return messages


def _of_a(text: str, **more: object) -> dict[str, object]:
    return {"key": "a", "payload": text, **more}


async def test_who_waits_has_what_a_late_ack_finds_to_be_over() -> None:
    desk = Desk()
    desk.put("work")
    desk.publish("jobs", _of_a("a1"))
    (late,) = await desk.pull("work")
    waiting = asyncio.ensure_future(desk.pull("work", WAIT_S))
    while not desk.all.table.get("work").consumers_count:
        await asyncio.sleep(0)
    desk.now_ns += 31 * SECOND_NS
    assert await desk.all.acks.apply("work", "ack", [late["ack_id"]]) == ["stale"]
    # The node's tick finds nothing that is over any more.
    desk.tick()
    (again,) = await asyncio.wait_for(waiting, WAIT_S / 2)
    assert again["attempt"] == 2


async def test_who_waits_while_another_node_gets_its_slot_is_told_so() -> None:
    desk = Desk()
    desk.put("work")
    waiting = asyncio.ensure_future(desk.pull("work", WAIT_S))
    while not desk.all.table.get("work").consumers_count:
        await asyncio.sleep(0)
    desk.all.loader.give_up(range(SLOTS_COUNT))
    with pytest.raises(Unavailable, match="is changing; retry the request") as caught:
        await waiting
    assert caught.value.code == "no_leader"


async def test_who_goes_while_it_looks_leaves_the_rest_to_who_waits() -> None:
    desk = Desk()
    desk.put("work", headers=(("is", "wanted"),), order="none")
    first, second = (asyncio.ensure_future(desk.pull("work", WAIT_S)) for _ in range(2))
    live = desk.all.table.get("work")
    while live.consumers_count < 2:
        await asyncio.sleep(0)
    unwanted: dict[str, object] = {"payload": "x" * 100_000}
    desk.publish("jobs", *[unwanted] * 10, {"payload": "this one", "headers": {"is": "wanted"}})
    # The first has its turn, and passes over its share.
    while not live.native.more:
        await asyncio.sleep(0)
    first.cancel()
    (message,) = await asyncio.wait_for(second, WAIT_S / 2)
    assert message["payload"] == "this one" and first.cancelled()


async def test_at_its_bound_a_subscription_drops_the_oldest_if_it_is_told_to() -> None:
    desk = Desk()
    desk.put("blocks", max_in_flight=2)
    desk.put("drops", max_in_flight=2, on_full="drop_oldest")
    desk.publish("jobs", *(_of_a(f"{number}") for number in range(5)))
    assert await desk.texts("blocks") == ["0"], "the others of its key wait"
    live, ask = desk.all.ask("drops", "json", messages_max=9, bytes_max=1 << 20)
    given = live.take(ask)
    (message,) = _messages(given)
    assert message["payload"] == "3", "the newest two are left, one behind the other"
    assert given is not None
    (gap,) = given.gaps
    assert (gap["partition"], gap["from"], gap["to"], gap["reason"]) == (0, 0, 3, "dropped")
    assert live.native.dropped == 3
    # What a consumer has goes as well.
    desk.publish("jobs", _of_a("5"))
    assert await desk.texts("drops") == ["4"]
    assert await desk.all.acks.apply("drops", "ack", [message["ack_id"]]) == ["stale"]
    desk.now_ns += SECOND_NS
    desk.tick()
    assert desk.all.metrics.counters["subscription_dropped_messages"] == 4
    # It blocks the others, which does not go by in silence; what was dropped is known after a change, too.
    desk.publish("jobs", {"payload": "6"}, {"payload": "7"})
    assert await desk.texts("blocks") == ["6"]
    desk.now_ns += SECOND_NS
    desk.tick()
    assert desk.all.metrics.counters["subscription_blocked_pulls"] == 1
    desk.put("drops", replaces=True, max_in_flight=3, on_full="drop_oldest")
    assert desk.all.table.get("drops").native.dropped == 4


async def test_only_what_a_subscription_wants_counts_against_its_bound() -> None:
    desk = Desk()
    desk.put("work", max_in_flight=2, on_full="drop_oldest", headers=(("is", "wanted"),))
    unwanted: dict[str, object] = {"payload": "unwanted"}
    wanted = [{"payload": f"{number}", "headers": {"is": "wanted"}} for number in range(3)]
    desk.publish("jobs", *wanted[:2], *[unwanted] * 10)
    assert await desk.texts("work") == ["0", "1"]
    desk.publish("jobs", *[unwanted] * 10, wanted[2])
    assert await desk.texts("work") == ["2"]
    assert desk.all.table.get("work").native.dropped == 1


async def test_a_stream_has_no_more_unsettled_than_its_credit_in_messages_and_bytes() -> None:
    desk = Desk()
    desk.put("work", order="none")
    desk.publish("jobs", *({"payload": f"{number}"} for number in range(9)))
    bounds = {"few": (2, 1 << 20), "small": (9, 1)}
    for name, (messages_max, bytes_max) in bounds.items():
        live, ask = desk.all.ask(
            "work", "json", messages_max=messages_max, bytes_max=bytes_max, is_stream=True
        )
        held = _messages(live.take(ask))
        assert len(held) == {"few": 2, "small": 1}[name]
        assert live.take(ask) is None
        await desk.all.acks.apply("work", "ack", [held[0]["ack_id"]])
        assert len(_messages(live.take(ask))) == 1
        assert live.take(ask) is None


async def test_who_lets_a_full_subscription_wait_is_disconnected_if_it_says_so() -> None:
    desk = Desk()
    closed = []
    for name, policy, bound in (
        ("disconnect", "disconnect", 2),
        ("has room", "disconnect", 3),
        ("block", "block", 2),
    ):
        desk.put(name, on_full=policy, max_in_flight=bound, order="none")
        desk.publish("jobs", {"payload": "a"}, {"payload": "b"})
        live, stalls = desk.all.ask(name, "json", messages_max=1, bytes_max=9, is_stream=True)
        _, works = desk.all.ask(name, "json", messages_max=1, bytes_max=9, is_stream=True)
        for ask in (stalls, works):
            live.connections[ask.consumer] = lambda of=(name, ask is stalls): closed.append(of)
        _, (held,) = (_messages(live.take(ask)) for ask in (stalls, works))
        desk.now_ns += 20 * SECOND_NS
        assert await desk.all.acks.apply(name, "extend", [held["ack_id"]], 30) == ["ok"]
        assert not closed or name != "disconnect"
        desk.now_ns += 20 * SECOND_NS
        # Whoever comes first ends the leases: here another consumer, which has the message now.
        (again, *_) = await desk.pull(name)
        assert again["attempt"] == 2
    assert closed == [("disconnect", True)]
    assert desk.all.table.get("disconnect").disconnected == 1
    assert desk.all.metrics.counters["subscription_disconnects"] == 1


async def test_a_configuration_that_replaces_another_loses_nothing() -> None:
    desk = Desk()
    desk.put("work", headers=(("x", "1"),))
    desk.publish("more", _of_a("before"))
    desk.publish("jobs", _of_a("a1", headers={"x": "1"}), _of_a("a2", headers={"x": "1", "y": "1"}))
    assert await desk.texts("work") == ["a1"]
    # It does not want what is in flight, and wants what waits for that.
    desk.put("work", replaces=True, headers=(("y", "1"),), topics=("jobs", "more"), start="latest")
    desk.publish("more", _of_a("after", headers={"y": "1"}))
    assert await desk.texts("work") == ["a2", "after"]


async def test_what_was_said_when_a_configuration_is_replaced_is_written() -> None:
    desk = Desk(has_disk=True)
    desk.engine.topic_put("jobs", {"durability": "memory"})
    desk.put("work")
    desk.publish("jobs", _of_a("a1"), {"key": "b", "payload": "b1"})
    done, given_up = await desk.pull("work")
    known = desk.all.table.get("work")
    assert await desk.all.acks.apply("work", "term", [given_up["ack_id"]]) == ["ok"]
    acked = asyncio.ensure_future(desk.all.acks.apply("work", "ack", [done["ack_id"]]))
    await asyncio.sleep(0)
    desk.put("work", replaces=True, lease_s=1)
    end_lsn = desk.engine.head_lsn()
    write_progress([known.native], True, desk.now_ns)
    assert desk.engine.head_lsn() == end_lsn, "nothing was left to write"
    assert await acked == ["ok"]
    assert desk.all.table.get("work") in desk.all.scheduler.active, (
        "somebody stores its dead letter"
    )


async def test_a_record_whose_lifetime_ended_over_a_restart_frees_its_key() -> None:
    desk = Desk()
    desk.put("work")
    desk.publish("jobs", _of_a("a1", ttl_s=10), _of_a("a2"))
    assert await desk.texts("work") == ["a1"]
    desk.now_ns += 11 * SECOND_NS
    # As after a start: another life goes on from what was written.
    desk.put("work", replaces=True, lease_s=1)
    assert await desk.texts("work") == ["a2"]


async def test_a_topic_that_is_brought_back_goes_on_where_it_was() -> None:
    desk = Desk()
    desk.put("work")
    desk.publish("jobs", {"payload": "1"})
    (done,) = await desk.pull("work")
    assert await desk.all.acks.apply("work", "ack", [done["ack_id"]]) == ["ok"]
    assert desk.engine.topic_delete("jobs", desk.now_ns)
    desk.put("work", replaces=True, lease_s=1)
    assert desk.engine.topic_undelete("jobs")
    desk.publish("jobs", {"payload": "2"})
    assert await desk.texts("work") == ["2"]


async def test_what_is_to_be_given_again_is_not_buried() -> None:
    desk = Desk()
    desk.put("work")
    desk.publish("jobs", _of_a("a1"), _of_a("a2"))
    for verb in ("ack", "term"):
        (message,) = await desk.pull("work")
        assert await desk.all.acks.apply("work", verb, [message["ack_id"]]) == ["ok"]  # type: ignore[arg-type]
    live = desk.all.table.get("work")
    ((topic_id, partition, offset, *_),) = live.native.dead(10)
    # While its dead letter is on its way somebody wants all of it again.
    desk.all.seek("work", "earliest")
    (first,) = await desk.pull("work")
    live.native.settle_dead(topic_id, partition, offset)
    assert await desk.all.acks.apply("work", "ack", [first["ack_id"]]) == ["ok"]
    assert await desk.texts("work") == ["a2"]


async def test_a_deleted_subscription_writes_nothing_more() -> None:
    desk = Desk(has_disk=True)
    desk.engine.topic_put("jobs", {"durability": "memory"})
    desk.put("work", ack="auto")
    desk.publish("jobs", _of_a("a1"))
    live = desk.all.table.get("work")
    ask = PullOptions(consumer=1, messages_max=1, bytes_max=1_000, lease_ns=SECOND_NS)
    assert live.take(ask) is not None
    desk.all.acks.sent(live, ask)
    desk.all.delete("work")
    end_lsn = desk.engine.head_lsn()
    for _ in range(3):
        await asyncio.sleep(0)
    assert desk.engine.head_lsn() == end_lsn


async def test_topics_may_come_and_go_for_ever() -> None:
    desk = Desk()
    desk.put("work", topics=(">",))
    for number in range(300):
        desk.publish(f"t{number}", {"payload": f"{number}"})
        assert await desk.texts("work") == [f"{number}"]
        assert desk.engine.topic_delete(f"t{number}", desk.now_ns)
        desk.now_ns += 2 * SECOND_NS
        while desk.engine.sweep(desk.now_ns):
            pass
    assert len(desk.all.table.get("work").native.handles) <= 2 * 64


async def test_a_stream_without_credit_goes_on_when_its_own_messages_are_settled() -> None:
    desk = Desk()
    desk.put("work", order="none")
    desk.publish("jobs", *({"payload": f"{number}"} for number in range(3)))
    live = desk.all.table.get("work")
    asks = [
        desk.all.ask("work", "json", messages_max=1, bytes_max=1 << 20, is_stream=True)[1]
        for _ in range(2)
    ]
    ((first,), _) = [_messages(await live.pull(ask, 0)) for ask in asks]
    one, other = (asyncio.ensure_future(live.pull(ask, WAIT_S)) for ask in asks)
    while live.consumers_count < 2:
        await asyncio.sleep(0)
    assert await desk.all.acks.apply("work", "ack", [first["ack_id"]]) == ["ok"]
    (third,) = _messages(await asyncio.wait_for(one, WAIT_S / 2))
    assert third["payload"] == "2" and not other.done()
    # Leases end, and somebody else finds that before the node's tick does.
    desk.now_ns += 31 * SECOND_NS
    assert sorted(await desk.texts("work")) == ["1", "2"]
    desk.publish("jobs", {"payload": "3"})
    (fourth,) = _messages(await asyncio.wait_for(other, WAIT_S / 2))
    assert fourth["payload"] == "3"


async def test_a_stream_goes_on_when_its_message_dies_of_its_last_lease() -> None:
    desk = Desk()
    desk.put("work", max_attempts=1)
    desk.publish("jobs", {"payload": "1"}, {"payload": "2"})
    live, ask = desk.all.ask("work", "json", messages_max=1, bytes_max=1 << 20, is_stream=True)
    assert [message["payload"] for message in _messages(live.take(ask))] == ["1"]
    waiting = asyncio.ensure_future(live.pull(ask, WAIT_S))
    while not live.consumers_count:
        await asyncio.sleep(0)
    desk.now_ns += 31 * SECOND_NS
    desk.tick()
    assert not live.consumers_count, "it looks for the next one"
    assert [message["payload"] for message in _messages(await waiting)] == ["2"]


async def test_whoever_waits_for_the_disk_alone_waits_no_longer_than_that() -> None:
    desk = Desk()
    desk.put("work")
    live = desk.all.table.get("work")
    read: list[Callable[[bool], None]] = []
    live.attach(_Reading(read))
    all_ = asyncio.gather(*(desk.pull("work") for _ in range(3)))
    while live.consumers_count < 3:
        await asyncio.sleep(0)
    read.pop()(True)
    assert await asyncio.wait_for(all_, DISK_READ_S_MAX / 2) == [[], [], []]


async def test_what_was_read_from_disk_is_kept_while_somebody_goes_on_to_ask() -> None:
    desk = Desk()
    desk.put("work")
    desk.publish("jobs", _of_a("a1"))
    (message,) = await desk.pull("work")
    assert await desk.all.acks.apply("work", "ack", [message["ack_id"]]) == ["ok"]
    # Nothing else is to be done any more, once the lease would be over.
    desk.now_ns += 31 * SECOND_NS
    desk.tick()
    live = desk.all.table.get("work")
    read: list[Callable[[bool], None]] = []
    live.attach(_Reading(read))
    waiting = asyncio.ensure_future(desk.pull("work", WAIT_S))
    while not live.consumers_count:
        await asyncio.sleep(0)
    waiting.cancel()
    await asyncio.wait([waiting])
    ((topic_id, partition, _),) = live.native.states()
    live.native.feed(Page((topic_id, partition, 1, 0, 2, 0), 2, [], []))
    read.pop()(True)
    for seconds, is_kept in ((PAGE_KEPT_S - 1, True), (1, False)):
        desk.now_ns += seconds * SECOND_NS
        desk.tick()
        assert live.native.has_page is is_kept
        assert (live in desk.all.scheduler.active) is is_kept


async def test_a_page_that_comes_after_the_end_changes_nothing() -> None:
    desk = Desk()
    desk.put("work")
    live = desk.all.table.get("work")
    read: list[Callable[[bool], None]] = []
    live.attach(_Reading(read))
    waiting = asyncio.ensure_future(desk.pull("work", WAIT_S))
    while not read:
        await asyncio.sleep(0)
    desk.all.delete("work")
    with pytest.raises(NotFound):
        await waiting
    read.pop()(True)
    assert live not in desk.all.scheduler.active


async def test_who_has_its_turn_when_the_node_stops_waits_no_more() -> None:
    desk = Desk()
    desk.put("work")
    live = desk.all.table.get("work")
    waiting = asyncio.ensure_future(desk.pull("work", WAIT_S))
    while not live.consumers_count:
        await asyncio.sleep(0)
    # There is nothing to give, and it has not found that yet.
    live.wake()
    desk.all.table.drain()
    assert await asyncio.wait_for(waiting, WAIT_S / 2) == []


async def test_only_a_subscription_that_may_end_ends_when_it_is_idle() -> None:
    desk = Desk()
    desk.put("stays")
    desk.put("ends", idle_expiry_s=10)
    desk.now_ns += 9 * SECOND_NS
    desk.tick()
    assert await desk.texts("ends") == []
    desk.now_ns += 9 * SECOND_NS
    desk.tick()
    assert {live.name for live in desk.all} == {"stays", "ends"}
    # The clock was set.
    desk.engine.add_lapse(desk.now_ns, desk.now_ns + 86_400 * SECOND_NS)
    desk.now_ns += 86_400 * SECOND_NS
    desk.tick()
    assert {live.name for live in desk.all} == {"stays", "ends"}
    desk.now_ns += 2 * SECOND_NS
    desk.tick()
    assert {live.name for live in desk.all} == {"stays"}


async def test_subscriptions_are_listed_by_name_page_by_page() -> None:
    desk = Desk()
    for name in ("b.2", "a", "b.3", "c", "b.1"):
        desk.put(name)
    token: str | None = ""
    pages = []
    while token is not None:
        found, token = desk.all.page("b.", 2, token)
        pages.append([live.name for live in found])
        if token:
            # Others may come and go between two pages.
            desk.all.delete(token)
            desk.put("b.0")
    assert pages == [["b.1", "b.2"], ["b.3"]]
    assert [live.name for live in desk.all.page("", 9, "")[0]] == ["a", "b.0", "b.1", "b.3", "c"]


async def test_what_is_counted_tells_what_became_of_messages() -> None:
    desk = Desk()
    desk.put("work", order="none", max_attempts=1)
    desk.publish("jobs", *({"payload": f"{number}"} for number in range(5)))
    messages = await desk.pull("work")
    for verb, message in zip(("ack", "nack", "extend"), messages, strict=False):
        seconds = 60 if verb == "extend" else None
        assert await desk.all.acks.apply("work", verb, [message["ack_id"]], seconds) == ["ok"]  # type: ignore[arg-type]
    desk.now_ns += 31 * SECOND_NS
    desk.tick()
    live = desk.all.table.get("work")
    for topic_id, partition, offset, *_ in live.native.dead(9):
        live.native.settle_dead(topic_id, partition, offset)
    desk.now_ns += SECOND_NS
    desk.tick()
    assert desk.all.metrics.counters == {
        "subscription_deliveries": 5,
        "subscription_acks": 1,
        "subscription_nacks": 1,
        "subscription_expired_leases": 2,
        "subscription_dead_letters": 3,
        "subscription_lost_messages": 0,
        "subscription_dropped_messages": 0,
        "subscription_blocked_pulls": 0,
        "subscription_disconnects": 0,
    }
    in_all = {"subscriptions": 1, "subscription_backlog": 1, "subscription_in_flight": 1}
    assert desk.all.gauges() == in_all | {"subscriptions_near_loss": 0}
    desk.all.delete("work")
    desk.now_ns += SECOND_NS
    desk.tick()
    assert set(desk.all.gauges().values()) == {0}


async def test_who_stalls_is_left_alone_until_its_lease_is_over() -> None:
    desk = Desk()
    names = [f"{number}" for number in range(40)]
    for name in names:
        desk.put(name)
    desk.publish("jobs", {"payload": "1"})
    for name in names:
        assert await desk.texts(name) == ["1"]
    for _ in range(2):
        desk.now_ns += SECOND_NS
        desk.tick()
    assert not desk.all.scheduler.active
    assert desk.all.gauges()["subscription_in_flight"] == len(names)
    desk.now_ns += 30 * SECOND_NS
    assert desk.all.tick(), "others have their turn before all leases have ended"
    for _ in range(2):
        desk.tick()
        desk.now_ns += SECOND_NS
    assert desk.all.metrics.counters["subscription_expired_leases"] == len(names)
    assert desk.all.gauges()["subscription_in_flight"] == 0
    assert not desk.all.scheduler.active


class _Outlet:
    """Keeps what it is given; open for so many."""

    def __init__(self, count: int) -> None:
        self.texts: list[str] = []
        self._count = count

    @property
    def is_open(self) -> bool:
        return len(self.texts) < self._count

    def give(self, given: PulledBatch) -> None:
        self.texts += [message["payload"] for message in _messages(given)]


async def test_messages_go_to_the_outlet_of_who_waits_until_it_is_full() -> None:
    desk = Desk()
    desk.put("work", order="none")
    live, ask = desk.all.ask("work", "json", messages_max=9, bytes_max=1 << 20, is_stream=True)
    outlet = _Outlet(2)
    waiting = asyncio.ensure_future(live.pull(ask, WAIT_S, outlet))
    while not live.consumers_count:
        await asyncio.sleep(0)
    for text in "12":
        desk.publish("jobs", {"payload": text})
        assert outlet.texts[-1] == text, "nobody else has to run before"
    # It takes no more, and is not given more before it asks again.
    desk.publish("jobs", {"payload": "3"})
    assert await waiting is None
    assert [message["payload"] for message in _messages(await live.pull(ask, 0))] == ["3"]
    assert outlet.texts == ["1", "2"]
    assert live.native.credit(ask.consumer, 3, 1 << 20)[0] == 0


async def test_outlets_take_turns_and_nothing_is_given_beyond_their_credit() -> None:
    desk = Desk()
    desk.put("work", order="none")
    outlets, tasks = [_Outlet(9), _Outlet(9)], []
    for outlet in outlets:
        live, ask = desk.all.ask("work", "json", messages_max=2, bytes_max=1 << 20, is_stream=True)
        tasks.append(asyncio.ensure_future(live.pull(ask, WAIT_S, outlet)))
        while live.consumers_count < len(tasks):
            await asyncio.sleep(0)
    for number in range(6):
        desk.publish("jobs", {"payload": f"{number}"})
        for _ in range(9):
            await asyncio.sleep(0)
    assert [outlet.texts for outlet in outlets] == [["0", "2"], ["1", "3"]]
    assert await desk.texts("work") == ["4", "5"]
    for task in tasks:
        task.cancel()


class _Waiter(_Outlet):
    """Stands in line for one message, and keeps what it is told."""

    def __init__(self, ask: PullOptions) -> None:
        super().__init__(1)
        self.ask = ask
        self.outlet = self
        self.told: list[bool | SprawlError] = []

    def set_result(self, has_turn: bool, /) -> None:
        self.told.append(has_turn)

    def set_exception(self, error: SprawlError, /) -> None:
        self.told.append(error)


async def test_who_leaves_while_an_offer_stands_is_given_nothing() -> None:
    desk = Desk()
    desk.put("work")
    live, ask = desk.all.ask("work", "json", messages_max=9, bytes_max=1 << 20)
    first, second = _Waiter(ask), _Waiter(ask)
    live.offer(first)
    live.offer(second)
    live.leave(first)
    desk.publish("jobs", {"payload": "1"})
    assert (first.texts, second.texts) == ([], ["1"])
    assert live.consumers_count == 0


async def test_an_offer_ends_with_its_subscription() -> None:
    desk = Desk()
    for end in ("delete", "drain"):
        desk.put("work")
        live, ask = desk.all.ask("work", "json", messages_max=9, bytes_max=1 << 20)
        first, late = _Waiter(ask), _Waiter(ask)
        live.offer(first)
        if end == "drain":
            desk.all.table.drain()
            live.offer(late)
            assert (first.told, late.told) == ([False], [False])
        else:
            desk.all.delete("work")
            live.offer(late)
            assert [type(error) for error in (*first.told, *late.told)] == [NotFound, NotFound]


async def test_the_body_of_an_ack_settles_what_it_names() -> None:
    desk = Desk(has_disk=True)
    desk.engine.topic_put("jobs", {"durability": "memory"})
    desk.put("work", order="none")
    desk.publish("jobs", {"payload": "1"}, {"payload": "2"})
    live = desk.all.table.get("work")
    first, second = (message["ack_id"] for message in await desk.pull("work"))
    for body in (b"{}", b'{"ack_ids":["%b"],"reason":"r"}' % first.encode()):
        assert desk.all.acks.ack(live, body) is None, "whoever reads it strictly says why"
    acked = desk.all.acks.ack(live, json.dumps({"ack_ids": [first, first, "x"]}).encode())
    assert acked is not None
    answer, written = acked
    assert json.loads(answer) == {"results": ["ok", "stale", "forged"]}
    assert written is not None
    end_lsn = desk.engine.head_lsn()
    await written
    assert desk.engine.head_lsn() > end_lsn, "it is in the log"
    assert desk.all.acks.ack(live, json.dumps({"ack_ids": [first]}).encode()) == (
        b'{"results":["stale"]}\n',
        None,
    )
    # Why somebody gave it back is forgotten with its ack, which is more than this does.
    await desk.all.acks.apply("work", "nack", [second], 0, "broken")
    assert desk.all.acks.ack(live, json.dumps({"ack_ids": [second]}).encode()) is None


async def test_ack_ids_of_the_key_before_count_and_those_of_older_ones_are_stale() -> None:
    desk = Desk()
    desk.put("work")
    desk.now_ns += (ACK_KEY_TERM_S - 10) * SECOND_NS
    desk.publish("jobs", {"payload": "1"}, {"payload": "2"})
    first, second = (message["ack_id"] for message in await desk.pull("work"))
    desk.now_ns += 15 * SECOND_NS
    desk.tick()
    assert await desk.all.acks.apply("work", "ack", [first]) == ["ok"]
    desk.publish("jobs", {"payload": "3"})
    (third,) = (message["ack_id"] for message in await desk.pull("work"))
    assert [urlsafe_b64decode(ack_id)[1] for ack_id in (first, second, third)] == [0, 0, 1]
    # Whether an id is genuine can be told for as long as its key is known.
    bent = second[:-1] + ("A" if second[-1] != "A" else "B")
    for said in ("forged", "stale"):
        assert await desk.all.acks.apply("work", "ack", [bent]) == [said]
        desk.now_ns += ACK_KEY_TERM_S * SECOND_NS
        desk.tick()


def test_a_key_as_versions_before_kept_it_is_known_and_has_successors_at_once() -> None:
    key = bytes(range(16))
    keys = AckKeys.decode(key)
    assert keys.signing_last() == [(0, key)]
    assert keys.is_due(0)
    renewed = keys.renewed(7)
    assert AckKeys.decode(renewed.encode()) == renewed


async def test_subscriptions_of_a_topic_have_the_same_messages_with_ack_ids_of_their_own() -> None:
    desk = Desk()
    names = ("1", "2", "3", "4")
    for name in names:
        desk.put(name)
    desk.put("pattern", topics=("*",))
    for payload in ("first", 'a "second" one'):
        desk.publish("jobs", _of_a(payload, headers={"h": "v"}))
        given = [await desk.pull(name) for name in (*names, "pattern")]
        ids = [message.pop("ack_id") for messages in given for message in messages]
        assert len({*ids}) == len(ids) == 5
        assert [message.pop("topic") for message in given[-1]] == ["jobs"]
        assert given == [given[0]] * 5
        assert given[0][0]["payload"] == payload
        for name, ack_id in zip((*names, "pattern"), ids, strict=True):
            assert await desk.all.acks.apply(name, "ack", [ack_id]) == ["ok"]
