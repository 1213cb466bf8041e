"""The parts of a subscription at other leaders, as its head sees them.

In: what consumers ask for and say, answers of the parts. Out: questions; messages, outcomes and sums of all partitions. Invariants:
a slot in which something may be given stays marked until its part has said that there is no more; what may have been done is not
asked for again; a part that fails holds up no other for longer than its question takes. Source: docs/design/subscription-parts.md.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, Protocol

from sprawl.clock import SECOND_NS
from sprawl.delivery.coordination import ROUNDS_TO_RELEASE, Coordination
from sprawl.delivery.live import NEVER_NS, Ask, Given, Live, led_elsewhere
from sprawl.delivery.part_calls import (
    Address,
    Answer,
    Bury,
    Directive,
    Judge,
    Look,
    Position,
    Question,
    Rest,
    Seek,
    Sent,
    Show,
    Take,
)
from sprawl.delivery.standings import Standings
from sprawl.errors import SprawlError, Timeout, Unavailable
from sprawl.limits import (
    DISK_READ_S_MAX,
    LEADER_WORD_S,
    PART_AGAIN_S,
    PART_LOOK_S,
    PART_POSITIONS_MAX,
    PART_WAIT_S,
    PULL_MESSAGES_MAX,
)
from sprawl.model import Slots, slot_bits, slots_of

ELSEWHERE: Final = "elsewhere"
"""What comes of a verdict at a node that does not serve its partition; no consumer is told so."""

_AGAIN_NS: Final = int(PART_AGAIN_S * SECOND_NS)
_LOOK_NS: Final = int(PART_LOOK_S * SECOND_NS)
_BYTES_MAX: Final = 2**32 - 1


class Reach(Protocol):
    """The leaders of slots, this node among them; ``sprawl.delivery.spread.Spread``."""

    @property
    def node_id(self) -> str:
        """Of this node."""

    def leaders(self, slots: Slots) -> Mapping[str | None, Slots]:
        """Who leads which of some slots; None: nobody."""

    def ask(self, node_id: str | None, address: Address, question: Question) -> Awaitable[Answer]:
        """What a part says. Raises SprawlError; with ``outcome`` ``none`` nothing was done."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Does something beside the caller."""

    def new_consumer(self) -> int:
        """A number that no other consumer has."""


