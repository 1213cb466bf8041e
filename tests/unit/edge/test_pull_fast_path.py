"""Pulls and acks that are answered without a task: who waits, who goes, and what is left to the application."""

import asyncio
import json
from typing import Any, Final
from unittest.mock import Mock

import pytest

from sprawl.broker.acks import Acks
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.pull import Pulls
from sprawl.clock import SECOND_NS
from sprawl.delivery import subscriptions
from sprawl.edge.interfaces import ColdRequest, Connection
from sprawl.edge.pull_fast_path import PullFastPath
from sprawl.errors import SprawlError, Unavailable
from tests.models.plain_node import PlainConnection, PlainRequest, PlainWatcher, spawn
from tests.unit.delivery.test_delivery import Desk

WAIT_S: Final = 60


class Counter:
    """A subscription ``work`` and those who ask it.

    ``refused`` has what they were refused for, ``left`` those whom the application answers later.
    """

    def __init__(self, **settings: Any) -> None:
        self.desk = Desk()
        self.desk.put("work", order="none", **settings)
        self.refused: list[SprawlError] = []
        self.left: list[Connection] = []
        # What is done now waits for this mark; 0: for nothing.
        self.mark = 0
        self.disk = PlainWatcher()
        waits = DiskWaits()
        waits.attach(self.disk)
        self.fast_path = PullFastPath(
            self.desk.all,
            Pulls(self.desk.all, waits, lambda: self.mark),
            Acks(self.desk.all, waits, lambda: self.mark),
            spawn=spawn,
            reject=self._refuse,
            fallback=lambda connection, _: self.left.append(connection),
            now_ns=lambda: self.desk.now_ns,
            loop=asyncio.get_running_loop(),
        )

    def _refuse(self, connection: Connection, request: ColdRequest, error: SprawlError) -> None:
        self.refused.append(error)

    def ask(self, verb: str, body: object, connection: PlainConnection | None = None) -> Any:
        """The connection that has the answer, or waits for it; None when this is left to others."""
        connection = connection or PlainConnection()
        request = PlainRequest(body=json.dumps(body).encode(), consumer_call=("work", verb))
        return connection if self.fast_path.handle(connection, request) else None

    async def ack(self, body: object) -> Any:
        """The answer; None when this is left to others, or refused."""
        connection = self.ask("ack", body)
        async with asyncio.timeout(WAIT_S):
            while not (connection.finished is not None or self.left or self.refused):
                await asyncio.sleep(0)
        return None if connection.finished is None else _body(connection)

    @property
    def waiting_count(self) -> int:
        return self.desk.all.get("work").consumers_count


def _body(connection: PlainConnection) -> Any:
    assert connection.finished is False, "the answer has ended, the connection has not"
    head, _, body = bytes(connection.written).partition(b"\r\n\r\n")
    assert b"Content-Length: %d\r\n" % len(body) in head
    return json.loads(body)


def _texts(connection: PlainConnection) -> list[str]:
    return [message["payload"] for message in _body(connection)["messages"]]


async def test_a_pull_is_answered_the_moment_a_message_comes_and_its_ack_settles() -> None:
    counter = Counter()
    waiting = counter.ask("pull", {"wait_s": WAIT_S})
    assert waiting.finished is None
    counter.desk.publish("jobs", {"payload": "1"})
    assert _texts(waiting) == ["1"]
    assert counter.waiting_count == 0 and not counter.fast_path.waiting
    ack_id = _body(waiting)["messages"][0]["ack_id"]
    assert await counter.ack({"ack_ids": [ack_id]}) == {"results": ["ok"]}
    assert await counter.ack({"ack_ids": [ack_id]}) == {"results": ["stale"]}


async def test_an_ack_lets_those_have_messages_who_waited_for_it() -> None:
    counter = Counter(max_in_flight=1)
    for text in "12":
        counter.desk.publish("jobs", {"payload": text})
    taken = _body(counter.ask("pull", {"wait_s": WAIT_S}))["messages"]
    waiting = [counter.ask("pull", {"wait_s": WAIT_S}) for _ in range(2)]
    assert [connection.finished for connection in waiting] == [None, None]
    assert await counter.ack({"ack_ids": [taken[0]["ack_id"]]}) == {"results": ["ok"]}
    assert _texts(waiting[0]) == ["2"]
    assert waiting[1].finished is None


async def test_an_ack_comes_behind_the_pull_that_came_with_it() -> None:
    counter = Counter()
    counter.desk.publish("jobs", {"payload": "1"})
    taken = _body(counter.ask("pull", {}))["messages"]
    acking = asyncio.ensure_future(counter.ack({"ack_ids": [taken[0]["ack_id"]]}))
    await asyncio.sleep(0)
    waiting = counter.ask("pull", {"wait_s": WAIT_S})
    counter.desk.publish("jobs", {"payload": "2"})
    assert (_texts(waiting), acking.done()) == (["2"], False)
    assert await acking == {"results": ["ok"]}


