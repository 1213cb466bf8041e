"""One subscription that is pushed, as it is configured now.

In: its messages. Out: one POST each, and verdicts. Invariants: nothing is sent while the circuit of its origin is open, and one message at a time
until that is closed again; a message is the endpoint's for longer than its answer may take; lanes are opened while messages wait and
closed when none does; nothing is on its way any more when ``run`` returns.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from random import Random
from typing import Any, Final

import orjson

from sprawl.clock import SECOND_NS
from sprawl.delivery.live import Live
from sprawl.delivery.push.answer import Verdict, verdict_of
from sprawl.delivery.push.circuit import spread
from sprawl.delivery.push.origin import Origin
from sprawl.delivery.push.reach import Line, Reach
from sprawl.delivery.push.request import encode_request
from sprawl.delivery.push.target import read_target
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.errors import NotFound, SprawlError, Timeout, Unavailable
from sprawl.limits import PUSH_IDLE_S, PUSH_LANES_MAX, PUSH_LEASE_GRACE_S, PUSH_SPARE_LANES_MAX

_log: Final = logging.getLogger("sprawl.delivery")

Spawn = Callable[[str, Coroutine[Any, Any, None]], "asyncio.Task[None]"]


class Endpoint:
    """Pushes the messages of ``live`` until it is over."""

    def __init__(
        self,
        live: Live,
        subscriptions: Subscriptions,
        reach: Reach,
        origin: Origin,
        *,
        spawn: Spawn,
        spare: set["asyncio.Task[None]"],
        count: Callable[[str], None],
        now_ns: Callable[[], int],
        rng: Random,
    ) -> None:
        """``spare``: the lanes of all endpoints but the first of each; ``count`` is told each verdict."""
        assert live.config.push is not None, "a subscription is pushed that names where"
        self.live: Final = live
        self.origin: Final = origin
        self._push = live.config.push
        self._target = read_target(self._push.url)
        self._subscriptions = subscriptions
        self._reach = reach
        self._spawn = spawn
        self._spare = spare
        self._count = count
        self._now_ns = now_ns
        self._rng = rng
        self._lanes: set[asyncio.Task[None]] = set()
        self._woken = asyncio.Event()
        _, self._ask = subscriptions.ask(
            live.name,
            "json",
            messages_max=1,
            bytes_max=1,
            lease_s=live.config.lease_s + PUSH_LEASE_GRACE_S,
            is_push=True,
        )

    async def run(self) -> None:
        """Returns when the subscription is gone or another one, or the node stops."""
        await self._lane(is_first=True)
        while self._lanes:
            await asyncio.wait(self._lanes)

    def wake(self) -> None:
        """Something has changed: looks whether it is over."""
        self._woken.set()

    @property
    def _is_over(self) -> bool:
        all_ = self._subscriptions
        name = self.live.name
        return all_.is_draining or name not in all_ or all_.get(name) is not self.live

    async def _lane(self, *, is_first: bool) -> None:
        """Pushes one message after another; only the first lane waits for an endpoint that fails."""
        line = Line(self._reach, self._target)
        try:
            while await self._may_try(is_first=is_first):
                message = await self._take()
                if message is not None:
                    self._widen()
                    await self._push_one(line, message)
                elif is_first:
                    line.close()
                else:
                    return
        finally:
            line.close()

    async def _may_try(self, *, is_first: bool) -> bool:
        """Whether to take a message, once it is this subscription's turn."""
        if not is_first:
            return self.origin.circuit.is_closed and not self._is_over
        try:
            while not self._is_over:
                wait_s = self.origin.wait_s(self._woken)
                if wait_s == 0:
                    return True
                self._woken.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        await self._woken.wait()
        finally:
            self.origin.leave(self._woken)
        return False

    async def _take(self) -> dict[str, Any] | None:
        """The next message; None when none comes for a while."""
        try:
            given = await self.live.pull(self._ask, PUSH_IDLE_S)
        except NotFound:
            return None
        except Unavailable as error:
            if not self._is_over:
                _log.warning("push of subscription %s waits: %s", self.live.name, error.detail)
                await asyncio.sleep(error.retry_after_s or 1)
            return None
        if given is None:
            return None
        for gap in given.gaps:
            # A POST is one message: its endpoint cannot be told.
            told = orjson.dumps(gap).decode()
            _log.warning("push of subscription %s passes a gap: %s", self.live.name, told)
        message: dict[str, Any] = orjson.loads(given.data)
        return message

    def _widen(self) -> None:
        """Opens another lane when nobody waits for the next message."""
        if (
            self.live.consumers_count
            or len(self._lanes) >= PUSH_LANES_MAX - 1
            or not self.origin.circuit.is_closed
            or len(self._spare) >= PUSH_SPARE_LANES_MAX
        ):
            return
        lane = self._spawn("delivery.push-lane", self._lane(is_first=False))
        for lanes in (self._lanes, self._spare):
            lanes.add(lane)
            lane.add_done_callback(lanes.discard)

    async def _push_one(self, line: Line, message: dict[str, Any]) -> None:
        with self.origin.trying() as may_try:
            if may_try:
                await self._settle(message, await self._try(line, message))
                return
        # It came while others were refused: nobody has tried it.
        await self._judge(message, Verdict("defer"), 0)

    async def _try(self, line: Line, message: dict[str, Any]) -> Verdict:
        try:
            request = encode_request(
                self._target,
                self._push,
                message,
                topic=message.get("topic", self.live.config.topics[0]),
                subscription=self.live.name,
                secrets=self._reach.secrets(self._push),
                now_s=self._now_ns() // SECOND_NS,
            )
            answer = await line.post(request, self.live.config.lease_s)
        except SprawlError as error:
            # What certainly did not reach the endpoint was no attempt.
            return Verdict("defer" if error.outcome == "none" else "nack", error.detail)
        return verdict_of(answer.status, answer.retry_after, self._now_ns() / SECOND_NS)

    async def _settle(self, message: dict[str, Any], verdict: Verdict) -> None:
        """Says what became of a message, and what that means for the endpoint."""
        self._count(verdict.verb)
        self.origin.judge(verdict)
        delay_s = None
        if verdict.retry_after_s is not None:
            # The circuit keeps all messages for so long, unless they go elsewhere by then.
            delay_s = 0.0
        elif verdict.verb != "ack":
            retry = self.live.config.retry
            step = min(message["attempt"], len(retry)) - 1
            delay_s = spread(retry[step] if step >= 0 else 0, self._rng)
        await self._judge(message, verdict, delay_s)

    async def _judge(
        self, message: dict[str, Any], verdict: Verdict, delay_s: float | None
    ) -> None:
        name = self.live.name
        is_last = verdict.verb == "nack" and message["attempt"] == self.live.config.max_attempts
        try:
            await self._subscriptions.judge(
                name,
                verdict.verb,
                [message["ack_id"]],
                delay_s,
                reason=verdict.cause if is_last else "",
            )
            if verdict.is_unwanted and not self._is_over:
                _log.warning("subscription %s is paused: its endpoint %s", name, verdict.cause)
                self._subscriptions.pause(name, is_paused=True)
        except (NotFound, Unavailable, Timeout):
            # It was deleted meanwhile: the message is nobody's. Or another node has it, which gives the message again.
            return
