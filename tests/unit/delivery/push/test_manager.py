"""Push subscriptions over a real log, delivering to local HTTP servers."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock, patch

import pytest

from sprawl.delivery.push import circuit, connector, endpoint, manager, pool, target
from sprawl.delivery.push.connector import Connector, Resolve, resolve
from sprawl.delivery.push.manager import PushManager
from sprawl.delivery.state.config import PushConfig
from sprawl.delivery.subscriptions.consumer import PulledBatch, PullOptions
from sprawl.delivery.subscriptions.live import NEVER_NS, LiveSubscription
from sprawl.errors import Conflict, InvalidRequest
from sprawl.limits import PUSH_CONCURRENCY_DEFAULT, PUSH_FAILURES_MAX
from sprawl.node.tasks import Tasks
from tests.support.fakes.delivery import DeliveryHarness
from tests.support.polling import async_until
from tests.support.programs.push_receiver import (
    OK,
    Authority,
    GatedReceiver,
    Received,
    Receiver,
    answer,
)

WAIT_S = 60


class PushHarness(DeliveryHarness):
    """A harness with push delivery and a real clock."""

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
            shared_connections_max=manager.PUSH_SHARED_CONNECTIONS_MAX,
        )

    async def push(
        self, url: str, *, name: str = "work", replaces: bool = False, **config: Any
    ) -> None:
        """Create a subscription that pushes to the URL."""
        push = PushConfig(url=url, concurrency=config.pop("concurrency", PUSH_CONCURRENCY_DEFAULT))
        await self.pushing.check(name, push)
        self.put(
            name, replaces=replaces, **{"push": push, "retry": (0,), "lease_s": WAIT_S} | config
        )
        self.pushing.sync_subscription(name)

    def delete(self, name: str) -> None:
        self.all.delete(name)
        self.pushing.sync_subscription(name)

    async def tick(self) -> None:
        while True:
            self.now_ns = time.time_ns()
            self.all.tick()
            await asyncio.sleep(0.01)

    async def until(self, is_so: Callable[[], object]) -> None:
        def is_met() -> bool:
            if is_so():
                return True
            assert not self.failures, self.failures
            return False

        await async_until(is_met, timeout_s=WAIT_S, interval_s=0.01)

    @property
    def backlog(self) -> int:
        return self.all.table.get("work").native.backlog(0, 100)

    @property
    def dead(self) -> int:
        return len(self.all.table.get("work").native.dead(100))

    @property
    def failures_count(self) -> int:
        """The endpoint's consecutive failures."""
        failures = self.circuit_status("failures")
        assert isinstance(failures, int)
        return failures

    def circuit_status(self, member: str) -> object:
        standing = self.pushing.circuit_status("work")
        assert standing is not None
        return standing[member]


@asynccontextmanager
async def _harness(*allowed: str, resolve: Resolve = resolve) -> AsyncIterator[PushHarness]:
    harness = PushHarness(allowed or ("127.0.0.1",), resolve)
    harness.now_ns = time.time_ns()
    harness.tasks.start("tick", harness.tick())
    yield harness
    await harness.tasks.stop()
    assert not harness.failures


