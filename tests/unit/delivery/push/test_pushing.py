"""Subscriptions that are pushed, over a real log to real endpoints: what each answer does, and what is reached at all."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from sprawl.clock import SECOND_NS
from sprawl.delivery.config import PushConfig
from sprawl.delivery.push import circuit, connector, endpoint, target
from sprawl.delivery.push.connector import Connector, Resolve, resolve
from sprawl.delivery.push.manager import PushManager
from sprawl.errors import Conflict, InvalidRequest
from sprawl.limits import PUSH_FAILURES_MAX, PUSH_LANES_MAX
from sprawl.node.tasks import Tasks
from tests.receiver import OK, Authority, Received, Receiver, answer
from tests.unit.delivery.test_delivery import Desk

WAIT_S = 60


class PushDesk(Desk):
    """A desk whose clock is the real one, and that pushes."""

    def __init__(self, allowed: Sequence[str], resolve: Resolve) -> None:
        super().__init__()
        self.failures: list[Exception] = []
        self.tasks = Tasks(self.failures.append)
        self.pushing = PushManager(
            self.all,
            Connector(allowed, resolve=resolve),
            spawn=self.tasks.start,
            now_ns=time.time_ns,
            rng=Random(1),
        )

    async def push(
        self, url: str, *, name: str = "work", replaces: bool = False, **config: Any
    ) -> None:
        """A subscription that is pushed there."""
        push = PushConfig(url=url)
        await self.pushing.check(name, push)
        self.put(
            name, replaces=replaces, **{"push": push, "retry": (0,), "lease_s": WAIT_S} | config
        )
        self.pushing.follow(name)

    def delete(self, name: str) -> None:
        self.all.delete(name)
        self.pushing.follow(name)

    async def tick(self) -> None:
        while True:
            self.now_ns = time.time_ns()
            self.all.tick()
            await asyncio.sleep(0.01)

    async def until(self, is_so: Callable[[], object]) -> None:
        async with asyncio.timeout(WAIT_S):
            while not is_so():
                assert not self.failures, self.failures
                await asyncio.sleep(0.01)

    @property
    def backlog(self) -> int:
        return self.all.table.get("work").native.backlog(0, 100)

    @property
    def dead(self) -> int:
        return len(self.all.table.get("work").native.dead(100))

    @property
    def failures_count(self) -> int:
        """Of its endpoint, in a row."""
        failures = self.standing("failures")
        assert isinstance(failures, int)
        return failures

    def standing(self, member: str) -> object:
        standing = self.pushing.standing("work")
        assert standing is not None
        return standing[member]


@asynccontextmanager
async def _desk(*allowed: str, resolve: Resolve = resolve) -> AsyncIterator[PushDesk]:
    desk = PushDesk(allowed or ("127.0.0.1",), resolve)
    desk.now_ns = time.time_ns()
    desk.tasks.start("tick", desk.tick())
    yield desk
    await desk.tasks.stop()
    assert not desk.failures


@pytest.fixture(autouse=True)
def _times(monkeypatch: pytest.MonkeyPatch) -> None:
    """Short pauses, and connections that live on however slow the machine is."""
    monkeypatch.setattr(circuit, "PUSH_PAUSE_S_MIN", 0.01)
    monkeypatch.setattr(endpoint, "PUSH_IDLE_S", 10 * WAIT_S)
    monkeypatch.setattr(connector, "PUSH_CONNECTION_S", 10 * WAIT_S)


async def test_2xx_settles_a_message_and_its_connection_is_used_again() -> None:
    with Receiver(lambda _: OK) as receiver:
        async with _desk() as desk:
            await desk.push(receiver.url())
            texts = [f"{number}" for number in range(2 * PUSH_LANES_MAX)]
            for text in texts:
                desk.publish("jobs", {"payload": text})
                await desk.until(lambda: not desk.backlog)
            assert receiver.texts == texts
            assert {request.path for request in receiver.requests} == {"/hook?x=1"}
            assert len(receiver.connections) <= PUSH_LANES_MAX
            assert desk.pushing.counters()["push_delivered"] == len(texts)


async def test_a_failed_message_comes_again_before_the_next_of_its_key() -> None:
    def respond(request: Received) -> bytes:
        return (
            OK if request.text != "a1" or request.headers["sprawl-attempt"] == "3" else answer(500)
        )

    with Receiver(respond) as receiver:
        async with _desk() as desk:
            await desk.push(receiver.url())
            desk.publish(
                "jobs", *({"key": text[0], "payload": text} for text in ("a1", "a2", "b1"))
            )
            await desk.until(lambda: not desk.backlog)
            assert [text for text in receiver.texts if text[0] == "a"] == ["a1", "a1", "a1", "a2"]
            ids = {r.headers["webhook-id"] for r in receiver.requests if r.text == "a1"}
            assert len(ids) == 1, "all attempts are one event"


@pytest.mark.parametrize(
    "reply",
    [
        answer(400),
        answer(500),
        answer(302, Location="http://127.0.0.1:1/elsewhere"),
        b"HTTP/1.1 200 OK\r\nContent-Le",
        b"no HTTP at all\r\n\r\n",
        b"",
    ],
)
async def test_after_its_attempts_a_message_is_dead(reply: bytes) -> None:
    with Receiver(lambda _: reply) as receiver:
        async with _desk() as desk:
            await desk.push(receiver.url(), max_attempts=2)
            desk.publish("jobs", {"payload": "1"})
            await desk.until(lambda: desk.dead)
            assert receiver.texts == ["1", "1"]
            (reason,) = desk.all.table.get("work").reasons.values()
            assert reason and reason == desk.standing("cause")


async def test_who_does_not_answer_in_time_has_failed() -> None:
    with Receiver(lambda _: None) as receiver:
        async with _desk() as desk:
            await desk.push(receiver.url(), max_attempts=1, lease_s=0.2)
            desk.publish("jobs", {"payload": "1"})
            await desk.until(lambda: desk.dead)
            assert desk.standing("cause") == "no response within 0.2 s"


async def test_an_answer_counts_though_its_body_is_cut_or_endless() -> None:
    endless = b"HTTP/1.1 200 OK\r\nContent-Length: 9999999\r\n\r\n" + b"x" * 200_000
    cut = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nx"

    def respond(request: Received) -> bytes:
        return endless if request.text == "1" else cut

    with Receiver(respond) as receiver:
        # Behind an answer like these the connection ends.
        async with _desk() as desk:
            await desk.push(receiver.url(), max_attempts=1)
            desk.publish("jobs", {"payload": "1"}, {"payload": "2"})
            await desk.until(lambda: not desk.backlog)
            assert sorted(receiver.texts) == ["1", "2"] and not desk.dead


async def test_an_endpoint_that_is_away_costs_no_attempts() -> None:
    # A port that nobody listens on, and nobody else can have.
    with socket.socket() as away:
        away.bind(("127.0.0.1", 0))
        async with _desk() as desk:
            await desk.push(f"http://127.0.0.1:{away.getsockname()[1]}/", max_attempts=1)
            desk.publish("jobs", {"payload": "1"})
            await desk.until(lambda: desk.failures_count >= PUSH_FAILURES_MAX + 3)
            assert not desk.dead and desk.pushing.gauges()["push_circuits_open"] == 1
            with Receiver(lambda _: OK) as receiver:
                await desk.push(receiver.url(), replaces=True)
                await desk.until(lambda: not desk.backlog)
                assert receiver.texts == ["1"] and desk.standing("circuit") == "closed"


async def test_an_endpoint_that_fails_is_tried_with_one_message_at_a_time() -> None:
    with Receiver(lambda _: answer(503)) as receiver:
        async with _desk() as desk:
            await desk.push(receiver.url(), order="none", max_attempts=1)
            desk.publish("jobs", *({"payload": f"{number}"} for number in range(100)))
            await desk.until(lambda: desk.failures_count >= PUSH_FAILURES_MAX + 5)
            # Of those that were on their way when it opened only the first are failures; behind that each is one.
            assert len(receiver.requests) <= desk.failures_count + PUSH_LANES_MAX
            receiver.respond = lambda _: OK
            await desk.until(lambda: not desk.backlog)
            assert set(receiver.texts) == {f"{number}" for number in range(100)}
            assert not desk.dead


async def test_nothing_comes_before_the_endpoint_wants_it() -> None:
    with Receiver(lambda _: answer(429, Retry_After="3600")) as receiver:
        async with _desk() as desk:
            await desk.push(receiver.url(), order="none")
            desk.publish("jobs", {"payload": "1"})
            await desk.until(lambda: desk.standing("circuit") == "open")
            wait_s = desk.standing("next_try_s")
            assert isinstance(wait_s, float) and 3_000 < wait_s <= 3_600
            # Somebody changes the subscription: it is tried at once.
            receiver.respond = lambda _: OK
            await desk.push(receiver.url(), order="none", lease_s=30, replaces=True)
            await desk.until(lambda: not desk.backlog)


async def test_what_an_endpoint_says_to_one_subscription_holds_for_all() -> None:
    came_ns: list[int] = []

    def respond(request: Received) -> bytes:
        came_ns.append(time.time_ns())
        return answer(429, Retry_After="1") if len(came_ns) == 1 else OK

    with Receiver(respond) as receiver:
        async with _desk() as desk:
            await desk.push(receiver.url())
            # It waits for a message when the endpoint wants none any more.
            await desk.push(f"{receiver.url()}&y=2", name="other", topics=("more",))
            desk.publish("jobs", {"payload": "1"})
            await desk.until(lambda: desk.standing("circuit") == "open")
            desk.publish("more", {"payload": "2"})
            await desk.until(lambda: len(came_ns) == 3)
            assert min(came_ns[1:]) - came_ns[0] >= SECOND_NS
            await desk.until(lambda: not desk.backlog)
            assert sorted(receiver.texts) == ["1", "1", "2"]


async def test_many_subscriptions_try_an_endpoint_that_fails_with_one_message() -> None:
    with Receiver(lambda _: answer(500)) as receiver:
        async with _desk() as desk:
            names = [f"s{number}" for number in range(5)]
            for name in ("work", *names):
                await desk.push(receiver.url(), name=name, max_attempts=1_000)
            desk.publish("jobs", {"payload": "1"})
            await desk.until(lambda: desk.failures_count >= PUSH_FAILURES_MAX + 10)
            # Behind those that were on their way when it opened, each is a failure.
            assert len(receiver.requests) <= desk.failures_count + len(names) + 1
            assert desk.pushing.gauges() == {"push_endpoints": 6, "push_circuits_open": 1}
            tried = {request.headers["sprawl-subscription"] for request in receiver.requests}
            assert tried == {"work", *names}
            for name in ("work", *names):
                desk.delete(name)
            await desk.until(lambda: not desk.pushing.gauges()["push_endpoints"])
            assert not desk.pushing.gauges()["push_circuits_open"], "nobody is left to know"


async def test_an_endpoint_that_is_gone_pauses_its_subscription() -> None:
    with Receiver(lambda _: answer(410)) as receiver:
        async with _desk() as desk:
            await desk.push(receiver.url(), max_attempts=1)
            desk.publish("jobs", {"payload": "1"})
            await desk.until(lambda: desk.all.table.get("work").is_paused)
            receiver.respond = lambda _: OK
            desk.all.pause("work", is_paused=False)
            await desk.until(lambda: not desk.backlog)
            assert not desk.dead


async def test_a_name_that_leads_elsewhere_later_is_not_followed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    addresses = ["93.184.215.14"]

    async def rebinding(host: str, port: int) -> Sequence[str]:
        return addresses

    with Receiver(lambda _: OK) as receiver:
        async with _desk("10.0.0.1", resolve=rebinding) as desk:
            monkeypatch.setattr(target, "PORTS", (receiver.port,))
            await desk.push(f"https://example.com:{receiver.port}/", max_attempts=1)
            addresses[0] = "127.0.0.1"
            desk.publish("jobs", {"payload": "1"})
            await desk.until(lambda: desk.standing("circuit") != "closed")
            assert "loopback" in str(desk.standing("cause"))
            assert not receiver.connections and not desk.dead


async def test_it_connects_to_the_address_that_was_checked_under_the_name_of_the_url(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.path))
    asked: list[str] = []

    async def once(host: str, port: int) -> Sequence[str]:
        asked.append(host)
        return ["127.0.0.1"]

    # Nobody but this resolver knows the name: a second look-up anywhere would fail.
    with Receiver(lambda _: OK, authority.serve("hook.test")) as receiver:
        async with _desk("127.0.0.0/8", resolve=once) as desk:
            await desk.push(receiver.url("hook.test"))
            asked.clear()
            desk.publish("jobs", {"payload": "1"})
            await desk.until(lambda: not desk.backlog)
            assert asked == ["hook.test"]
            assert receiver.connections == ["hook.test"]
            assert receiver.requests[0].headers["host"] == f"hook.test:{receiver.port}"


async def test_a_certificate_of_another_name_is_not_believed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.path))

    async def here(host: str, port: int) -> Sequence[str]:
        return ["127.0.0.1"]

    with Receiver(lambda _: OK, authority.serve("other.test")) as receiver:
        async with _desk("127.0.0.1", resolve=here) as desk:
            await desk.push(receiver.url("hook.test"), max_attempts=1)
            desk.publish("jobs", {"payload": "1"})
            await desk.until(lambda: desk.standing("circuit") != "closed")
            assert "certificate" in str(desk.standing("cause")).lower()
            assert not receiver.requests and not desk.dead


async def test_many_messages_are_on_their_way_at_once_but_not_more_than_its_lanes() -> None:
    with Receiver(lambda _: None) as receiver:
        async with _desk() as desk:
            await desk.push(receiver.url(), order="none")
            desk.publish("jobs", *({"payload": f"{number}"} for number in range(100)))
            await desk.until(lambda: len(receiver.requests) == PUSH_LANES_MAX)
            assert len(set(receiver.texts)) == PUSH_LANES_MAX


async def test_what_is_on_its_way_ends_before_a_drain_does() -> None:
    with Receiver(lambda _: None) as receiver:
        async with _desk() as desk:
            await desk.push(receiver.url(), order="none")
            desk.publish("jobs", {"payload": "1"}, {"payload": "2"})
            await desk.until(lambda: len(receiver.requests) == 2)
            desk.all.table.drain()
            drained = asyncio.ensure_future(desk.pushing.drain())
            desk.publish("jobs", {"payload": "3"})
            receiver.release(OK)
            await asyncio.wait_for(drained, WAIT_S)
            assert desk.backlog == 1 and sorted(receiver.texts) == ["1", "2"]


async def test_a_subscription_ends_with_what_it_was_and_may_come_back() -> None:
    with Receiver(lambda _: OK) as receiver:
        async with _desk() as desk:
            await desk.push(receiver.url())
            with pytest.raises(Conflict):
                desk.all.ask("work", "json", messages_max=1, bytes_max=1)
            desk.delete("work")
            await desk.push(receiver.url())
            desk.publish("jobs", {"payload": "1"})
            await desk.until(lambda: not desk.backlog)
            # Without an endpoint it is pulled.
            desk.put("work", replaces=True)
            desk.pushing.follow("work")
            await desk.until(lambda: desk.pushing.standing("work") is None)
            desk.publish("jobs", {"payload": "2"})
            assert await desk.texts("work") == ["2"]
            assert receiver.texts == ["1"]


async def test_where_it_may_not_push_to_nothing_is_made() -> None:
    async with _desk("10.0.0.1") as desk:
        for url in (
            "https://127.0.0.1/",
            "https://localhost/",
            "https://2130706433/",
            "https://0x7f.1/",
        ):
            with pytest.raises(InvalidRequest, match="loopback"):
                await desk.push(url)
        assert "work" not in desk.all