async def test_an_ack_that_cannot_be_written_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    counter = Counter(hold_retention=True)
    counter.desk.publish("jobs", {"payload": "1"})
    ack_id = _body(counter.ask("pull", {}))["messages"][0]["ack_id"]
    error = Unavailable("this node does not lead the slot any more")
    monkeypatch.setattr(subscriptions, "write_progress", Mock(side_effect=error))
    assert await counter.ack({"ack_ids": [ack_id]}) is None
    assert counter.refused == [error]


def _taken(counter: Counter, *texts: str) -> list[str]:
    """The ack ids of these messages, which somebody has."""
    counter.desk.publish("jobs", *({"payload": text} for text in texts))
    messages = _body(counter.ask("pull", {"max": len(texts)}))["messages"]
    assert [message["payload"] for message in messages] == list(texts)
    return [message["ack_id"] for message in messages]


async def test_a_pull_settles_the_acks_it_brings_and_gives_what_they_let_go() -> None:
    counter = Counter(max_in_flight=2)
    first, second = _taken(counter, "1", "2")
    counter.desk.publish("jobs", {"payload": "3"})
    assert _texts(counter.ask("pull", {})) == []
    given = _body(counter.ask("pull", {"max": 9, "ack_ids": [first, "bent", first], "wait_s": 5}))
    assert given["results"] == ["ok", "forged", "stale"]
    assert [message["payload"] for message in given["messages"]] == ["3"]
    assert await counter.ack({"ack_ids": [second]}) == {"results": ["ok"]}


async def test_a_pull_that_waits_tells_of_its_acks_with_the_message_that_comes() -> None:
    counter = Counter()
    waiting = counter.ask("pull", {"ack_ids": _taken(counter, "1"), "wait_s": WAIT_S})
    assert waiting.finished is None and counter.desk.all.get("work").native.in_flight_count == 0
    counter.desk.publish("jobs", {"payload": "2"})
    assert _texts(waiting) == ["2"] and _body(waiting)["results"] == ["ok"]


async def test_a_pull_gives_nothing_before_its_acks_are_synced() -> None:
    counter = Counter()
    ids = _taken(counter, "1", "2")
    counter.mark = 7
    stays, goes = (counter.ask("pull", {"ack_ids": [ack_id], "wait_s": WAIT_S}) for ack_id in ids)
    counter.desk.publish("jobs", {"payload": "3"}, {"payload": "4"})
    assert (stays.finished, goes.finished, counter.waiting_count) == (None, None, 0)
    assert counter.fast_path.disconnected(goes)
    counter.disk.sync(7)
    assert _texts(stays) == ["3", "4"] and _body(stays)["results"] == ["ok"]
    assert not goes.written and not counter.fast_path.waiting


async def test_a_pull_whose_acks_cannot_be_written_is_refused_and_gives_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    counter = Counter(hold_retention=True)
    ids = _taken(counter, "1")
    counter.desk.publish("jobs", {"payload": "2"})
    error = Unavailable("this node does not lead the slot any more")
    monkeypatch.setattr(subscriptions, "write_progress", Mock(side_effect=error))
    assert counter.ask("pull", {"ack_ids": ids}) is not None
    async with asyncio.timeout(WAIT_S):
        while not counter.refused:
            await asyncio.sleep(0)
    assert counter.refused == [error] and not counter.fast_path.waiting
    assert _texts(counter.ask("pull", {})) == ["2"]


async def test_acks_that_count_are_told_though_the_subscription_is_gone() -> None:
    counter = Counter()
    waiting = counter.ask("pull", {"ack_ids": _taken(counter, "1"), "wait_s": WAIT_S})
    counter.desk.all.delete("work")
    async with asyncio.timeout(WAIT_S):
        while waiting.finished is None:
            await asyncio.sleep(0)
    assert _body(waiting) == {"messages": [], "results": ["ok"]}


