"""Pulls and acks as consumers make them all the time, answered without a task.

In: cold requests. Out: answers. Invariants: what is answered here is what ``v1.subscriptions`` would answer; whatever is
unusual about a request is left to that, and nothing was changed then; nothing is given to a client that is gone.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final, Self, cast

from sprawl.broker.disk_waits import DiskWaits, leader_lost
from sprawl.delivery.live import Ask, Given, Live
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.edge.heads import DateCache, json_answer
from sprawl.edge.interfaces import ColdRequest, Connection, Spawn
from sprawl.edge.v1.subscriptions import PULL, PULL_BYTES, PULL_MESSAGES, pulled
from sprawl.edge.validation import read_object
from sprawl.errors import SprawlError, Unavailable
from sprawl.limits import KNOWN_PULL_BYTES_MAX, KNOWN_PULLS_MAX

Refuse = Callable[[Connection, ColdRequest, SprawlError], None]
"""Answers a request with a problem."""

_ENDS_PER_S: Final = 100
"""Pulls whose time is over are answered together, so often. Nearly all have an answer before: a timer each costs more than the rest
of a pull."""


class Consumers:
    """Those who wait for messages, by their connections."""

    def __init__(
        self,
        subscriptions: Subscriptions,
        disk: DiskWaits,
        *,
        mark: Callable[[], int],
        spawn: Spawn,
        refuse: Refuse,
        leave: Callable[[Connection, ColdRequest], None],
        now_ns: Callable[[], int],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """``leave``: answers a request by the application."""
        self._subscriptions = subscriptions
        self._leave = leave
        self._disk = disk
        self._mark = mark
        self._now_ns = now_ns
        self._dates = DateCache()
        self._is_ending = False
        # Those who wait until the same hundredth of a second.
        self._due: dict[int, set[_Pull]] = {}
        self.spawn: Final = spawn
        self.refuse: Final = refuse
        self.loop: Final = loop
        self.waiting: Final[dict[Connection, _Pull]] = {}

    def answer(self, connection: Connection, request: ColdRequest) -> bool:
        """Answers now or later; False when somebody else has to."""
        call = request.consumer_call
        # The end of an answer brings the next request at once: one inside the other they would fill the stack.
        if call is None or self._is_ending:
            return False
        name, verb = call
        if name not in self._subscriptions:
            return False
        if verb == "ack":
            # Behind what came with it: mostly the next pull, and messages for it.
            self.loop.call_soon(self.loop.call_soon, self._ack, connection, request, name)
            return True
        return verb == "pull" and self._pull(connection, request, name)

    def disconnected(self, connection: Connection) -> bool:
        """Gives nothing more to a client that is gone; False when it did not wait here."""
        pull = self.waiting.pop(connection, None)
        if pull is not None:
            pull.leave()
        return pull is not None

    def respond(self, connection: Connection, body: bytes) -> None:
        """Ends a request with this answer."""
        connection.write(json_answer(body, self._dates.at(self._now_ns())))
        was_ending, self._is_ending = self._is_ending, True
        try:
            connection.finish(False)
        finally:
            self._is_ending = was_ending

    def due(self, until: float) -> "set[_Pull]":
        """Where a pull stands to be told when its time is over."""
        at = int(until * _ENDS_PER_S) + 1
        due = self._due.get(at)
        if due is None:
            due = self._due[at] = set()
            self.loop.call_at(at / _ENDS_PER_S, self._time_out, at)
        return due

    def _time_out(self, at: int) -> None:
        for pull in tuple(self._due.pop(at)):
            pull.time_out()

    def _ack(self, connection: Connection, request: ColdRequest, name: str) -> None:
        def answer(outcome: bytes | SprawlError) -> None:
            if isinstance(outcome, SprawlError):
                self.refuse(connection, request, outcome)
            else:
                self.respond(connection, outcome)

        live = self._subscriptions.get(name) if name in self._subscriptions else None
        if live is None or not self._settle(live, request.body, answer):
            self._leave(connection, request)

    def _settle(
        self, live: Live, body: bytes, answer: Callable[[bytes | SprawlError], None]
    ) -> bool:
        """Settles what the ``body`` of an ack names, and once that lasts gives the body of its ``answer``, or why it may not last.

        False when somebody else has to do it; nothing was settled then.
        """
        acked = self._subscriptions.ack(live, body)
        if acked is None:
            return False
        outcome, written = acked
        if written is None and not self._mark():
            # Nothing to wait for.
            answer(outcome)
            return True

        def last(is_kept: bool) -> None:
            answer(outcome if is_kept else leader_lost())

        def sync(written: "asyncio.Future[None]") -> None:
            error = written.exception()
            if isinstance(error, SprawlError):
                answer(error)
            else:
                self._disk.when_synced(self._mark(), last)

        if written is None:
            self._disk.when_synced(self._mark(), last)
        else:
            written.add_done_callback(sync)
        return True

    def _pull(self, connection: Connection, request: ColdRequest, name: str) -> bool:
        live = self._subscriptions.get(name)
        if live.config.ack != "explicit":
            # Something is to be done before messages leave, or once they have.
            return False
        body, acks = _apart(request.body)
        asked = live.asked.get(body) or self._read(live, body)
        if asked is None:
            return False
        ask, wait_s = asked
        pull = _Pull(self, connection, request, live, ask, wait_s)
        if not acks:
            pull.begin()
            return True
        # Its client may go before they last.
        self.waiting[connection] = pull
        if self._settle(live, acks, pull.go_on):
            return True
        del self.waiting[connection]
        return False

    def _read(self, live: Live, body: bytes) -> tuple[Ask, float] | None:
        """What a pull asks for, and how long it waits; None when the application has to say what is wrong with it."""
        try:
            asked = cast("dict[str, Any]", read_object(body, PULL))
            _, ask = self._subscriptions.ask(
                live.name,
                "json",
                messages_max=asked.get("max", PULL_MESSAGES),
                bytes_max=asked.get("max_bytes", PULL_BYTES),
                lease_s=asked.get("lease_s"),
            )
        except SprawlError:
            return None
        if asked.get("ack_ids"):
            # Written in a way in which they were not found.
            return None
        known = ask, asked.get("wait_s", 0)
        if len(body) <= KNOWN_PULL_BYTES_MAX:
            if len(live.asked) >= KNOWN_PULLS_MAX:
                live.asked.clear()
            live.asked[body] = known
        return known


def _apart(body: bytes) -> tuple[bytes, bytes]:
    """A pull without its ack ids, and those as the body of an ack; without any, as it is.

    What stands between the first brackets behind their name need not be ids: whoever reads the two finds that out.
    """
    at = body.find(b'"ack_ids"')
    if at < 0:
        return body, b""
    start, end = body.find(b"[", at) + 1, body.find(b"]", at)
    return body[:start] + body[end:], b'{"ack_ids":[%b]}' % body[start:end]


class _Pull:
    """One pull until it is answered: it stands in line itself, and is the outlet that its messages go to."""

    __slots__ = (
        "_acked",
        "_connection",
        "_consumers",
        "_due",
        "_is_in_line",
        "_is_over",
        "_live",
        "_request",
        "_task",
        "_until",
        "_wait_s",
        "ask",
    )

    def __init__(
        self,
        consumers: Consumers,
        connection: Connection,
        request: ColdRequest,
        live: Live,
        ask: Ask,
        wait_s: float,
    ) -> None:
        self._consumers = consumers
        self._connection = connection
        self._request = request
        self._live = live
        self._wait_s = wait_s
        self._until = 0.0
        self._acked = b""
        self._due: set[_Pull] | None = None
        self._is_in_line = False
        self._is_over = False
        self._task: asyncio.Task[None] | None = None
        self.ask: Final = ask

    @property
    def outlet(self) -> Self:
        return self

    @property
    def is_open(self) -> bool:
        return not self._is_over and not self._connection.is_closing

    def go_on(self, acked: bytes | SprawlError) -> None:
        """Its acks last, with this answer, or may not."""
        if self._is_over:
            return
        if isinstance(acked, SprawlError):
            self._refuse(acked)
        else:
            self._acked = b"," + acked[1:-2]
            self.begin()

    def begin(self) -> None:
        """Answers with what is there, or within its time."""
        if not self.is_open:
            # Its client went while its acks were synced: nobody would have the messages.
            return
        self._is_in_line = True
        self._live.offer(self, waits=self._wait_s > 0)
        if self._is_over:
            return
        if self._wait_s <= 0 and self._is_in_line:
            self._live.leave(self)
            self.give(None)
            return
        consumers = self._consumers
        consumers.waiting[self._connection] = self
        self._until = consumers.loop.time() + self._wait_s
        self._due = consumers.due(self._until)
        self._due.add(self)

    def give(self, given: Given | None) -> None:
        """Answers with these messages."""
        self._end()
        self._consumers.respond(self._connection, pulled(given, self._acked))

    def set_result(self, has_turn: bool, /) -> None:
        """Messages do not come by themselves any more."""
        self._is_in_line = False
        if not self._is_over:
            self._consumers.loop.call_soon(self._look, has_turn)

    def set_exception(self, error: SprawlError, /) -> None:
        """None can come."""
        self._is_in_line = False
        self._consumers.loop.call_soon(self._refuse, error)

    def leave(self) -> None:
        """The client is gone, or cannot be told from one that is."""
        self._end()
        self._connection.close()
        if self._task is not None:
            self._task.cancel()
        elif self._is_in_line:
            self._live.leave(self)
        else:
            # It may have had its turn for what others can have.
            self._live.wake()

    def time_out(self) -> None:
        """Answers with nothing, unless its task is about to."""
        if self._is_in_line:
            self._live.leave(self)
            self.give(None)

    def _end(self) -> None:
        self._is_over = True
        self._consumers.waiting.pop(self._connection, None)
        if self._due is not None:
            self._due.discard(self)

    def _look(self, has_turn: bool) -> None:
        if self._is_over:
            return
        if has_turn:
            self._task = self._consumers.spawn("edge.pull", self._pull())
        else:
            self.give(None)

    async def _pull(self) -> None:
        left_s = self._until - self._consumers.loop.time()
        try:
            given = await self._live.pull(self.ask, left_s)
        except SprawlError as error:
            self._refuse(error)
        else:
            self.give(given)

    def _refuse(self, error: SprawlError) -> None:
        if self._is_over:
            return
        if self._acked:
            # They have had their effect, which an error would hide; the next pull meets this one.
            self.give(None)
            return
        self._end()
        if isinstance(error, Unavailable) and self._connection.is_forwarded:
            # Who forwarded it asks again, whoever can answer then.
            self._connection.close()
        else:
            self._consumers.refuse(self._connection, self._request, error)
