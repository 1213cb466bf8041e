"""The pull fast path: waiting, disconnects, acks and fallback to the application."""

import asyncio
import json
from typing import Any, Final
from unittest.mock import Mock

import pytest

from sprawl._hot.interfaces import Connection
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.pull import Pulls
from sprawl.delivery.subscriptions import progress_writer
from sprawl.edge.streams.pull_fast_path import PullFastPath
from sprawl.errors import SprawlError, Unavailable
from sprawl.system.clock import SECOND_NS
from tests.support.fakes.delivery import DeliveryHarness
from tests.support.fakes.plain_node import PlainConnection, PlainRequest, PlainWatcher, spawn

WAIT_S: Final = 60


class Harness:
    """A fast path serving the subscription ``work``.

    ``rejected`` collects error responses, and ``fallbacks`` the connections passed to the
    application.
    """

    def __init__(self, *, has_disk: bool = False, **settings: Any) -> None:
        self.desk = DeliveryHarness()
        self.desk.put("work", order="none", **settings)
        # The engine has none, so that messages are visible without a commit.
        self.desk.all.records.has_disk = has_disk
        self.rejected: list[SprawlError] = []
        self.fallbacks: list[Connection] = []
        # The commit sequence that writes wait for. 0 means no wait.
        self.mark = 0
        self.disk = PlainWatcher()
        waits = DiskWaits()
        waits.attach(self.disk)
        self.pulls = Pulls(self.desk.all, waits, lambda: self.mark)
        self.fast_path = PullFastPath(
            self.desk.all,
            self.pulls,
            Acks(self.desk.all, waits, lambda: self.mark),
            spawn=spawn,
            reject=self._reject,
            fallback=lambda connection, _: self.fallbacks.append(connection),
            now_ns=lambda: self.desk.now_ns,
            loop=asyncio.get_running_loop(),
        )

    def _reject(self, connection: Connection, path: str, error: SprawlError) -> None:
        self.rejected.append(error)

    def send(
        self,
        verb: str,
        body: object,
        connection: PlainConnection | None = None,
        pull_id: bytes = b"",
    ) -> Any:
        """Send a request. Return its connection, or None if the fast path declines it."""
        connection = connection or PlainConnection()
        request = PlainRequest(body=json.dumps(body).encode(), consumer_call=("work", verb))
        request.headers = [(b"pull-id", pull_id)] if pull_id else []
        return connection if self.fast_path.handle(connection, request) else None

    async def ack(self, body: object) -> Any:
        """Send an ack. Return the response body, or None after a fallback or an error."""
        connection = self.send("ack", body)
        async with asyncio.timeout(WAIT_S):
            while not (connection.finished is not None or self.fallbacks or self.rejected):
                await asyncio.sleep(0)
        return None if connection.finished is None else _body(connection)

    @property
    def waiting_count(self) -> int:
        return self.desk.all.table.get("work").consumers_count


def _body(connection: PlainConnection) -> Any:
    assert connection.finished is False, "the response must finish without closing"
    head, _, body = bytes(connection.written).partition(b"\r\n\r\n")
    assert b"Content-Length: %d\r\n" % len(body) in head
    return json.loads(body)


def _texts(connection: PlainConnection) -> list[str]:
    return [message["payload"] for message in _body(connection)["messages"]]


async def test_waiting_pull_gets_a_new_message_and_ack_settles_it() -> None:
    harness = Harness()
    waiting = harness.send("pull", {"wait_s": WAIT_S})
    assert waiting.finished is None
    harness.desk.publish("jobs", {"payload": "1"})
    assert _texts(waiting) == ["1"]
    assert harness.waiting_count == 0 and not harness.fast_path.waiting
    ack_id = _body(waiting)["messages"][0]["ack_id"]
    assert await harness.ack({"ack_ids": [ack_id]}) == {"results": ["ok"]}
    assert await harness.ack({"ack_ids": [ack_id]}) == {"results": ["stale"]}


async def test_ack_unblocks_a_pull_at_the_in_flight_limit() -> None:
    harness = Harness(max_in_flight=1)
    for text in "12":
        harness.desk.publish("jobs", {"payload": text})
    leased = _body(harness.send("pull", {"wait_s": WAIT_S}))["messages"]
    waiting = [harness.send("pull", {"wait_s": WAIT_S}) for _ in range(2)]
    assert [connection.finished for connection in waiting] == [None, None]
    assert await harness.ack({"ack_ids": [leased[0]["ack_id"]]}) == {"results": ["ok"]}
    assert _texts(waiting[0]) == ["2"]
    assert waiting[1].finished is None


async def test_ack_runs_after_a_simultaneous_pull() -> None:
    harness = Harness()
    harness.desk.publish("jobs", {"payload": "1"})
    leased = _body(harness.send("pull", {}))["messages"]
    acking = asyncio.ensure_future(harness.ack({"ack_ids": [leased[0]["ack_id"]]}))
    await asyncio.sleep(0)
    waiting = harness.send("pull", {"wait_s": WAIT_S})
    harness.desk.publish("jobs", {"payload": "2"})
    assert (_texts(waiting), acking.done()) == (["2"], False)
    assert await acking == {"results": ["ok"]}


