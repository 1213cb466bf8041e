"""One subscription of a running node, and the consumers that wait on it.

In: the compiled subscription, a watcher that says what is new. Out: messages. Invariants: whoever waits longest is served first;
nothing is given to somebody who stopped waiting; one page is read from disk at a time.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple, Never, Protocol

from sprawl._native import AckSeal, Engine, Subscription, topic_id_text
from sprawl.delivery.ack_id import Place
from sprawl.delivery.config import SubscriptionConfig
from sprawl.delivery.part_calls import Form
from sprawl.delivery.records import slot_of_subscription
from sprawl.errors import NotFound, SprawlError, Unavailable
from sprawl.limits import DISK_READ_S_MAX
from sprawl.model import Slots
from sprawl.predictor.loss import Loss

NEVER_NS: Final = (1 << 63) - 1
"""When nothing is due."""

STALLED: Final = (
    "the subscription is full and a lease ran out: its consumer stalls and is disconnected"
)
"""What a consumer is told whose connection is closed by ``on_full: disconnect``."""


class Watcher(Protocol):
    """Tells of new records, and reads from disk."""

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        """Calls ``callback`` once per tick in which the reader has new data, until unwatched."""

    def park(self, reader: object) -> None:
        """Calls nobody for the reader until ``unpark``; harmless when it is not watched."""

    def unpark(self, reader: object) -> None:
        """The calls go on."""

    def unwatch(self, reader: object) -> None:
        """Ends the calls."""

    def fetch(self, reader: object, callback: Callable[[bool], None]) -> bool:
        """Reads from disk what the reader wants, then calls back whether it was fed.

        False when it wants nothing from disk.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class Ask:
    """What a consumer takes: at once, or on a stream unsettled in all."""

    consumer: int
    form: Form = "json"
    messages_max: int
    bytes_max: int
    lease_ns: int
    is_stream: bool = False


class Given(NamedTuple):
    """Messages as they are to be written, how many, and what is gone that came before them."""

    data: bytes
    messages: int
    gaps: tuple[dict[str, object], ...] = ()


class Outlet(Protocol):
    """Takes messages for a consumer on a stream while its task waits."""

    @property
    def is_open(self) -> bool:
        """Whether it takes some now."""

    def give(self, given: Given) -> None:
        """Writes them; called only while it is open."""


class Waiter(Protocol):
    """Somebody in the line of a subscription; with an outlet, messages need not wake it.

    Out of the line it is told one thing: True, it has to look for itself by ``pull``; False, nobody is to wait any more; or an error
    of ``pull``. It goes on in a later turn of the loop.
    """

    @property
    def ask(self) -> Ask:
        """What it asks for."""

    @property
    def outlet(self) -> Outlet | None:
        """Who takes messages for it."""

    def set_result(self, has_turn: bool, /) -> None:
        """It has its turn, or the wait is over."""

    def set_exception(self, error: SprawlError, /) -> None:
        """Nothing can be given."""


class Elsewhere(Protocol):
    """The parts of a subscription at other nodes; ``sprawl.delivery.parts.Parts``."""

    @property
    def may_have(self) -> bool:
        """Whether one may have something to give."""

    @property
    def due_ns(self) -> int:
        """When ``expire`` has something to do."""

    def expire(self, now_ns: int) -> None:
        """Looks after leases and waits there that are over by now."""

    def doubt(self, slots: Slots) -> None:
        """What their last leaders have said of some slots counts no more."""

    def check_leases(self, done: Callable[[int], None]) -> None:
        """Pass the end of the last lease at the other leaders to ``done``, once they respond."""

    def coordinate(self) -> None:
        """Update the local partitions with the state of the other leaders, before a pull."""

    def owed(self, consumer: int) -> tuple[int, int]:
        """Messages and bytes that a consumer has unsettled there."""

    async def take(self, ask: Ask, *, asks_all: bool) -> Given | None:
        """What this node and they have now."""


class _Turn(asyncio.Future[bool]):
    """A task that waits."""

    def __init__(self, ask: Ask, outlet: Outlet | None) -> None:
        super().__init__()
        self.ask: Final = ask
        self.outlet: Final = outlet