@pytest.fixture(autouse=True)
def _times(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten backoff, and keep connections alive even on a slow machine."""
    monkeypatch.setattr(circuit, "PUSH_PAUSE_S_MIN", 0.01)
    monkeypatch.setattr(endpoint, "PUSH_PAUSE_S_MIN", 0.01)
    monkeypatch.setattr(endpoint, "PUSH_IDLE_S", 10 * WAIT_S)
    monkeypatch.setattr(pool, "PUSH_IDLE_S", 10 * WAIT_S)
    monkeypatch.setattr(connector, "PUSH_CONNECTION_S", 10 * WAIT_S)


async def test_2xx_acks_and_reuses_the_connection() -> None:
    with Receiver(lambda _: OK) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url())
            texts = [f"{number}" for number in range(2 * PUSH_CONCURRENCY_DEFAULT)]
            for text in texts:
                harness.publish("jobs", {"payload": text})
                await harness.until(lambda: not harness.backlog)
            assert receiver.texts == texts
            assert {request.path for request in receiver.requests} == {"/hook?x=1"}
            assert len(receiver.connections) <= PUSH_CONCURRENCY_DEFAULT
            assert harness.pushing.counters()["push_delivered"] == len(texts)


async def test_retry_preserves_key_order() -> None:
    def respond(request: Received) -> bytes:
        return (
            OK if request.text != "a1" or request.headers["sprawl-attempt"] == "3" else answer(500)
        )

    with Receiver(respond) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url())
            harness.publish(
                "jobs", *({"key": text[0], "payload": text} for text in ("a1", "a2", "b1"))
            )
            await harness.until(lambda: not harness.backlog)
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
async def test_message_is_dead_after_max_attempts(reply: bytes) -> None:
    with Receiver(lambda _: reply) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), max_attempts=2)
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: harness.dead)
            assert receiver.texts == ["1", "1"]
            live = harness.all.table.get("work")
            (dead,) = live.native.dead(9)
            reason = live.native.message_state(dead[:3], None, None, live.now_ns())[0].last_error
            location = "; its Location is http://127.0.0.1:1/elsewhere" * (b"Location" in reply)
            assert reason and harness.circuit_status("cause") == reason + location


async def test_response_timeout_is_a_failure() -> None:
    with Receiver(lambda _: None) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), max_attempts=1, lease_s=0.2)
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: harness.dead)
            assert harness.circuit_status("cause") == "no response within 0.2 s"


async def test_status_counts_despite_a_truncated_or_endless_body() -> None:
    endless = b"HTTP/1.1 200 OK\r\nContent-Length: 9999999\r\n\r\n" + b"x" * 200_000
    cut = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nx"

    def respond(request: Received) -> bytes:
        return endless if request.text == "1" else cut

    with Receiver(respond) as receiver:
        # The connection closes after these responses.
        async with _harness() as harness:
            await harness.push(receiver.url(), max_attempts=1)
            harness.publish("jobs", {"payload": "1"}, {"payload": "2"})
            await harness.until(lambda: not harness.backlog)
            assert sorted(receiver.texts) == ["1", "2"] and not harness.dead


async def test_unreachable_endpoint_costs_no_attempts() -> None:
    # Reserve a port without listening on it.
    with socket.socket() as away:
        away.bind(("127.0.0.1", 0))
        async with _harness() as harness:
            await harness.push(f"http://127.0.0.1:{away.getsockname()[1]}/", max_attempts=1)
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: harness.failures_count >= PUSH_FAILURES_MAX + 3)
            assert not harness.dead and harness.pushing.gauges()["push_circuits_open"] == 1
            with Receiver(lambda _: OK) as receiver:
                await harness.push(receiver.url(), replaces=True)
                await harness.until(lambda: not harness.backlog)
                assert receiver.texts == ["1"] and harness.circuit_status("circuit") == "closed"


async def test_failing_endpoint_gets_one_probe_at_a_time() -> None:
    with Receiver(lambda _: answer(503)) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), order="none", max_attempts=1)
            harness.publish("jobs", *({"payload": f"{number}"} for number in range(100)))
            await harness.until(lambda: harness.failures_count >= PUSH_FAILURES_MAX + 5)
            # Requests in flight when the circuit opened are not counted as failures.
            assert len(receiver.requests) <= harness.failures_count + PUSH_CONCURRENCY_DEFAULT
            receiver.respond = lambda _: OK
            await harness.until(lambda: not harness.backlog)
            assert set(receiver.texts) == {f"{number}" for number in range(100)}
            assert not harness.dead


async def test_retry_after_is_honoured() -> None:
    with Receiver(lambda _: answer(429, Retry_After="3600")) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), order="none")
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: harness.circuit_status("circuit") == "open")
            wait_s = harness.circuit_status("next_try_s")
            assert isinstance(wait_s, float) and 3_000 < wait_s <= 3_600
            receiver.respond = lambda _: OK
            await harness.push(receiver.url(), order="none", lease_s=30, replaces=True)
            await harness.until(lambda: "Retry-After" in str(harness.circuit_status("cause")))
            assert harness.circuit_status("circuit") == "open" and len(receiver.requests) == 1
            # Another URL is called at once.
            await harness.push(f"{receiver.url()}&y=2", order="none", replaces=True)
            await harness.until(lambda: not harness.backlog)


async def test_retry_after_of_a_daily_quota_lasts_until_an_operator_ends_it() -> None:
    with Receiver(lambda _: answer(429, Retry_After="80000")) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url())
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: harness.circuit_status("circuit") == "open")
            wait_s = harness.circuit_status("next_try_s")
            assert isinstance(wait_s, float) and 79_000 < wait_s <= 80_000
            assert harness.all.table.get("work").push_backoff.retry_at_s
            receiver.respond = lambda _: OK
            harness.pushing.end_backoff("work")
            assert not harness.all.table.get("work").push_backoff.retry_at_s
            await harness.until(lambda: not harness.backlog)
            assert harness.circuit_status("circuit") == "closed"


async def test_lone_message_that_is_always_deferred_becomes_a_dead_letter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("sprawl.delivery.push.deferrals.OUTAGE_S_MAX", 0.05)
    with Receiver(lambda _: answer(503)) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), max_attempts=2)
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: harness.dead)


@pytest.mark.parametrize("reply", [answer(429, Retry_After="600"), answer(500)])
async def test_failures_delay_only_their_own_subscription(
    reply: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(circuit, "PUSH_PAUSE_S_MIN", 600)
    monkeypatch.setattr(circuit, "PUSH_PAUSE_S_MAX", 600)
    with Receiver(lambda request: OK if request.text == "healthy" else reply) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url())
            await harness.push(f"{receiver.url()}&y=2", name="other", topics=("more",))
            harness.publish("jobs", {"payload": "limited"})
            await harness.until(lambda: harness.circuit_status("circuit") == "open")
            assert harness.pushing.consecutive_failures("other") == 0
            harness.publish("more", {"payload": "healthy"})
            await harness.until(lambda: "healthy" in receiver.texts)
            assert harness.circuit_status("circuit") == "open"
            assert harness.pushing.gauges()["push_circuits_open"] == 1


async def test_success_in_flight_does_not_end_retry_after() -> None:
    limited = answer(429, Retry_After="600")
    with Receiver(lambda request: None if request.text == "slow" else limited) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), order="none")
            harness.publish("jobs", {"payload": "slow"}, {"payload": "limited"})
            await harness.until(lambda: harness.circuit_status("circuit") == "open")
            receiver.release(OK)
            await harness.until(lambda: harness.pushing.counters()["push_delivered"])
            assert harness.circuit_status("circuit") == "open" and len(receiver.requests) == 2


async def test_retry_after_does_not_shorten_the_retry_schedule() -> None:
    failed = answer(500, Retry_After="0")
    with Receiver(lambda request: OK if request.text == "good" else failed) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), order="none", retry=(600,))
            harness.publish("jobs", {"payload": "bad"})
            await harness.until(lambda: harness.failures_count)
            harness.publish("jobs", {"payload": "good"})
            await harness.until(lambda: harness.pushing.counters()["push_delivered"])
            assert receiver.texts == ["bad", "good"]


@pytest.mark.medium
@pytest.mark.parametrize("concurrency", [1, 16])
async def test_rejected_messages_do_not_take_every_probe(
    concurrency: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(circuit, "PUSH_PAUSE_S_MAX", 0.02)
    with Receiver(lambda request: OK if request.text == "good" else answer(503)) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), order="none", concurrency=concurrency)
            harness.publish("jobs", *[{"payload": "bad"}] * 3)
            await harness.until(lambda: harness.circuit_status("circuit") != "closed")
            harness.publish("jobs", {"payload": "good"})
            await harness.until(lambda: "good" in receiver.texts)
            assert not harness.dead


@pytest.mark.medium
@pytest.mark.parametrize("status", [429, 503])
async def test_message_that_is_always_deferred_becomes_a_dead_letter(
    status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sprawl.delivery.push.deferrals.DEFERRALS_COUNT_MAX", 1)
    monkeypatch.setattr("sprawl.delivery.push.deferrals.DEFERRAL_S_MAX", 0)
    monkeypatch.setattr(circuit, "PUSH_PAUSE_S_MAX", 0.02)
    with Receiver(lambda request: OK if request.text == "good" else answer(status)) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), order="none", max_attempts=2)
            harness.publish("jobs", {"payload": "bad"})
            await harness.until(lambda: len(receiver.requests) >= 3)
            assert {request.headers["sprawl-attempt"] for request in receiver.requests} == {"1"}
            harness.publish("jobs", {"payload": "good"})
            await harness.until(lambda: harness.dead)
            bad = [request for request in receiver.requests if request.text == "bad"]
            assert bad[-1].headers["sprawl-attempt"] == "2"


@pytest.mark.parametrize("status", [400, 431])
@pytest.mark.parametrize(
    ("accepted", "omitted"),
    [("greek", [None]), ("large", [None, "greek"]), ("a", [None, "greek", "greek,large"])],
)
async def test_headers_are_omitted_only_after_the_endpoint_rejects_them(
    status: int, accepted: str, omitted: list[str | None]
) -> None:
    headers = {"greek": "λ" * 3_000, "large": "x" * 9_000, "a": "b"}

    def respond(request: Received) -> bytes:
        largest = next(name for name in headers if f"sprawl-header-{name}" in request.headers)
        return OK if largest == accepted else answer(status)

    with Receiver(respond) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), max_attempts=1)
            harness.publish("jobs", {"payload": "1", "headers": headers})
            await harness.until(lambda: harness.dead or not harness.backlog)
            assert [r.headers.get("sprawl-omitted-names") for r in receiver.requests] == omitted
            assert not harness.dead


async def test_410_pauses_the_subscription() -> None:
    with Receiver(lambda _: answer(410)) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), max_attempts=1)
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: harness.all.table.get("work").is_paused)
            receiver.respond = lambda _: OK
            harness.all.pause("work", is_paused=False)
            await harness.until(lambda: not harness.backlog)
            assert not harness.dead


async def test_dns_rebinding_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    addresses = ["93.184.215.14"]

    async def rebinding(host: str, port: int) -> Sequence[str]:
        return addresses

    with Receiver(lambda _: OK) as receiver:
        async with _harness("10.0.0.1", resolve=rebinding) as harness:
            monkeypatch.setattr(target, "PUBLIC_HOST_PORTS", (receiver.port,))
            await harness.push(f"https://example.com:{receiver.port}/", max_attempts=1)
            addresses[0] = "127.0.0.1"
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: harness.circuit_status("circuit") != "closed")
            assert "loopback" in str(harness.circuit_status("cause"))
            assert not receiver.connections and not harness.dead


async def test_tls_uses_the_checked_address_and_the_url_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.path))
    asked: list[str] = []

    async def once(host: str, port: int) -> Sequence[str]:
        asked.append(host)
        return ["127.0.0.1"]

    # Only this resolver knows the name, so any second lookup would fail.
    with Receiver(lambda _: OK, authority.serve("hook.test")) as receiver:
        async with _harness("127.0.0.0/8", resolve=once) as harness:
            await harness.push(receiver.url("hook.test"))
            asked.clear()
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: not harness.backlog)
            assert asked == ["hook.test"]
            assert receiver.connections == ["hook.test"]
            assert receiver.requests[0].headers["host"] == f"hook.test:{receiver.port}"


async def test_certificate_for_another_host_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.path))

    async def here(host: str, port: int) -> Sequence[str]:
        return ["127.0.0.1"]

    with Receiver(lambda _: OK, authority.serve("other.test")) as receiver:
        async with _harness("127.0.0.1", resolve=here) as harness:
            await harness.push(receiver.url("hook.test"), max_attempts=1)
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: harness.circuit_status("circuit") != "closed")
            assert "certificate" in str(harness.circuit_status("cause")).lower()
            assert not receiver.requests and not harness.dead


async def test_concurrency_is_limited_by_default() -> None:
    with Receiver(lambda _: None) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), order="none")
            harness.publish("jobs", *({"payload": f"{number}"} for number in range(100)))
            await harness.until(lambda: len(receiver.requests) == PUSH_CONCURRENCY_DEFAULT)
            assert len(set(receiver.texts)) == PUSH_CONCURRENCY_DEFAULT


@pytest.mark.medium
async def test_stalled_webhook_leaves_connections_for_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(manager, "PUSH_SHARED_CONNECTIONS_MAX", 48)
    with GatedReceiver() as stalled, GatedReceiver() as other:
        async with _harness() as harness:
            await harness.push(stalled.url(), concurrency=512)
            await harness.push(other.url(), name="other", topics=("more",), concurrency=10)
            harness.publish("jobs", *[{"payload": "x"}] * 60)
            await harness.until(lambda: len(stalled.held) == 46)
            harness.publish("more", *[{"payload": "x"}] * 20)
            await harness.until(lambda: len(other.held) == 4)
            gauges = harness.pushing.gauges()
            assert gauges["push_requests_in_flight"] == 48 + 2
            assert gauges["push_endpoints_throttled"] == 2
            stalled.release(OK)
            await harness.until(lambda: len(other.held) == 10)


async def test_bytes_in_flight_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "PUSH_IN_FLIGHT_BYTES_MAX", 30_000)
    with GatedReceiver() as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url())
            harness.publish("jobs", *[{"payload": "x" * 10_000}] * 10)
            await harness.until(lambda: len(receiver.held) >= 3)
            assert harness.pushing.gauges()["push_requests_in_flight"] == 3
            receiver.release(OK)
            await harness.until(lambda: not harness.backlog)


async def test_messages_are_leased_in_batches() -> None:
    with GatedReceiver() as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), concurrency=63)
            live = harness.all.table.get("work")
            with patch.object(live, "pull", wraps=live.pull) as pull:
                harness.publish("jobs", *[{"payload": "x"}] * 100)
                await harness.until(lambda: len(receiver.held) == 63)
            assert pull.call_count <= 6


@pytest.mark.parametrize("delivered_before", [0, 40])
async def test_unresponsive_leader_does_not_block_other_pulls(delivered_before: int) -> None:
    stalled, resumed = asyncio.Event(), asyncio.Event()

    async def take(options: PullOptions, **_: object) -> PulledBatch | None:
        batch = live.take(options)
        assert options.messages_max <= PUSH_CONCURRENCY_DEFAULT // 2
        stalled.set()
        await resumed.wait()
        return batch

    def attempt(*arguments: object) -> object:
        """Make one pull poll the other leaders."""
        is_due = len(receiver.requests) >= delivered_before and not stalled.is_set()
        return is_due or LiveSubscription.attempt(live, *arguments)

    shards = Mock(take=take, due_ns=NEVER_NS, may_have_messages=False, in_flight=lambda _: (0, 0))
    with Receiver(lambda _: OK) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url())
            live = harness.all.table.get("work")
            await harness.until(lambda: live.consumers_count)
            with patch.multiple(live, attempt=attempt, shards=shards):
                harness.publish("jobs", *[{"payload": "x"}] * 100)
                await harness.until(lambda: harness.backlog <= PUSH_CONCURRENCY_DEFAULT // 2)
            assert stalled.is_set()
            resumed.set()
            await harness.until(lambda: not harness.backlog and live.consumers_count == 1)
            assert len(receiver.requests) == 100


async def test_sending_stops_while_acks_do_not_commit() -> None:
    committed = asyncio.get_running_loop().create_future()
    with Receiver(lambda _: OK) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), concurrency=1)
            with patch.object(harness.all.table.get("work"), "write_soon", return_value=committed):
                harness.publish("jobs", *[{"payload": "x"}] * 10)
                await harness.until(lambda: harness.backlog <= 8)
                assert len(receiver.requests) == 2
                assert not harness.pushing.gauges()["push_requests_in_flight"]
            committed.set_result(None)
            await harness.until(lambda: not harness.backlog)


async def test_drain_waits_for_in_flight_requests() -> None:
    with Receiver(lambda _: None) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), order="none")
            harness.publish("jobs", {"payload": "1"}, {"payload": "2"})
            await harness.until(lambda: len(receiver.requests) == 2)
            harness.all.table.drain()
            drained = asyncio.ensure_future(harness.pushing.drain())
            harness.publish("jobs", {"payload": "3"})
            receiver.release(OK)
            await asyncio.wait_for(drained, WAIT_S)
            assert harness.backlog == 1 and sorted(receiver.texts) == ["1", "2"]


async def test_push_can_be_removed_and_restored() -> None:
    with Receiver(lambda _: OK) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url())
            with pytest.raises(Conflict):
                harness.all.open_consumer("work", "json", messages_max=1, bytes_max=1)
            harness.delete("work")
            await harness.push(receiver.url())
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: not harness.backlog)
            # Without push, the subscription can be pulled.
            harness.put("work", replaces=True)
            harness.pushing.sync_subscription("work")
            await harness.until(lambda: harness.pushing.circuit_status("work") is None)
            harness.publish("jobs", {"payload": "2"})
            assert await harness.texts("work") == ["2"]
            assert receiver.texts == ["1"]


async def test_forbidden_url_creates_no_subscription() -> None:
    async with _harness("10.0.0.1") as harness:
        for url in (
            "https://127.0.0.1/",
            "https://localhost/",
            "https://2130706433/",
            "https://0x7f.1/",
        ):
            with pytest.raises(InvalidRequest, match="loopback"):
                await harness.push(url)
        assert "work" not in harness.all


async def test_an_internal_error_fails_only_the_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sprawl.delivery.push.endpoint.encode_request", lambda *_, **__: 1 / 0)
    with Receiver(lambda _: answer(200)) as receiver:
        async with _harness() as harness:
            await harness.push(receiver.url(), max_attempts=2)
            harness.publish("jobs", {"payload": "1"})
            await harness.until(lambda: harness.dead)