async def test_ack_fails_if_progress_cannot_be_written(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness(hold_retention=True)
    harness.desk.publish("jobs", {"payload": "1"})
    ack_id = _body(harness.send("pull", {}))["messages"][0]["ack_id"]
    error = Unavailable("this node does not lead the slot any more")
    monkeypatch.setattr(progress_writer, "write_progress", Mock(side_effect=error))
    assert await harness.ack({"ack_ids": [ack_id]}) is None
    assert harness.rejected == [error]


def _lease(harness: Harness, *texts: str) -> list[str]:
    """Publish and lease these messages, and return their ack ids."""
    harness.desk.publish("jobs", *({"payload": text} for text in texts))
    messages = _body(harness.send("pull", {"max": len(texts)}))["messages"]
    assert [message["payload"] for message in messages] == list(texts)
    return [message["ack_id"] for message in messages]


async def test_pull_applies_its_acks_before_leasing() -> None:
    harness = Harness(max_in_flight=2)
    first, second = _lease(harness, "1", "2")
    harness.desk.publish("jobs", {"payload": "3"})
    assert _texts(harness.send("pull", {})) == []
    given = _body(harness.send("pull", {"max": 9, "ack_ids": [first, "bent", first], "wait_s": 5}))
    assert given["results"] == ["ok", "forged", "stale"]
    assert [message["payload"] for message in given["messages"]] == ["3"]
    assert await harness.ack({"ack_ids": [second]}) == {"results": ["ok"]}


async def test_waiting_pull_returns_ack_results_with_the_next_message() -> None:
    harness = Harness()
    waiting = harness.send("pull", {"ack_ids": _lease(harness, "1"), "wait_s": WAIT_S})
    assert (
        waiting.finished is None and harness.desk.all.table.get("work").native.in_flight_count == 0
    )
    harness.desk.publish("jobs", {"payload": "2"})
    assert _texts(waiting) == ["2"] and _body(waiting)["results"] == ["ok"]


async def test_pull_leases_nothing_until_its_acks_are_synced() -> None:
    harness = Harness()
    ids = _lease(harness, "1", "2")
    harness.mark = 7
    stays, goes = (harness.send("pull", {"ack_ids": [ack_id], "wait_s": WAIT_S}) for ack_id in ids)
    harness.desk.publish("jobs", {"payload": "3"}, {"payload": "4"})
    assert (stays.finished, goes.finished, harness.waiting_count) == (None, None, 0)
    assert harness.fast_path.disconnected(goes)
    harness.disk.sync(7)
    assert _texts(stays) == ["3", "4"] and _body(stays)["results"] == ["ok"]
    assert not goes.written and not harness.fast_path.waiting


async def test_pull_fails_without_leasing_if_its_acks_cannot_be_written(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = Harness(hold_retention=True)
    ids = _lease(harness, "1")
    harness.desk.publish("jobs", {"payload": "2"})
    error = Unavailable("this node does not lead the slot any more")
    monkeypatch.setattr(progress_writer, "write_progress", Mock(side_effect=error))
    assert harness.send("pull", {"ack_ids": ids}) is not None
    async with asyncio.timeout(WAIT_S):
        while not harness.rejected:
            await asyncio.sleep(0)
    assert harness.rejected == [error] and not harness.fast_path.waiting
    assert _texts(harness.send("pull", {})) == ["2"]


async def test_ack_results_are_returned_after_the_subscription_is_deleted() -> None:
    harness = Harness()
    waiting = harness.send("pull", {"ack_ids": _lease(harness, "1"), "wait_s": WAIT_S})
    harness.desk.all.delete("work")
    async with asyncio.timeout(WAIT_S):
        while waiting.finished is None:
            await asyncio.sleep(0)
    assert _body(waiting) == {"messages": [], "results": ["ok"]}


async def test_pull_with_unusual_ack_syntax_falls_back_without_effect() -> None:
    harness = Harness()
    (ack_id,) = _lease(harness, "1")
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
        assert not harness.fast_path.handle(PlainConnection(), request), body
    assert not harness.fast_path.waiting
    assert await harness.ack({"ack_ids": [ack_id]}) == {"results": ["ok"]}


async def test_pull_without_wait_returns_empty() -> None:
    harness = Harness()
    assert _texts(harness.send("pull", {})) == []
    assert harness.waiting_count == 0


async def test_pull_times_out() -> None:
    harness = Harness()
    waiting = harness.send("pull", {"wait_s": 0.01})
    async with asyncio.timeout(WAIT_S):
        while waiting.finished is None:
            await asyncio.sleep(0.001)
    assert _texts(waiting) == [] and harness.waiting_count == 0


async def test_disconnected_client_is_skipped() -> None:
    harness = Harness()
    gone, stays = (harness.send("pull", {"wait_s": WAIT_S}) for _ in range(2))
    assert harness.fast_path.disconnected(gone) and not harness.fast_path.disconnected(gone)
    harness.desk.publish("jobs", {"payload": "1"})
    assert not gone.written and gone.is_closed
    assert _texts(stays) == ["1"]


async def test_pull_on_a_paused_subscription_completes_after_resume() -> None:
    harness = Harness()
    harness.desk.all.pause("work", is_paused=True)
    harness.desk.publish("jobs", {"payload": "1"})
    waiting = harness.send("pull", {"wait_s": WAIT_S})
    async with asyncio.timeout(WAIT_S):
        while not harness.waiting_count:
            await asyncio.sleep(0)
        harness.desk.all.pause("work", is_paused=False)
        while waiting.finished is None:
            await asyncio.sleep(0)
    assert _texts(waiting) == ["1"]


@pytest.mark.parametrize("end", ["delete", "drain"])
async def test_pull_ends_on_delete_and_on_shutdown(end: str) -> None:
    harness = Harness()
    waiting = harness.send("pull", {"wait_s": WAIT_S})
    if end == "delete":
        harness.desk.all.delete("work")
    else:
        harness.desk.all.table.drain()
    async with asyncio.timeout(WAIT_S):
        while not harness.rejected and waiting.finished is None:
            await asyncio.sleep(0)
    if end == "delete":
        assert [error.code for error in harness.rejected] == ["subscription_not_found"]
        assert harness.send("pull", {}) is None
    else:
        assert _texts(waiting) == []


async def test_unusual_requests_fall_back_to_the_application() -> None:
    harness = Harness()
    for verb, body in (
        ("pull", {"max": 0}),
        ("pull", {"other": 1}),
        ("nack", {"ack_ids": ["x"]}),
    ):
        assert harness.send(verb, body) is None, (verb, body)
    for body in ({}, {"ack_ids": [1]}):
        assert await harness.ack(body) is None
        assert harness.fallbacks.pop()
    harness.desk.put("auto", ack="auto")
    request = PlainRequest(consumer_call=("auto", "pull"))
    assert not harness.fast_path.handle(PlainConnection(), request)
    assert not harness.fast_path.handle(PlainConnection(), PlainRequest())


class _Pipelined(PlainConnection):
    """A connection that sends its next request as soon as a response finishes."""

    def __init__(self, harness: Harness) -> None:
        super().__init__()
        self._harness = harness
        self.fallbacks: list[bool] = []

    def finish(self, close: bool) -> None:
        self.fallbacks.append(self._harness.send("pull", {}) is None)


async def test_pipelined_requests_do_not_recurse() -> None:
    harness = Harness()
    connection = _Pipelined(harness)
    assert harness.send("pull", {}, connection) is connection
    assert connection.fallbacks == [True]
    assert harness.send("pull", {}) is not None


async def test_config_change_invalidates_cached_pull_requests() -> None:
    harness = Harness()
    assert _texts(harness.send("pull", {"max": 1})) == []
    harness.desk.put("work", replaces=True, order="none", lease_s=5)
    harness.desk.publish("jobs", {"payload": "1"}, {"payload": "2"})
    assert _texts(harness.send("pull", {"max": 1})) == ["1"]
    harness.desk.now_ns += 6 * SECOND_NS
    assert _texts(harness.send("pull", {"max": 1})) == ["1"], "its lease is the new one"


async def _turns() -> None:
    for _ in range(5):
        await asyncio.sleep(0)


@pytest.mark.parametrize("has_message", [False, True])
async def test_acks_and_leases_of_a_pull_with_an_id_share_one_sync(has_message: bool) -> None:
    harness = Harness(has_disk=True)
    harness.desk.publish("jobs", *({"payload": text} for text in "12"[: 1 + has_message]))
    (first,) = _body(harness.send("pull", {"max": 1}))["messages"]
    harness.mark = 1
    pull = harness.send("pull", {"ack_ids": [first["ack_id"]]}, pull_id=b"one")
    await _turns()
    assert pull.finished is None
    harness.disk.sync(1)
    assert (_body(pull)["results"], _texts(pull)) == (["ok"], ["2"] if has_message else [])
    assert not harness.fast_path.waiting and not harness.pulls.ids.running


@pytest.mark.parametrize("has_message", [False, True])
async def test_pull_with_an_id_fails_once_if_its_sync_fails(has_message: bool) -> None:
    harness = Harness(has_disk=True)
    harness.desk.publish("jobs", *({"payload": text} for text in "12"[: 1 + has_message]))
    (first,) = _body(harness.send("pull", {"max": 1}))["messages"]
    harness.mark = 1
    pull = harness.send("pull", {"ack_ids": [first["ack_id"]], "wait_s": WAIT_S}, pull_id=b"one")
    await _turns()
    for _, on_synced in harness.disk.unsynced:
        on_synced(False)
    assert [error.code for error in harness.rejected] == ["leader_lost"]
    assert not pull.written and harness.waiting_count == 0 and not harness.pulls.ids.running
