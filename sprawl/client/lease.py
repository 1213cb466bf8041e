"""One message of a subscription while it is its consumer's.

In: what a node gave. Out: what became of it. Invariants: the first verdict counts, later ones have no
effect; a lease is extended only while somebody holds its message, so a forgotten one comes again.
"""

import asyncio
from functools import partial
from types import TracebackType
from typing import Final, Self

from sprawl.client import bounds
from sprawl.client.ack_batcher import AckBatcher, Effect
from sprawl.client.message import Message
from sprawl.errors import InvalidRequest
from sprawl.limits import REASON_LENGTH_MAX


class Lease:
    """The right to one message; times of the loop's clock, in seconds.

    ``is_lost``: a node said that its time is over; the message may be with somebody else.
    """

    __slots__ = (
        "__weakref__", "_verdicts", "ack_id", "is_lost", "is_settled", "since_s", "until_s",
    )  # fmt: skip

    def __init__(
        self, verdicts: AckBatcher, ack_id: str, since_s: float, until_s: float, *, is_settled: bool
    ) -> None:
        self._verdicts: Final = verdicts
        self.since_s: Final = since_s
        self.ack_id = ack_id
        self.until_s = until_s
        self.is_settled = is_settled
        self.is_lost = False

    @property
    def is_foreign(self) -> bool:
        """Whether the lease belongs to another event loop or process."""
        return self._verdicts.is_foreign

    def is_kept(self, now_s: float) -> bool:
        """Whether it is to be extended: nobody has said anything yet, and not for too long."""
        return not self.is_settled and now_s - self.since_s < bounds.HOLD_S_MAX

    def renew(self, ack_id: str, until_s: float) -> None:
        """Goes on with a later attempt at the same message."""
        self.ack_id = ack_id
        self.until_s = until_s
        self.is_lost = False

    def settle(self, verb: str, **members: object) -> "asyncio.Future[Effect]":
        """Says what became of the message; whether it had an effect."""
        if self.is_settled:
            return _no_effect()
        self._verdicts.check_owner()
        result = self._verdicts.say(verb, self.ack_id, **members)
        self.is_settled = True
        if members.get("delay_s"):
            result.add_done_callback(self._reopen_if_rejected)
        return result

    def _reopen_if_rejected(self, result: "asyncio.Future[Effect]") -> None:
        """Let the application settle the message again after a nack with an invalid delay."""
        if not result.cancelled() and isinstance(result.exception(), InvalidRequest):
            self.is_settled = False

    def extend(self, lease_s: float) -> "asyncio.Future[Effect]":
        """Makes it last ``lease_s`` from now; whether it is still this consumer's."""
        if self.is_settled:
            return _no_effect()
        self._verdicts.check_owner()
        until_s = asyncio.get_running_loop().time() + lease_s
        extended = self._verdicts.say("extend", self.ack_id, lease_s=lease_s)
        extended.add_done_callback(partial(self._extended, self.ack_id, until_s))
        return extended

    def _extended(self, ack_id: str, until_s: float, done: "asyncio.Future[Effect]") -> None:
        if done.cancelled() or done.exception() is not None or ack_id != self.ack_id:
            return  # not known, or about an attempt before this one
        if done.result():
            self.until_s = until_s
        else:
            self.is_lost = True


def reason_of(error: Exception) -> str:
    """What a dead letter tells of the error that a handler ended with."""
    return _truncate(f"{type(error).__name__}: {error}")


def _truncate(reason: object) -> str:
    """Return a reason that a node accepts: valid UTF-8 within the length limit."""
    text = str(reason)[:REASON_LENGTH_MAX]
    return text.encode(errors="backslashreplace").decode()[:REASON_LENGTH_MAX]


def _no_effect() -> "asyncio.Future[Effect]":
    answered: asyncio.Future[Effect] = asyncio.get_running_loop().create_future()
    answered.set_result(False)
    return answered


class LeasedMessage(Message, frozen=True, gc=False, kw_only=True):
    """A message that nobody else has until it is settled; ``attempt`` counts from 1.

    Its lease is extended for as long as the message is held. ``async with message:`` acknowledges it
    at the end, and has it given again after an exception. AckBatcher are on their way when the call
    returns; awaited, they say whether they had an effect: without one the message was settled before,
    or its lease was over and it comes again. None instead: one of the two, or an earlier try had the effect
    and its answer was lost. They raise SprawlError when no node answers.
    """

    attempt: int
    lease: Lease

    def ack(self) -> "asyncio.Future[Effect]":
        """It is done; after the answer that is as durable as the node makes anything."""
        return self.lease.settle("ack")

    def nack(
        self, delay_s: float | None = None, *, reason: str = "", untried: bool = False
    ) -> "asyncio.Future[Effect]":
        """It is to be given again after ``delay_s``; None: as the subscription's ``retry`` says.

        A dead letter tells the last ``reason``. ``untried``: nobody has begun it, so that this attempt does not count and it is
        given again at once.
        """
        said = {
            "delay_s": delay_s,
            "reason": _truncate(reason) if reason else None,
            "untried": untried or None,
        }
        members = {name: value for name, value in said.items() if value is not None}
        return self.lease.settle("nack", **members)

    def term(self, reason: str = "") -> "asyncio.Future[Effect]":
        """Nobody can handle it: it becomes a dead letter, which tells the ``reason``."""
        return self.lease.settle("term", **({"reason": _truncate(reason)} if reason else {}))

    def extend(self, lease_s: float) -> "asyncio.Future[Effect]":
        """Keeps it for ``lease_s`` from now at least; needed only by what blocks the loop."""
        return self.lease.extend(lease_s)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self.lease.is_settled or (error is not None and self.lease.is_foreign):
            return
        if error is None:
            await self.ack()
        elif isinstance(error, Exception):
            await self.nack(reason=reason_of(error))
        else:
            self.nack(0)  # stopped, not failed; whoever stops does not wait for the answer