async def test_a_pull_with_acks_that_are_written_unusually_is_left_whole() -> None:
    counter = Counter()
    (ack_id,) = _taken(counter, "1")
    bodies = (
        '{"ack_ids":[]}',
        '{"ack_ids":["%s",1]}',
        '{"ack_ids":["%s"],"max":0}',
        '{"ack_ids":["%s"],}',
        '{"ack_ids":{"a":["%s"]}}',
        '{"ack_ids":"%s"}',
        '{"ack_ids":["%s"],"ack_ids":["b"]}',
        '{"ack\\u005fids":["%s"]}',
        '{"ack_ids":["%s]"]}',
        '{"ack_ids":["%s"',
        '{"ack_ids"]["%s"]}',
    )
    for body in bodies:
        text = body.replace("%s", ack_id).encode()
        request = PlainRequest(body=text, consumer_call=("work", "pull"))
        assert not counter.fast_path.handle(PlainConnection(), request), body
    assert not counter.fast_path.waiting
    assert await counter.ack({"ack_ids": [ack_id]}) == {"results": ["ok"]}


async def test_a_pull_that_does_not_wait_is_answered_with_nothing() -> None:
    counter = Counter()
    assert _texts(counter.ask("pull", {})) == []
    assert counter.waiting_count == 0


async def test_a_pull_ends_with_its_time() -> None:
    counter = Counter()
    waiting = counter.ask("pull", {"wait_s": 0.01})
    async with asyncio.timeout(WAIT_S):
        while waiting.finished is None:
            await asyncio.sleep(0.001)
    assert _texts(waiting) == [] and counter.waiting_count == 0


async def test_who_goes_is_given_nothing_and_the_next_one_is() -> None:
    counter = Counter()
    gone, stays = (counter.ask("pull", {"wait_s": WAIT_S}) for _ in range(2))
    assert counter.fast_path.disconnected(gone) and not counter.fast_path.disconnected(gone)
    counter.desk.publish("jobs", {"payload": "1"})
    assert not gone.written and gone.is_closed
    assert _texts(stays) == ["1"]


async def test_a_pull_that_waits_in_a_pause_goes_on_after_it() -> None:
    counter = Counter()
    counter.desk.all.pause("work", is_paused=True)
    counter.desk.publish("jobs", {"payload": "1"})
    waiting = counter.ask("pull", {"wait_s": WAIT_S})
    async with asyncio.timeout(WAIT_S):
        while not counter.waiting_count:
            await asyncio.sleep(0)
        counter.desk.all.pause("work", is_paused=False)
        while waiting.finished is None:
            await asyncio.sleep(0)
    assert _texts(waiting) == ["1"]


@pytest.mark.parametrize("end", ["delete", "drain"])
async def test_a_pull_ends_with_its_subscription_and_with_the_node(end: str) -> None:
    counter = Counter()
    waiting = counter.ask("pull", {"wait_s": WAIT_S})
    if end == "delete":
        counter.desk.all.delete("work")
    else:
        counter.desk.all.drain()
    async with asyncio.timeout(WAIT_S):
        while not counter.refused and waiting.finished is None:
            await asyncio.sleep(0)
    if end == "delete":
        assert [error.code for error in counter.refused] == ["subscription_not_found"]
        assert counter.ask("pull", {}) is None
    else:
        assert _texts(waiting) == []


async def test_what_is_unusual_is_left_to_the_application() -> None:
    counter = Counter()
    for verb, body in (
        ("pull", {"max": 0}),
        ("pull", {"other": 1}),
        ("nack", {"ack_ids": ["x"]}),
    ):
        assert counter.ask(verb, body) is None, (verb, body)
    for body in ({}, {"ack_ids": [1]}):
        assert await counter.ack(body) is None
        assert counter.left.pop()
    counter.desk.put("auto", ack="auto")
    request = PlainRequest(consumer_call=("auto", "pull"))
    assert not counter.fast_path.handle(PlainConnection(), request)
    assert not counter.fast_path.handle(PlainConnection(), PlainRequest())


class _Pipelined(PlainConnection):
    """The end of an answer brings the next request at once."""

    def __init__(self, counter: Counter) -> None:
        super().__init__()
        self._counter = counter
        self.left: list[bool] = []

    def finish(self, close: bool) -> None:
        self.left.append(self._counter.ask("pull", {}) is None)


async def test_an_answer_does_not_begin_inside_another() -> None:
    counter = Counter()
    connection = _Pipelined(counter)
    assert counter.ask("pull", {}, connection) is connection
    assert connection.left == [True]
    assert counter.ask("pull", {}) is not None


async def test_the_same_body_asks_for_the_same_after_a_change() -> None:
    counter = Counter()
    assert _texts(counter.ask("pull", {"max": 1})) == []
    counter.desk.put("work", replaces=True, order="none", lease_s=5)
    counter.desk.publish("jobs", {"payload": "1"}, {"payload": "2"})
    assert _texts(counter.ask("pull", {"max": 1})) == ["1"]
    counter.desk.now_ns += 6 * SECOND_NS
    assert _texts(counter.ask("pull", {"max": 1})) == ["1"], "its lease is the new one"
