"""The parts of subscriptions that a node serves, since it leads their partitions.

In: the slots that it serves, committed configurations and records, questions of heads. Out: parts that serve these slots, answers.
Invariants: a part serves a partition only by a committed revision, and from all that is committed of it; a question has no effect unless
the part has all slots that it names; what is answered of a verdict or a seek is committed. Source: docs/design/subscription-parts.md.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import count, islice
from typing import Any, Final, Protocol

from sprawl._native import SlotSet
from sprawl.clock import SECOND_NS
from sprawl.delivery.coordination import follow_directive, report_withheld
from sprawl.delivery.live import NEVER_NS, Ask, Live, led_elsewhere
from sprawl.delivery.part_calls import (
    Address,
    Answer,
    Bury,
    Directive,
    Judge,
    Question,
    Rest,
    Seek,
    Sent,
    Show,
    Take,
    answer_of,
    encode,
    question_of,
)
from sprawl.delivery.parts import Parts
from sprawl.delivery.records import Records, progress_keys, progress_prefixes
from sprawl.delivery.registry import Listed
from sprawl.delivery.shelf import Kept, counting
from sprawl.delivery.standings import standings_of
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.errors import SprawlError, Timeout
from sprawl.limits import (
    LEADER_WORD_S,
    PART_ANSWER_BYTES_MAX,
    PART_DEAD_S,
    PART_READ_S,
    PART_TAKE_TIMEOUT_S,
    PART_TIMEOUT_S,
)
from sprawl.model import Slots, slot_bits

# Subscriptions whose starts are read at once.
_AT_ONCE: Final = 64
_DEAD_NS: Final = int(PART_DEAD_S * SECOND_NS)

Read = Callable[[Iterable[int], Sequence[bytes]], Awaitable[list[Kept]]]
"""Reads the committed progress in some slots whose keys begin in one of some ways."""


class Leaders(Protocol):
    """The other nodes; ``sprawl.cluster.subscription_rpc.SubscriptionRpc``."""

    @property
    def node_id(self) -> str:
        """Of this node."""

    def led(self) -> Mapping[str | None, Slots]:
        """The slots of each leader by the newest table; None: those without one."""

    def call(self, node_id: str, body: bytes, timeout_s: float) -> Awaitable[bytes]:
        """What ``Spread.answer`` gives there. Raises SprawlError."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Does something beside the caller."""