def new_native(
    engine: Engine,
    ack_seal: AckSeal,
    number: int,
    slot: int | None,
    config: SubscriptionConfig,
    revision: int = 0,
) -> Subscription:
    """The compiled subscription of this id, without progress; ``slot`` None: its records lie with the home.

    With a ``revision`` it is a part, which serves nothing yet.
    """
    return Subscription(
        engine,
        number,
        config.topics,
        slot=slot,
        consumers_settle=config.consumers_settle,
        dead_letter=config.dead_letter,
        ack_seal=ack_seal,
        in_flight_max=config.max_in_flight,
        by_key=config.order == "key",
        retry_ns=config.retry_ns,
        attempts_max=config.max_attempts,
        drops_oldest=config.on_full == "drop_oldest",
        headers=config.headers,
        revision=revision,
    )


class Live:
    """A subscription with its name; ``number`` is its id."""

    def __init__(
        self,
        number: int,
        name: str,
        config: SubscriptionConfig,
        native: Subscription,
        busy: "set[Live]",
        counters: dict[str, int],
        now_ns: Callable[[], int],
        revision: int = 0,
    ) -> None:
        """Joins ``busy`` whenever somebody uses it; adds to the node's ``counters``."""
        self.number: Final = number
        self.name: Final = name
        self.slot: Final = slot_of_subscription(name)
        self.config: Final = config
        self.native = native
        self.revision = revision
        """Above 0 it is in parts: ``native`` has the partitions of the slots ``scope``, and the head asks ``parts`` for the others."""
        self.scope: Slots = 0
        self.parts: Elsewhere | None = None
        # As a part: consumers of the head that stall, until that is told.
        self.stalled: Final[set[int]] = set()
        self._busy = busy
        self._counters = counters
        self._now_ns = now_ns
        self._watcher: Watcher | None = None
        self._waiting: deque[Waiter] = deque()
        # Consumers without credit: they wait for what they have, not for what is new.
        self._indebted: dict[_Turn, None] = {}
        # What consumers last said of records that they could not handle; a crash forgets it.
        self.reasons: Final[dict[Place, str]] = {}
        # When each kind of dead-letter problem may be logged again.
        self.muted_until_ns: Final[dict[str, int]] = {}
        # What pulls ask for and how long they wait, by their bodies: mostly the same again. Who acknowledges each message need not
        # be told from others.
        self.asked: Final[dict[bytes, tuple[Ask, float]]] = {}
        # Nothing is given while somebody has paused it.
        self.is_paused = False
        self._is_fetching = False
        self._is_drained = False
        # Nothing has come since somebody looked and found nothing. At the bound everybody looks, and is counted.
        self._is_empty = False
        # Nobody has to be told of new records, since nobody waits for them.
        self._is_parked = False
        self._blocked = 0
        # Consumers on a stream or a WebSocket, and what closes it.
        self.connections: Final[dict[int, Callable[[], object]]] = {}
        # How many of them were closed because they stalled.
        self.disconnected = 0
        # Messages in flight when they were last added to those of the node.
        self.in_flight_count = 0
        # The next message that it loses if nothing is settled, as far as that can be foreseen.
        self.loss: Loss | None = None
        # When a consumer last asked, or said something.
        self.touched_ns = now_ns()
        self._ended: Callable[[], SprawlError] | None = None
        self._over = asyncio.Event()

    @property
    def consumers_count(self) -> int:
        """Consumers that wait for messages now."""
        return len(self._waiting) + len(self._indebted)

    @property
    def is_open(self) -> bool:
        """Whether consumers may be given something."""
        return self._ended is None and not self.is_paused

    @property
    def is_spent(self) -> bool:
        """Whether the last look has given all that this node has."""
        return not (self.native.more or self._is_fetching or self.native.want is not None)

    @property
    def due_ns(self) -> int:
        """When ``expire`` may have something to do."""
        due_ns = self.native.due_ns
        return due_ns if self.parts is None else min(due_ns, self.parts.due_ns)

    def touch_busy(self) -> None:
        """The next tick is to look at it."""
        self._busy.add(self)

    def use(self, native: Subscription, revision: int) -> None:
        """Goes on as another compiled subscription; its consumers stay."""
        assert self._watcher is not None, "subscriptions change on a node that serves"
        self._watcher.unwatch(self.native)
        self.native, self.revision, self.scope = native, revision, 0
        self.attach(self._watcher)
        self.settled()

    def attach(self, watcher: Watcher) -> None:
        """Names who tells of new records."""
        self._watcher = watcher
        self._is_parked = False
        watcher.watch(self.native, self.wake)

    def take(self, ask: Ask) -> Given | None:
        """Messages that are there now; None when there is none, no credit, or a pause."""
        now_ns = self.touched_ns = self._now_ns()
        if self.is_paused or self._ended is not None:
            return None
        if self.native.due_ns <= now_ns:
            # Else the pull would end leases, and nobody knew whose they were.
            self.expire()
        messages_max, bytes_max = self.credit(ask)
        if messages_max <= 0 or bytes_max <= 0:
            return None
        self._busy.add(self)
        if self.parts is not None:
            self.parts.coordinate()
        data = self.native.pull(
            ask.form, messages_max, bytes_max, ask.lease_ns, ask.consumer, now_ns
        )
        if data is None:
            return None
        gaps = self.native.take_gaps()
        given = Given(data, self.native.messages, tuple(_gap(*gap) for gap in gaps) if gaps else ())
        if self.config.ack == "none":
            self.native.ack_all(ask.consumer)
        return given

    async def pull(
        self, ask: Ask, wait_s: float, outlet: Outlet | None = None, *, is_part: bool = False
    ) -> Given | None:
        """Messages that are the consumer's until their lease ends; None when there was none for ``wait_s``.

        What comes while it waits goes to the ``outlet`` for as long as that takes all there is, and the wait goes on; it ends when
        the outlet is closed.
        Who ``is_part`` asks no other node. What lies on disk is waited for in any case. Raises Unavailable when it cannot be read now, NotFound
        when the subscription was deleted meanwhile.
        """
        assert self._watcher is not None, "messages are given by a node that serves"
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        asks_all = wait_s <= 0
        while True:
            given = None
            if not is_part and (parts := self._to_ask(ask, asks_all=asks_all)) is not None:
                given, asks_all = await self._take_of(parts, ask, asks_all=asks_all), False
            if self._ended is not None:
                if given is not None:
                    return given
                raise self._ended()
            given = given or self.take(ask)
            if given is not None:
                # What lies on disk does not wait until nothing else comes.
                self._read_ahead()
                # There may be more than this one took.
                self.wake()
                return given
            if min(self.credit(ask)) <= 0:
                if not await self._wait(deadline, _Turn(ask, None), for_credit=True):
                    return None
                continue
            if self.is_paused:
                if not await self._wait(deadline, _Turn(ask, None)):
                    return None
                continue
            if self.native.more:
                # It has passed over its share of what nobody wants: others have their turn.
                try:
                    await asyncio.sleep(0)
                except asyncio.CancelledError:
                    # Whoever waits looks on.
                    self.wake()
                    raise
                continue
            self._read_ahead()
            if not is_part and loop.time() < deadline and self._to_ask(ask) is not None:
                # It came while others were asked.
                continue
            if not self._is_fetching and wait_s <= 0:
                # Others may have waited for the disk alone, as this one.
                self.wake()
                return None
            until = loop.time() + DISK_READ_S_MAX if self._is_fetching else deadline
            if not await self._wait(until, _Turn(ask, outlet)):
                return None
            if outlet is not None and not outlet.is_open:
                self.wake()
                return None

    def _to_ask(self, ask: Ask, *, asks_all: bool = False) -> Elsewhere | None:
        """The parts at other nodes, where these may have something for a consumer."""
        parts = self.parts
        if parts is None or not self.native.has_elsewhere or not (asks_all or parts.may_have):
            return None
        return (
            parts if self.is_open and not self._is_drained and min(self.credit(ask)) > 0 else None
        )

    async def _take_of(self, parts: Elsewhere, ask: Ask, *, asks_all: bool) -> Given | None:
        self.touched_ns = self._now_ns()
        try:
            return await parts.take(ask, asks_all=asks_all)
        except (asyncio.CancelledError, SprawlError):
            # Whoever waits looks on.
            self.wake()
            raise

    def offer(self, waiter: Waiter, *, waits: bool = False) -> None:
        """Gives to the waiter's outlet what is there, else what comes first: until then it stands in line.

        Who ``waits`` may be given what was published in this tick at its end only.
        """
        if self._ended is not None:
            waiter.set_exception(self._ended())
            return
        now_ns = self._now_ns()
        if waits and self._is_empty and self.native.due_ns > now_ns and not self._is_drained:
            self.touched_ns = now_ns
            self._line_up(waiter)
            return
        outlet = waiter.outlet
        assert outlet is not None, "who has none asks by pull"
        asks_all = not waits and self.parts is not None and self.native.has_elsewhere
        if self._is_drained or asks_all or not self._serve(waiter, outlet, is_first=False):
            waiter.set_result(not self._is_drained)

    def leave(self, waiter: Waiter) -> None:
        """Who stands in line takes nothing any more."""
        self._waiting.remove(waiter)

    def wake(self) -> None:
        """There may be something to give: whoever waits longest looks first."""
        self._is_empty = False
        if self._waiting:
            turn = self._waiting.popleft()
            outlet = turn.outlet
            if outlet is None or not outlet.is_open or not self._serve(turn, outlet, is_first=True):
                turn.set_result(True)
        elif not self._is_parked and self._watcher is not None:
            self._is_parked = True
            self._watcher.park(self.native)

    def _line_up(self, waiter: Waiter, *, is_first: bool = False) -> None:
        """The waiter is told when there may be something."""
        (self._waiting.appendleft if is_first else self._waiting.append)(waiter)
        if self._is_parked:
            assert self._watcher is not None, "without one it is never parked"
            self._is_parked = False
            self._watcher.unpark(self.native)

    def _serve(self, turn: Waiter, outlet: Outlet, *, is_first: bool) -> bool:
        """Gives what is there without a change of tasks; False when its consumer has to look for itself."""
        if self.parts is not None and self._to_ask(turn.ask) is not None:
            return False
        given = self.take(turn.ask)
        is_all = self.is_spent
        if given is None:
            if not is_all or self.is_paused or min(self.credit(turn.ask)) <= 0:
                return False
            # Nobody else would find anything either.
            blocked, self._blocked = self._blocked, self.native.blocked
            self._is_empty = blocked == self._blocked
            self._line_up(turn, is_first=is_first)
            return True
        outlet.give(given)
        if not is_all:
            # What lies on disk does not wait until nothing else comes.
            self._read_ahead()
            asyncio.get_running_loop().call_soon(self.wake)
        if not is_all or not outlet.is_open or min(self.credit(turn.ask)) <= 0:
            return False
        self._line_up(turn)
        return True

    def expire(self) -> None:
        """Ends leases that are over, with ``disconnect`` also the connections of those who let a full subscription wait."""
        now_ns = self._now_ns()
        if self.parts is not None:
            self.parts.expire(now_ns)
        if self.native.due_ns > now_ns:
            return
        is_ready = self.native.expire(now_ns)
        if self.config.on_full == "disconnect":
            stalled = self.native.take_stalled()
            if self.revision and self.parts is None:
                self.stalled.update(stalled)
            self.disconnect(stalled)
        # Also who has nothing any more because it is dead now.
        self._wake_with_credit()
        if is_ready:
            self.wake()

    def disconnect(self, stalled: Iterable[int]) -> None:
        """Closes the connections of consumers that let a full subscription wait."""
        for consumer in self.connections.keys() & stalled:
            self.connections.pop(consumer)()
            self.disconnected += 1
            self._counters["subscription_disconnects"] += 1

    def settled(self, *, has_freed: bool = True) -> None:
        """Some messages are in flight no more: their consumers have credit.

        Others may be given something, unless it is known that nothing ``has_freed``.
        """
        if self._indebted:
            self._wake_with_credit()
        if has_freed:
            self.wake()

    def drain(self) -> None:
        """Nobody waits any more: pulls end with nothing, also of who has its turn just now."""
        self._is_drained = True
        for turn in (*self._waiting, *self._indebted):
            turn.set_result(False)
        self._waiting.clear()
        self._indebted.clear()

    def delete(self) -> None:
        """There is no such subscription any more."""
        gone = f"subscription {self.name[:64]!r} was deleted"
        self._end(lambda: NotFound(gone, code="subscription_not_found"))

    def move(self) -> None:
        """Another node has it: whoever waits asks again."""
        self._end(led_elsewhere)

    def replace(self) -> None:
        """Another one has its place: whoever waits asks that."""
        changed = f"subscription {self.name[:64]!r} has changed: ask again"
        self._end(lambda: Unavailable(changed, retry_after_s=1))

    def credit(self, ask: Ask) -> tuple[int, int]:
        """Messages and bytes that a consumer may be given now."""
        if not ask.is_stream:
            return ask.messages_max, ask.bytes_max
        messages, size = self.native.credit(ask.consumer, ask.messages_max, ask.bytes_max)
        if self.parts is None:
            return messages, size
        owed_messages, owed_bytes = self.parts.owed(ask.consumer)
        return messages - owed_messages, size - owed_bytes

    async def over(self) -> Never:
        """Waits until there is no such subscription any more: then raises NotFound, or Unavailable when another has its place."""
        await self._over.wait()
        assert self._ended is not None, "it is said before it is over"
        raise self._ended()

    def _end(self, error: Callable[[], SprawlError]) -> None:
        self._ended = error
        self._over.set()
        self._refuse(error)
        assert self._watcher is not None, "subscriptions are deleted by a node that serves"
        self._watcher.unwatch(self.native)

    def _wake_with_credit(self) -> None:
        for turn in [turn for turn in self._indebted if min(self.credit(turn.ask)) > 0]:
            del self._indebted[turn]
            turn.set_result(True)

    async def _wait(self, until: float, turn: _Turn, *, for_credit: bool = False) -> bool:
        """Waits its turn; False when the time is over, or nobody is to wait any more."""
        if self._is_drained:
            return False
        if for_credit:
            self._indebted[turn] = None
        else:
            self._line_up(turn)
        try:
            async with asyncio.timeout_at(until):
                return await asyncio.shield(turn)
        except TimeoutError:
            return turn.done() and turn.result()
        except asyncio.CancelledError:
            if turn.done() and not turn.exception():
                # It had its turn and does not take it: the next one does.
                self.wake()
            raise
        finally:
            if not turn.done():
                if for_credit:
                    del self._indebted[turn]
                else:
                    self._waiting.remove(turn)
                turn.cancel()

    def _read_ahead(self) -> None:
        """Has what the last pull wanted read from disk, if it wanted anything."""
        assert self._watcher is not None, "messages are given by a node that serves"
        if not self._is_fetching:
            self._is_fetching = self._watcher.fetch(self.native, self._fetched)

    def _fetched(self, is_fed: bool) -> None:
        self._is_fetching = False
        if self._ended is not None:
            # Nobody is given anything any more; what is open belongs to whoever took its place.
            return
        if is_fed:
            # Whoever wanted it may be gone: then the tick lets go of it.
            self.touched_ns = self._now_ns()
            self._busy.add(self)
            self.wake()
        else:
            self._refuse(lambda: Unavailable("a colder tier cannot be read now", retry_after_s=1))

    def _refuse(self, error: Callable[[], SprawlError]) -> None:
        for turn in (*self._waiting, *self._indebted):
            turn.set_exception(error())
        self._waiting.clear()
        self._indebted.clear()


def led_elsewhere() -> Unavailable:
    """Why a node gives nothing that has the slot of a subscription no more, or not yet."""
    detail = "the slot of this subscription or group changes its leader, ask again"
    return Unavailable(detail, code="no_leader", retry_after_s=1)


def _gap(topic_id: int, partition: int, start: int, end: int, reason: str) -> dict[str, object]:
    place = {"topic_id": topic_id_text(topic_id), "partition": partition}
    return {**place, "from": start, "to": end, "reason": reason}
