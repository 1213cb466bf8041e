"""Push the messages of one subscription to its webhook.

One loop leases as many messages as it may send, and starts a task for each request. Pulls and acks
are batched, because each costs a round trip if another node leads the partition. Nothing is sent
while the origin's circuit is open, and only one message at a time while it is half-open. A
message's lease outlasts its request timeout.

If a pull waits for a slow partition leader, a new loop takes over with the remaining connections.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final

import orjson

from sprawl.clock import SECOND_NS
from sprawl.delivery.push.circuit import add_jitter
from sprawl.delivery.push.connector import Connector, ReusableConnection
from sprawl.delivery.push.origin import Origin
from sprawl.delivery.push.pool import ConnectionPool, PoolShare
from sprawl.delivery.push.request import encode_request
from sprawl.delivery.push.response import PushResult, classify_response
from sprawl.delivery.push.target import read_target
from sprawl.delivery.rpc.messages import Verb
from sprawl.delivery.subscriptions.consumer import PulledBatch
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import NotFound, SprawlError, Timeout, Unavailable
from sprawl.limits import MIB, PUSH_IDLE_S, PUSH_IN_FLIGHT_BYTES_MAX, PUSH_LEASE_GRACE_S

_log: Final = logging.getLogger("sprawl.delivery")

_PULL_BYTES_MAX: Final = 1 * MIB
# A pull of several messages waits only briefly, because it has reserved their connections.
_BATCH_WAIT_S: Final = 0.05
# Interval at which a throttled endpoint looks for connections that others have released.
_POOL_POLL_S: Final = 1.0

Spawn = Callable[[str, Coroutine[Any, Any, None]], "asyncio.Task[None]"]


class Endpoint:
    """Delivers a subscription's messages to its webhook until the subscription closes."""

    def __init__(
        self,
        live: LiveSubscription,
        subscriptions: Subscriptions,
        connector: Connector,
        origin: Origin,
        *,
        spawn: Spawn,
        pool: ConnectionPool,
        count: Callable[[str], None],
        now_ns: Callable[[], int],
        rng: Random,
    ) -> None:
        """Prepare to push the messages of ``live``; ``run`` starts sending.

        ``origin`` has the circuit breaker shared by webhooks on the same server. ``count`` is
        called with ``ack``, ``nack`` or ``defer`` for each attempt.
        """
        assert live.config.push is not None, "not a push subscription"
        self.live: Final = live
        self.origin: Final = origin
        self._push_config = live.config.push
        self._target = read_target(self._push_config.url)
        self._subscriptions = subscriptions
        self._connector = connector
        self._spawn = spawn
        self._share = PoolShare(pool, partial(ReusableConnection, connector, self._target))
        self._count_result = count
        self._now_ns = now_ns
        self._rng = rng
        self._tasks: set[asyncio.Task[None]] = set()
        self._batch_size = 1
        self._reserved_by_pulls = 0
        self._in_flight_bytes = 0
        # Ack ids of the messages that were accepted in this event loop iteration.
        self._ack_batch: list[str] = []
        self._uncommitted_count = 0
        self._wakeup = asyncio.Event()
        _, self._pull_options = subscriptions.open_consumer(
            live.name,
            "json",
            messages_max=1,
            bytes_max=_PULL_BYTES_MAX,
            lease_s=live.config.lease_s + PUSH_LEASE_GRACE_S,
            is_push=True,
        )

    async def run(self) -> None:
        """Push until the subscription closes or the node drains, then finish in-flight requests."""
        try:
            await self._run_pull_loop()
            while self._tasks:
                await asyncio.wait(self._tasks)
        finally:
            self._share.close()

    def wake(self) -> None:
        """Make the endpoint recheck whether it may send or should stop."""
        self._wakeup.set()

    @property
    def is_throttled(self) -> bool:
        """Whether a limit on connections or bytes keeps the endpoint below its concurrency."""
        return self._share.reserved < self._push_config.concurrency and (
            not self._share.available or self._in_flight_bytes >= PUSH_IN_FLIGHT_BYTES_MAX
        )

    @property
    def _capacity(self) -> int:
        """The number of requests that may start now."""
        concurrency = self._push_config.concurrency
        # Sending overlaps the commit of earlier acks, but must not run far ahead of it.
        if self.is_throttled or self._uncommitted_count > concurrency:
            return 0
        return min(concurrency - self._share.reserved, self._share.available)

    @property
    def _should_stop(self) -> bool:
        subscriptions = self._subscriptions
        name = self.live.name
        return (
            subscriptions.table.is_draining
            or name not in subscriptions
            or subscriptions.table.get(name) is not self.live
        )

    async def _run_pull_loop(self) -> None:
        """Dispatch batches until the endpoint stops, or until a slow pull has completed."""
        is_replaced = False

        def start_replacement() -> None:
            nonlocal is_replaced
            if not is_replaced:
                is_replaced = True
                self._start_task("delivery.push-pull", self._run_pull_loop())

        while not is_replaced and await self._wait_for_capacity():
            if not await self._wait_for_circuit():
                return
            started = await self._dispatch(on_slow_leader=start_replacement)
            # Reserve in proportion to demand, so that a quiet subscription takes little.
            self._batch_size = max(2 * started, self._share.reserved) if started else 1
            # A local pull does not yield, so large messages could block the event loop.
            await asyncio.sleep(0)
        # The replacement may be waiting for the connections that the slow pull had reserved.
        self.wake()

    async def _wait_for_capacity(self) -> bool:
        """Wait until another request may start. Returns False if the endpoint should stop."""
        while not self._should_stop:
            if self._capacity:
                return True
            await self._wait_for_wakeup(_POOL_POLL_S if self.is_throttled else None)
        return False

    async def _wait_for_circuit(self) -> bool:
        """Wait until the circuit allows a request. Returns False if the endpoint should stop."""
        try:
            while not self._should_stop:
                wait_s = self.origin.wait_s(self._wakeup)
                if wait_s == 0:
                    return True
                await self._wait_for_wakeup(wait_s)
        finally:
            self.origin.leave(self._wakeup)
        return False

    async def _wait_for_wakeup(self, timeout_s: float | None) -> None:
        self._wakeup.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wakeup.wait()

    async def _dispatch(self, on_slow_leader: Callable[[], None]) -> int:
        """Lease a batch of messages and start their requests. Returns their number."""
        capacity = self._capacity
        # Leave half of the connections for the next pull, in case this one stalls.
        half = (capacity + self._share.reserved - self._reserved_by_pulls + 1) // 2
        count = min(self._batch_size if self.origin.circuit.is_closed else 1, capacity, half)
        if not count:
            return 0
        self._share.reserve(count)
        self._reserved_by_pulls += count
        batch = await self._lease_messages(count, on_slow_leader)
        self._reserved_by_pulls -= count
        if batch is None:
            self._share.release(count)
            return 0
        messages = orjson.loads(b"[%b]" % batch.data)
        self._share.release(count - len(messages))
        for message in messages:
            self._start_request(message, len(batch.data) // len(messages))
        return len(messages)

    async def _lease_messages(
        self, count: int, on_slow_leader: Callable[[], None]
    ) -> PulledBatch | None:
        """Lease up to ``count`` messages, or return None after a timeout or an error."""
        options = replace(self._pull_options, messages_max=count)
        wait_s = PUSH_IDLE_S if count == 1 else _BATCH_WAIT_S
        try:
            batch = await self.live.pull(options, wait_s, on_slow_leader=on_slow_leader)
        except NotFound:
            return None
        except Unavailable as error:
            if not self._should_stop:
                _log.warning("push of subscription %s is delayed: %s", self.live.name, error.detail)
                await asyncio.sleep(error.retry_after_s or 1)
            return None
        if batch is None:
            return None
        for gap in batch.gaps:
            # The webhook protocol cannot report gaps, so log them.
            description = orjson.dumps(gap).decode()
            _log.warning("push of subscription %s skipped a gap: %s", self.live.name, description)
        return batch

    def _start_request(self, message: dict[str, Any], size_bytes: int) -> None:
        # Claim a half-open circuit's probe now. Another endpoint may run before the task starts.
        permit = ExitStack()
        if permit.enter_context(self.origin.reserve_request()):
            self._in_flight_bytes += size_bytes
            work = self._push(message, size_bytes, permit)
        else:
            permit.close()
            # The circuit opened during the pull, so this is not an attempt.
            work = self._acknowledge("defer", [message["ack_id"]], 0)
        self._start_task("delivery.push-request", work)

    def _start_task(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        task = self._spawn(name, work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _push(self, message: dict[str, Any], size_bytes: int, permit: ExitStack) -> None:
        """Send a message and update the circuit, then ack the message or schedule its retry."""
        with permit, self._share.borrow_connection() as connection:
            result = await self._send_request(connection, message)
            self.origin.record(result)
        self._in_flight_bytes -= size_bytes
        self._count_result(result.verb)
        if result.verb == "ack":
            await self._ack_in_batch(message["ack_id"])
        else:
            await self._handle_failure(message, result)

    async def _send_request(
        self, connection: ReusableConnection, message: dict[str, Any]
    ) -> PushResult:
        try:
            request = encode_request(
                self._target,
                self._push_config,
                message,
                topic=message.get("topic", self.live.config.topics[0]),
                subscription=self.live.name,
                secrets=self._connector.secrets(self._push_config),
                now_s=self._now_ns() // SECOND_NS,
            )
            response = await connection.post(request, self.live.config.lease_s)
        except SprawlError as error:
            # A request that certainly did not reach the endpoint is not an attempt.
            return PushResult("defer" if error.outcome == "none" else "nack", error.detail)
        except Exception:  # noqa: BLE001 - the same message would stop the node after every restart
            _log.exception("push of subscription %s failed", self.live.name)
            return PushResult("nack", "internal error; see the node's log for details")
        return classify_response(response.status, response.retry_after, self._now_ns() / SECOND_NS)

    async def _ack_in_batch(self, ack_id: str) -> None:
        """Add an ack to the current batch. The first caller applies the whole batch."""
        self._ack_batch.append(ack_id)
        if len(self._ack_batch) == 1:
            await asyncio.sleep(0)
            ack_ids, self._ack_batch = self._ack_batch, []
            await self._acknowledge("ack", ack_ids)

    async def _handle_failure(self, message: dict[str, Any], result: PushResult) -> None:
        """Schedule a message's retry, and pause the subscription if its endpoint is gone."""
        name, config = self.live.name, self.live.config
        if result.is_endpoint_gone and not (self._should_stop or self.live.is_paused):
            _log.warning("subscription %s is paused: its endpoint %s", name, result.cause)
            with suppress(Unavailable, Timeout):
                self._subscriptions.pause(name, is_paused=True)
        if result.retry_after_s is not None:
            # The circuit enforces the delay, so it does not carry over to a new URL.
            delay_s = 0.0
        else:
            step = min(message["attempt"], len(config.retry)) - 1
            delay_s = add_jitter(config.retry[step] if step >= 0 else 0, self._rng)
        is_last = result.verb == "nack" and message["attempt"] == config.max_attempts
        reason = result.cause if is_last else ""
        await self._acknowledge(result.verb, [message["ack_id"]], delay_s, reason)

    async def _acknowledge(
        self, verb: Verb, ack_ids: list[str], delay_s: float | None = None, reason: str = ""
    ) -> None:
        """End the leases of messages, and release their connections before the commit."""
        self._share.release(len(ack_ids))
        self._uncommitted_count += len(ack_ids)
        self.wake()
        # The subscription may be deleted, or have moved to a node that will redeliver the messages.
        with suppress(NotFound, Unavailable, Timeout):
            await self._subscriptions.acks.apply(self.live.name, verb, ack_ids, delay_s, reason)
        self._uncommitted_count -= len(ack_ids)
        self.wake()