class Spread:
    """Made once the node has links. ``learn`` takes up what has become committed, ``load_soon`` has ``load`` called."""

    def __init__(
        self,
        delivery: Subscriptions,
        records: Records,
        leaders: Leaders,
        *,
        read: Read,
        learn: Callable[[], None],
        load_soon: Callable[[], None],
    ) -> None:
        self.node_id: Final = leaders.node_id
        self.spawn: Final = leaders.spawn
        self._delivery: Final = delivery
        self._records: Final = records
        self._leaders: Final = leaders
        assert delivery.edge is not None, "the edge is there before the cluster"
        self._edge: Final = delivery.edge
        self._read: Final = read
        self._learn: Final = learn
        self._load_soon: Final = load_soon
        self._now_ns: Final = delivery.now_ns
        # Subscriptions that are to be loaded, and those that were deleted with the slots of their names.
        self._due: Final[dict[int, None]] = {}
        self._deleted: Final[dict[int, int]] = {}
        self._loaded = asyncio.Event()
        # What did not fit into an answer.
        self._rests: Final[dict[int, memoryview]] = {}
        self._numbers: Final = count(1)
        # Who led what at the last look.
        self._led: Mapping[str | None, Slots] = {}

    def new_parts(self, live: Live) -> Parts:
        """What the head of a subscription asks others by."""
        return Parts(live, self, self._now_ns)

    # --- Which parts there are. ---

    def heard(self, number: int, before: Listed | None, listed: Listed | None) -> None:
        """Another configuration of a subscription is committed; None: there is none."""
        delivery = self._delivery
        live = delivery.find(number)
        is_old = live is not None and (listed is None or listed.revision != live.revision)
        if live is not None and is_old and not delivery.is_head(live):
            delivery.shelve(live)
        if listed is None and before is not None and before.revision:
            self._deleted[number] = before.slot
            self._load_soon()
        elif listed is not None and (live is not None or number in delivery.shelf):
            self._want(number)

    def widen(self) -> None:
        """More slots are served: all parts that may have partitions there are to be loaded."""
        self.narrow()
        self._due.update(
            dict.fromkeys(live.number for live in self._delivery.lives if live.revision)
        )

    def narrow(self) -> None:
        """Fewer are: what this node had changed as a head, and is not committed, goes on as a part of what is."""
        self._due.update(dict.fromkeys(self._delivery.shelf))

    def _want(self, number: int) -> None:
        self._due[number] = None
        self._load_soon()

    async def load(self) -> None:
        """Has the parts that are due serve the slots of this node, and forgets those that were deleted. Raises LogDamaged."""
        while self._due:
            numbers = list(islice(self._due, _AT_ONCE))
            for number in numbers:
                del self._due[number]
            await self._load(numbers)
            self._loaded.set()
            self._loaded = asyncio.Event()
        while self._deleted:
            await self._forget(*self._deleted.popitem())

    async def _load(self, numbers: Sequence[int]) -> None:
        wanted = {number: one for number in numbers if (one := self._to_serve(number)) is not None}
        served = self._delivery.served
        read = {number for number in wanted if self._needs_starts(number, served)}
        prefixes = [prefix for number in read for prefix in progress_prefixes(number)]
        starts: dict[int, list[Kept]] = {}
        for kept in await self._read({wanted[number].slot for number in read}, prefixes):
            starts.setdefault(kept.number, []).append(kept)
        # What was read may be of a revision that is not known yet.
        self._learn()
        served = self._delivery.served
        scope = SlotSet(slot_bits(served))
        for number, listed in wanted.items():
            now = self._to_serve(number)
            if now is None:
                continue
            if now.revision != listed.revision or (
                number not in read and self._needs_starts(number, served)
            ):
                self._due[number] = None
                continue
            own = [kept for kept in starts.get(number, ()) if kept.slot == listed.slot]
            self._serve(number, now, own, served, scope)

    def _to_serve(self, number: int) -> Listed | None:
        """The committed configuration by which this node is to serve a part now."""
        delivery = self._delivery
        listed, live = delivery.registry.get(number), delivery.find(number)
        if listed is None or not listed.revision or not (self._records.in_slots and delivery.slots):
            return None
        if live is None:
            # As its head this node has deleted it.
            return None if listed.slot in delivery.slots else listed
        return listed if live.revision == listed.revision else None

    def _needs_starts(self, number: int, served: Slots) -> bool:
        live = self._delivery.find(number)
        if live is None or not live.scope or number in self._delivery.shelf:
            return True
        return bool(int.from_bytes(live.native.slots_elsewhere, "little") & served)

    def _serve(
        self, number: int, listed: Listed, starts: Iterable[Kept], served: Slots, scope: SlotSet
    ) -> None:
        shelf = self._delivery.shelf
        live = self._delivery.find(number) or self._delivery.make_part(number, listed)
        states = [
            (kept.partition, kept.progress, kept.leases if _inherits(live, kept) else None)
            for kept in counting((*starts, *shelf.of(number)), listed.slot)
        ]
        self._delivery.serve(live, served, scope, states)
        shelf.take(number, lambda kept: live.native.serves(kept.partition))

    async def _forget(self, number: int, name_slot: int) -> None:
        """Forgets the records of a subscription that was deleted, in the slots of this node."""
        found = self._delivery.shelf.take(number)
        if name_slot in self._delivery.slots:
            found += await self._read([name_slot], progress_prefixes(number))
        self._write_off(found)

    def sweep(self, is_known: Callable[[int], bool]) -> None:
        """Forgets records of subscriptions and topics that there are no more; for a node that has all that is committed."""
        delivery = self._delivery
        for number in delivery.shelf:
            is_gone = delivery.registry.get(number) is None and delivery.find(number) is None
            self._write_off(
                delivery.shelf.take(number, lambda kept: is_gone or not is_known(kept.partition[0]))  # noqa: B023 # it has run before the next
            )

    def _write_off(self, found: Iterable[Kept]) -> None:
        by_slot: dict[int, dict[bytes, None]] = {}
        for kept in found:
            keys = progress_keys(kept.number, kept.partition)
            by_slot.setdefault(kept.slot, {}).update(dict.fromkeys(keys))
        for slot in sorted(by_slot.keys() & self._delivery.slots):
            # Where there is no room for it, the next leader of the slot finds them.
            with suppress(SprawlError):
                self._records.write_all(slot, list(by_slot[slot].items()))

    # --- As a head. ---

    def look(self) -> None:
        """Has heads ask those who have become leaders since the last look."""
        before, led = self._led, self._leaders.led()
        if led is before:
            return
        self._led, moved = led, 0
        for node_id, slots in led.items():
            moved |= 0 if node_id is None else slots & ~before.get(node_id, 0)
        for live in tuple(self._delivery) if moved else ():
            if live.parts is not None:
                live.parts.doubt(moved)

    def leaders(self, slots: Slots) -> Mapping[str | None, Slots]:
        """Who leads which of some slots; None: nobody."""
        return {node_id: led & slots for node_id, led in self._leaders.led().items() if led & slots}

    def new_consumer(self) -> int:
        """A number that no other consumer has."""
        return self._delivery.new_consumer()

    async def ask(self, node_id: str | None, address: Address, question: Question) -> Answer:
        """What a part says. Raises SprawlError; with ``outcome`` ``none`` nothing was done."""
        if node_id is None:
            raise led_elsewhere()
        if node_id == self.node_id:
            return await self._do(address, question, is_own=True)
        timeout_s = PART_TAKE_TIMEOUT_S if isinstance(question, Take | Show) else PART_TIMEOUT_S
        return answer_of(await self._leaders.call(node_id, encode((address, question)), timeout_s))

    # --- As a part. ---

    async def answer(self, body: bytes) -> bytes:
        """What the head at another node is told. Raises LinkBroken for what is no question."""
        address, question = question_of(body)
        if isinstance(question, Rest):
            if (rest := self._rests.pop(question.number, None)) is None:
                raise led_elsewhere()
            return encode(self._cut(Answer(), rest))
        answer = await self._do(address, question, is_own=False)
        return encode(self._cut(answer, memoryview(answer.data)))

    def _cut(self, answer: Answer, data: memoryview) -> Answer:
        """With as much of some messages as a link takes; the rest waits a moment for its question."""
        answer.data = bytes(data[:PART_ANSWER_BYTES_MAX])
        if len(data) > PART_ANSWER_BYTES_MAX:
            answer.rest = next(self._numbers)
            self._rests[answer.rest] = data[PART_ANSWER_BYTES_MAX:]
            loop = asyncio.get_running_loop()
            loop.call_later(PART_TIMEOUT_S, self._rests.pop, answer.rest, None)
        return answer

    async def _do(self, address: Address, question: Question, *, is_own: bool) -> Answer:
        live, answer = await self._part(address), Answer()
        delivery, native = self._delivery, live.native
        match question:
            case Take():
                directive = address.directive or Directive()
                follow_directive(native, directive)
                await self._take(live, question, answer)
                answer.withheld = report_withheld(native, directive.wanted_topics, self._now_ns())
            case Judge(verb, ack_ids, seconds, reason):
                answer.outcome, written = delivery.judge_here(live, verb, ack_ids, seconds, reason)
                answer.has_more = native.take_freed()
                await self._last(written)
            case Sent(consumer):
                delivery.settle_sent(live, consumer)
                answer.has_more = True
            case Seek(positions):
                native.go_to(positions)
                answer.has_more = True
                await self._last(delivery.write_soon(live))
            case Bury():
                await self._edge.bury(live)
            case Show():
                answer.standings = await standings_of(live)
                answer.leased_for_ns = max(0, native.leased_until_ns - self._now_ns())
            case _:
                live.expire()
                answer.has_more = True
        self._describe(live, answer, wants_shares=address.wants_shares and not is_own)
        return answer

    async def _take(self, live: Live, take: Take, answer: Answer) -> None:
        live.expire()
        if take.consumer in live.stalled:
            # Its head disconnects it on this answer.
            answer.has_more = True
            return
        ask = Ask(
            consumer=take.consumer,
            form=take.form,
            messages_max=take.messages_max,
            bytes_max=take.bytes_max,
            lease_ns=take.lease_ns,
        )
        try:
            # Its head has others to ask while the disk is read.
            async with asyncio.timeout(PART_READ_S):
                given = await live.pull(ask, 0, is_part=True)
        except TimeoutError:
            given = None
        answer.has_more = not live.is_spent
        if given is not None:
            answer.data, answer.messages, answer.gaps = given
            if live.config.ack == "none":
                await self._last(self._delivery.write_soon(live))

    async def _last(self, written: "asyncio.Future[None] | None") -> None:
        """Returns once what was done is committed; raises Timeout where that is not known."""
        try:
            if written is not None:
                await asyncio.shield(written)
            await self._edge.settled()
        except SprawlError as error:
            raise Timeout(error.detail, code="leader_lost") from error

    def _describe(self, live: Live, answer: Answer, *, wants_shares: bool) -> None:
        """What every answer says."""
        due_ns = live.native.due_ns
        if live.native.dead(1):
            # What waits for their keys is free once they are stored.
            due_ns = min(due_ns, self._now_ns() + _DEAD_NS)
        answer.due_in_ns = None if due_ns == NEVER_NS else max(0, due_ns - self._now_ns())
        answer.shares = sorted(live.native.shares()) if wants_shares else []
        answer.stalled = sorted(live.stalled)
        live.stalled.clear()

    async def _part(self, address: Address) -> Live:
        """The part that is asked, once it has its slots. Raises Unavailable where it has not within a moment."""
        slots = int.from_bytes(address.slots, "little")
        deadline_s = asyncio.get_running_loop().time() + LEADER_WORD_S
        while True:
            live = self._delivery.find(address.number)
            if (
                live
                and live.revision == address.revision > 0
                and live.scope
                and not slots & ~live.scope
            ):
                return live
            # Nobody tells of what a sync of this node has committed.
            self._learn()
            listed = self._to_serve(address.number)
            is_due = listed is not None and listed.revision == address.revision
            if is_due and not slots & ~self._delivery.served:
                self._want(address.number)
            left_s = deadline_s - asyncio.get_running_loop().time()
            # Of another leader its head hears soon, if it is not this node that has yet to.
            if left_s <= 0 or slots & ~self._leaders.led().get(self.node_id, 0):
                raise led_elsewhere()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(left_s, LEADER_WORD_S / 50)):
                    await self._loaded.wait()


def _inherits(live: Live, kept: Kept) -> bool:
    """Whether what a record has in flight stays with its consumers: not over a change of the configuration."""
    return live.config.consumers_settle and max(1, kept.revision) == live.revision
