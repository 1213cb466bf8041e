"""What consumers say of messages, joined into few requests.

In: one verdict a message. Out: whether it had an effect. Invariants: one request is under way; what is
said meanwhile goes with the next; a request without an answer is repeated, and of an ack id that is
``stale`` then nobody knows whether the try before settled it or its lease was over.
"""

import asyncio
from typing import Final

import msgspec

from sprawl.client import bounds
from sprawl.client.caller import Caller
from sprawl.client.http import Request
from sprawl.client.retry import Retry
from sprawl.errors import BadAnswer, Closed, SprawlError

Effect = bool | None
"""Whether a verdict had an effect; None: nobody knows, since a try that may have had it was not answered."""

_Said = tuple[str, tuple[tuple[str, object], ...]]
"""Verb and members of a request: those of equal ones travel together."""


class _Outcome(msgspec.Struct, frozen=True):
    results: list[str]


_OUTCOME: Final = msgspec.json.Decoder(_Outcome)


class AckBatcher:
    """The verdicts on messages of the subscription at ``path``."""

    def __init__(self, caller: Caller, path: str, retry: Retry) -> None:
        self._caller = caller
        self._path = path
        self._retry = retry
        self._open: dict[_Said, list[tuple[str, asyncio.Future[Effect]]]] = {}
        self._sending: asyncio.Task[None] | None = None
        # The loop on which the subscription was opened.
        self.loop: asyncio.AbstractEventLoop | None = None

    @property
    def is_foreign(self) -> bool:
        """Whether the subscription was opened on another event loop or in another process."""
        return self.loop is not None and self.loop is not asyncio.get_running_loop()

    def check_owner(self) -> None:
        """Raise ``Closed`` unless the running loop owns the subscription's leases."""
        if self.is_foreign:
            raise Closed(
                "the subscription was opened in another process or event loop; "
                "open a new one here with client.subscription()"
            )

    def say(self, verb: str, ack_id: str, **members: object) -> "asyncio.Future[Effect]":
        """Has it sent with this turn's others; the future says whether it had an effect."""
        loop = asyncio.get_running_loop()
        answered: asyncio.Future[Effect] = loop.create_future()
        said = (verb, tuple(members.items()))
        self._open.setdefault(said, []).append((ack_id, answered))
        if self._sending is None:
            self._sending = loop.create_task(self._send(), name=f"verdicts for {self._path}")
        return answered

    async def flush(self, timeout_s: float) -> None:
        """Waits until everything is answered, or the time is over."""
        if self._sending is not None:
            await asyncio.wait([self._sending], timeout=timeout_s)

    def close(self) -> None:
        """Gives up what is unanswered: it fails with ``closed``."""
        if self._sending is not None:
            self._sending.cancel()

    async def _send(self) -> None:
        try:
            while self._open:
                said, waiting = next(iter(self._open.items()))
                sent = waiting[: bounds.ACK_IDS_MAX]
                results = await self._ask(said, [ack_id for ack_id, _ in sent])
                # Others have their turn before the rest.
                del self._open[said]
                if len(waiting) > len(sent):
                    self._open[said] = waiting[len(sent) :]
                _answer(sent, results)
        finally:
            self._sending = None
            left, self._open = self._open, {}
            for waiting in left.values():
                closed = Closed("the subscription was closed before the answer")
                _answer(waiting, [closed] * len(waiting))

    async def _ask(self, said: _Said, ack_ids: list[str]) -> "list[Effect | SprawlError]":
        """One request; what became of each."""
        verb, members = said
        body = msgspec.json.encode({"ack_ids": ack_ids, **dict(members)})
        headers = (("Content-Type", "application/json"),)
        request = Request("POST", f"{self._path}:{verb}", headers, body)
        try:
            response = await self._caller.call_alone(request, retry=self._retry)
            results = _OUTCOME.decode(response.body).results
            if len(results) != len(ack_ids):
                raise BadAnswer(f"{len(results)} results for {len(ack_ids)} ack ids")
        except msgspec.DecodeError as error:
            return [BadAnswer(f"answer to {verb} not understood: {error}")] * len(ack_ids)
        except SprawlError as error:
            return [error] * len(ack_ids)
        # An extension settles nothing: its lease is over whatever became of the try before.
        is_unknown = response.is_repeat and verb != "extend"
        known = {"ok": True, "stale": None if is_unknown else False}
        refused = BadAnswer(f"a node calls an ack id of {self._path} forged or foreign")
        return [known.get(result, refused) for result in results]


def _answer(
    waiting: "list[tuple[str, asyncio.Future[Effect]]]", results: "list[Effect | SprawlError]"
) -> None:
    for (_, answered), result in zip(waiting, results, strict=True):
        if answered.done():
            continue  # nobody waits any more
        if isinstance(result, SprawlError):
            answered.set_exception(result)
        else:
            answered.set_result(result)