class Parts:
    """Of one subscription, while this node leads the slot of its name."""

    def __init__(self, live: Live, reach: Reach, now_ns: Callable[[], int]) -> None:
        self._live: Final = live
        self._reach: Final = reach
        self._now_ns: Final = now_ns
        # Slots in which something may be given; an earlier head at this node may have taken the news of them.
        self._marked: Slots = self._elsewhere
        # By node: when it is to be asked again, about which slots; and what consumers have there.
        self._due: Final[dict[str | None, tuple[int, Slots]]] = {}
        self._shares: Final[dict[str | None, dict[int, tuple[int, int]]]] = {}
        # With `ack: auto` a part gives each answer to a consumer of its own, so that it settles no other with it, such as one that was
        # lost. By node and that number: who has got it, and is yet to send it.
        self._unsent: Final[dict[str | None, dict[int, int]]] = {}
        self._turn = 0
        self._coordination: Final = Coordination(live.native, reach.node_id, now_ns)

    @property
    def may_have(self) -> bool:
        """Whether some part may have something to give."""
        if news := self._live.native.take_news_elsewhere():
            self._marked |= int.from_bytes(news, "little")
        return bool(self._marked and self._marked & self._elsewhere)

    @property
    def due_ns(self) -> int:
        """When ``expire`` has something to do."""
        return min((due_ns for due_ns, _ in self._due.values()), default=NEVER_NS)

    @property
    def _elsewhere(self) -> Slots:
        return int.from_bytes(self._live.native.slots_elsewhere, "little")

    def coordinate(self) -> None:
        """Update the local partitions with the state of the other leaders, before a pull."""
        self._coordination.update_local()

    def owed(self, consumer: int) -> tuple[int, int]:
        """Messages and bytes that a consumer has unsettled at the parts."""
        if not self._shares:
            return 0, 0
        found = [shares[consumer] for shares in self._shares.values() if consumer in shares]
        return sum(messages for messages, _ in found), sum(size for _, size in found)

    def expire(self, now_ns: int) -> None:
        """Marks where a lease or a wait is over by now; asks what consumers still have there, and who stalls."""
        live = self._live
        due = [node_id for node_id, (at_ns, _) in self._due.items() if at_ns <= now_ns]
        for node_id in due:
            _, slots = self._due.pop(node_id)
            if live.connections and live.config.on_full == "disconnect":
                self._reach.spawn(self._mark_without_stalled(node_id, slots))
                continue
            self._marked |= slots
            if node_id in self._shares:
                self._reach.spawn(self._tell(node_id, Look()))
        # What one leader withholds can be released by an ack or a timeout at another.
        unpolled = self._elsewhere & ~self._marked if self._coordination.is_active else 0
        self._marked |= unpolled
        if due or unpolled:
            # Who is woken may come back here.
            live.wake()

    def doubt(self, slots: Slots) -> None:
        """Slots have other leaders, which may give again what the last ones had settled and not committed."""
        if slots & (self._elsewhere | slots_of(self._live.native.slots)):
            self._coordination.invalidate()
        if moved := slots & self._elsewhere:
            self._marked |= moved
            self._live.wake()

    async def _mark_without_stalled(self, node_id: str | None, slots: Slots) -> None:
        """Who stalls is disconnected first: else it took its messages once more, and they lost an attempt."""
        await self._tell(node_id, Look())
        self._marked |= slots
        self._live.wake()

    # --- Messages. ---

    async def take(self, ask: Ask, *, asks_all: bool) -> Given | None:
        """What this node and the parts have now, of those that are marked or of all; what lies on a disk is waited for.

        Raises Unavailable where there is nothing, and a colder tier cannot be read, or a part that all were to be asked is not there.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        rounds = 0
        while True:
            rounds += 1
            if asks_all or self._coordination.is_active:
                self._marked |= self._elsewhere
            given, is_reading, failure = await self._round(ask)
            waited_s = loop.time() - began_s
            if given is not None or not self._live.is_open:
                return given
            if is_reading and waited_s < DISK_READ_S_MAX:
                continue
            if failure is not None and failure.code == Unavailable.default_code:
                raise failure
            if failure is None and rounds < ROUNDS_TO_RELEASE and self._coordination.is_active:
                continue
            if failure is None or not asks_all:
                return None
            if waited_s >= LEADER_WORD_S:
                raise _unreached(failure)
            await asyncio.sleep(PART_AGAIN_S)

    async def _round(self, ask: Ask) -> tuple[Given | None, bool, SprawlError | None]:
        """Asks each once, another one first each time: the messages, whether one is reading, and why one gave no answer."""
        live = self._live
        marked = self._marked if self.may_have else 0
        leaders = self._reach.leaders(self._elsewhere).items()
        self._coordination.retain({node_id for node_id, _ in leaders})
        order: deque[tuple[str | None, Slots]] = deque(one for one in leaders if one[1] & marked)
        # Without slots: what this node serves.
        order.appendleft((None, 0))
        self._turn += 1
        order.rotate(self._turn)
        taken: list[Given] = []
        is_reading, failure = False, None
        credit = live.credit(ask)
        for node_id, slots in order:
            left = _less(ask, credit, taken)
            if not live.is_open or min(left.messages_max, left.bytes_max) <= 0:
                break
            if not slots:
                taken += filter(None, [live.take(left)])
                continue
            try:
                answer = await self._take_at(node_id, slots, left, is_stream=ask.is_stream)
            except SprawlError as error:
                failure = error
                continue
            if answer.data:
                taken.append(Given(answer.data, answer.messages, answer.gaps))
            is_reading = is_reading or answer.has_more
        return _joined(taken, ask), is_reading, failure

    async def _take_at(
        self, node_id: str | None, slots: Slots, ask: Ask, *, is_stream: bool
    ) -> Answer:
        is_auto = self._live.config.ack == "auto" and node_id != self._reach.node_id
        question = Take(
            self._reach.new_consumer() if is_auto else ask.consumer,
            ask.form,
            min(ask.messages_max, PULL_MESSAGES_MAX),
            min(ask.bytes_max, _BYTES_MAX),
            ask.lease_ns,
        )
        # Others wait for this answer, which says whether there is more.
        self._marked &= ~slots
        try:
            answer = await self._ask(node_id, slots, question, wants_shares=is_stream or is_auto)
            while answer.rest:
                more = await self._reach.ask(node_id, self._address(0), Rest(answer.rest))
                answer.data, answer.rest = answer.data + more.data, more.rest
            if question.consumer in answer.stalled:
                # It ends in the next turn, and is not to ask again before.
                await asyncio.sleep(0)
        except asyncio.CancelledError:
            self._marked |= slots
            raise
        if is_auto and answer.data:
            self._unsent.setdefault(node_id, {})[question.consumer] = ask.consumer
        return answer

    def sent(self, consumer: int) -> None:
        """What a consumer was given has left: the parts settle it. Where one does not hear of that, it comes again."""
        for node_id, unsent in self._unsent.items():
            for number in [number for number, who in unsent.items() if who == consumer]:
                del unsent[number]
                self._reach.spawn(self._tell(node_id, Sent(number)))

    # --- Verdicts, seeks, sums. ---

    def judge_soon(
        self, verdict: Judge, outcome: list[str], written: "asyncio.Future[None] | None"
    ) -> "asyncio.Future[None]":
        """Has the parts do a verdict wherever its ``outcome`` is ``elsewhere``, and puts there what came of it.

        Gives what is done once that lasts and this node has ``written`` its own; it fails with Unavailable where nothing was done, else with Timeout.
        """
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Now: in the next turn this node may serve some of them.
        slots = self._slots_of(verdict, [at for at, one in enumerate(outcome) if one == ELSEWHERE])

        async def judge() -> None:
            try:
                await self._judge(verdict, outcome, slots)
                if written is not None:
                    await asyncio.shield(written)
            except SprawlError as error:
                done.set_exception(error)
                # Perhaps nobody waits.
                done.exception()
            else:
                done.set_result(None)

        self._reach.spawn(judge())
        return done

    async def _judge(
        self, verdict: Judge, outcome: list[str], slots: dict[int, int | None]
    ) -> None:
        loop = asyncio.get_running_loop()
        known_s = loop.time() + LEADER_WORD_S
        # This node may not have heard of a topic yet of which another one has given a message.
        while unknown := [at for at, slot in slots.items() if slot is None]:
            await asyncio.sleep(PART_AGAIN_S)
            slots |= self._slots_of(verdict, unknown)
            if loop.time() >= known_s:
                # Their partitions may have become known as its own: they are judged with the name.
                slots |= {at: self._live.slot for at in unknown if slots[at] is None}

        async def judge_at(node_id: str | None, led: Slots) -> None:
            places = [at for at, slot in slots.items() if slot is not None and led >> slot & 1]
            some = Judge(
                verdict.verb,
                [verdict.ack_ids[at] for at in places],
                verdict.seconds,
                verdict.reason,
            )
            answer = await self._ask(node_id, led, some)
            for at, result in zip(places, answer.outcome, strict=False):
                outcome[at] = result

        wanted = slots_of(slot for slot in slots.values() if slot is not None)
        try:
            await self._at_all(wanted, judge_at, PART_WAIT_S)
        except Unavailable as error:
            if "ok" in outcome:
                raise _unknown(error) from error
            raise
        # Their topics are gone for good.
        outcome[:] = ["stale" if result == ELSEWHERE else result for result in outcome]

    def _slots_of(self, verdict: Judge, places: Sequence[int]) -> dict[int, int | None]:
        """The slots of some of its ack ids, by their places among them; None where none is known to lie elsewhere."""
        found = self._live.native.slots_of([verdict.ack_ids[at] for at in places])
        return dict(zip(places, found, strict=True))

    async def bury(self) -> None:
        """Has the parts store their dead letters. Raises Unavailable and Timeout."""
        await self._at_all(
            self._elsewhere, lambda node_id, led: self._ask(node_id, led, Bury()), PART_WAIT_S
        )

    async def seek(self, sought: Sequence[tuple[int, Position]]) -> None:
        """Has partitions go on from positions, each given with its slot; that lasts on return. Raises as ``judge_soon``."""
        is_begun = False

        async def seek_at(node_id: str | None, led: Slots) -> None:
            nonlocal is_begun
            positions = [position for slot, position in sought if led >> slot & 1]
            for first in range(0, len(positions), PART_POSITIONS_MAX):
                await self._ask(node_id, led, Seek(positions[first : first + PART_POSITIONS_MAX]))
                is_begun = True

        try:
            with self._coordination.seeking():
                await self._at_all(slots_of({slot for slot, _ in sought}), seek_at, PART_WAIT_S)
        except Unavailable as error:
            if is_begun:
                raise _unknown(error) from error
            raise

    async def standings(self) -> Standings:
        """The sums of this node and of those parts that answer soon."""
        found = Standings(partitions_count=0)
        # Each tells of all that it serves, also when it is asked again for slots that have come to it.
        by_node: dict[str | None, Standings] = {}

        async def show_at(node_id: str | None, led: Slots) -> None:
            if (told := (await self._ask(node_id, led, Show())).standings) is not None:
                by_node[node_id] = told

        try:
            slots = self._elsewhere | slots_of(self._live.native.slots)
            await self._at_all(slots, show_at, LEADER_WORD_S)
        except (Unavailable, Timeout):
            found.is_whole = False
        for told in by_node.values():
            found.join(told)
        return found

    def check_leases(self, done: Callable[[int], None]) -> None:
        """Ask the other leaders when their last lease ends, and pass that time to ``done``.

        The time is 0 if there is no lease, and at least the current time if a leader is unreachable.
        """
        ends = [0]

        async def check_at(node_id: str | None, led: Slots) -> None:
            answer = await self._ask(node_id, led, Show())
            if answer.leased_for_ns:
                ends.append(self._now_ns() + answer.leased_for_ns)

        async def check() -> None:
            try:
                await self._at_all(self._elsewhere, check_at, LEADER_WORD_S)
            except (Unavailable, Timeout):
                ends.append(self._now_ns())
            done(max(ends))

        self._reach.spawn(check())

    # --- Questions. ---

    async def _at_all(
        self, slots: Slots, do: Callable[[str | None, Slots], Awaitable[object]], seconds: float
    ) -> None:
        """Does something at the leaders of slots, again where nothing was done.

        Raises Unavailable when some are not there in time, Timeout at once when it is not known what one did.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + seconds
        while slots:
            leaders = list(self._reach.leaders(slots).items())
            done = await asyncio.gather(*(do(*one) for one in leaders), return_exceptions=True)
            failure: SprawlError | None = None
            for (_, led), result in zip(leaders, done, strict=True):
                if not isinstance(result, BaseException):
                    slots &= ~led
                elif not isinstance(result, SprawlError):
                    raise result
                elif result.outcome != "none":
                    raise _unknown(result) from result
                else:
                    failure = result
            if failure is not None:
                if loop.time() >= deadline_s:
                    raise _unreached(failure) from failure
                await asyncio.sleep(PART_AGAIN_S)

    async def _tell(self, node_id: str | None, question: Question) -> None:
        """Asks a node about what it leads by now; where that fails, it is due again soon."""
        slots = self._reach.leaders(self._elsewhere).get(node_id, 0)
        try:
            if not slots:
                raise led_elsewhere()  # as if it had said so
            await self._ask(node_id, slots, question)
        except SprawlError:
            # Whoever leads these next knows nobody's share.
            self._unsent.pop(node_id, None)
            if self._shares.pop(node_id, None):
                self._live.settled()

    async def _ask(
        self, node_id: str | None, slots: Slots, question: Question, *, wants_shares: bool = False
    ) -> Answer:
        """Asks a part, and takes in how it is."""
        coordination = self._coordination
        directive = coordination.directive(node_id) if isinstance(question, Take) else None
        generation = coordination.generation
        address = self._address(
            slots, directive, wants_shares=wants_shares or node_id in self._shares
        )
        # Its answer is of all that it serves.
        led = slots | self._reach.leaders(self._elsewhere).get(node_id, 0)
        try:
            answer = await self._reach.ask(node_id, address, question)
        except (SprawlError, asyncio.CancelledError):
            self._note_due(node_id, _AGAIN_NS, led)
            raise
        if directive is not None:
            coordination.observe(node_id, answer.withheld, generation)
        unsent = self._unsent.get(node_id, {})
        stalled = [unsent.get(number, number) for number in answer.stalled]
        if address.wants_shares:
            self._note_shares(node_id, answer.shares)
        if answer.due_in_ns is not None:
            # Its next leader may give at once what this one gave last.
            self._note_due(node_id, min(answer.due_in_ns, _LOOK_NS), led)
        if answer.has_more:
            self._marked |= led
        self._live.disconnect(stalled)
        # Who takes looks on itself, and wakes the next one.
        self._live.settled(has_freed=answer.has_more and not isinstance(question, Take))
        return answer

    def _note_shares(self, node_id: str | None, shares: Sequence[tuple[int, int, int]]) -> None:
        if shares:
            self._shares[node_id] = {
                consumer: (messages, size) for consumer, messages, size in shares
            }
        else:
            self._shares.pop(node_id, None)
        if unsent := self._unsent.get(node_id):
            for number in unsent.keys() - self._shares.get(node_id, {}).keys():
                del unsent[number]

    def _note_due(self, node_id: str | None, in_ns: int, slots: Slots) -> None:
        at_ns = self._now_ns() + in_ns
        before_ns, before = self._due.get(node_id, (at_ns, 0))
        self._due[node_id] = min(at_ns, before_ns), slots | before
        self._live.touch_busy()

    def _address(
        self, slots: Slots, directive: Directive | None = None, *, wants_shares: bool = False
    ) -> Address:
        bits = slot_bits(slots).rstrip(b"\0")
        return Address(self._live.number, self._live.revision, bits, wants_shares, directive)


def _less(ask: Ask, credit: tuple[int, int], taken: Sequence[Given]) -> Ask:
    """A pull for what is left of the credit that a consumer had."""
    return replace(
        ask,
        messages_max=credit[0] - sum(given.messages for given in taken),
        bytes_max=credit[1] - sum(len(given.data) for given in taken),
        is_stream=False,
    )


def _joined(taken: Sequence[Given], ask: Ask) -> Given | None:
    if len(taken) < 2:
        return taken[0] if taken else None
    data = (b"," if ask.form == "json" else b"").join(given.data for given in taken)
    gaps = tuple(gap for given in taken for gap in given.gaps)
    return Given(data, sum(given.messages for given in taken), gaps)


def _unreached(failure: SprawlError) -> Unavailable:
    detail = f"the leader of a partition of this subscription cannot be asked: {failure.detail}"
    return Unavailable(detail, code="no_leader", retry_after_s=1)


def _unknown(failure: SprawlError) -> Timeout:
    detail = f"whether this was done in all partitions is not known: {failure.detail}"
    return Timeout(detail, code="leader_lost")
