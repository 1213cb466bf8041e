"""The subscriptions of the slots that a node serves, by name.

In: what requests want, the records that a start found, the time. Out: messages, answers to verdicts. Invariants: a
subscription is there once its record is in the log, and what is answered waits until that is synced (the caller does); what was
settled in one tick is one record a partition; dead letters are stored before their message is settled.
"""

import asyncio
import logging
import secrets
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from heapq import heappop, heappush, merge
from itertools import islice, takewhile
from operator import attrgetter
from typing import Final, Literal, Protocol, cast

from sprawl._native import AckSeal, SlotSet, Subscription, write_progress
from sprawl._native import Engine as NativeEngine
from sprawl.clock import SECOND_NS
from sprawl.delivery.ack_id import place_of
from sprawl.delivery.ack_keys import AckKeys
from sprawl.delivery.config import SubscriptionConfig
from sprawl.delivery.idle import IdleExpiry
from sprawl.delivery.live import NEVER_NS, Ask, Live, Watcher, led_elsewhere, new_native
from sprawl.delivery.losses import Losses
from sprawl.delivery.part_calls import Form, Judge, Verb
from sprawl.delivery.parts import ELSEWHERE, Parts
from sprawl.delivery.records import (
    ACK_KEYS_KEY,
    Partition,
    Records,
    Stored,
    config_key,
    config_record,
    read_records,
    slot_of_subscription,
)
from sprawl.delivery.registry import Listed, Registry
from sprawl.delivery.shelf import Kept, Shelf, kept_in
from sprawl.delivery.standings import Standings, standings_of
from sprawl.errors import (
    Conflict,
    InvalidRequest,
    NotFound,
    RateLimited,
    SprawlError,
)
from sprawl.limits import (
    EARLY_KEPT_S,
    IDLE_LOOKS_MAX,
    PAGE_KEPT_S,
    PULL_PARTITIONS_MAX,
    REASON_LENGTH_MAX,
    SLOTS_COUNT,
    SUBSCRIPTIONS_MAX,
)
from sprawl.model import HOME_SLOT, Slots, slot_bits, slots_of

_COUNTED: Final = (
    "subscription_deliveries",
    "subscription_acks",
    "subscription_nacks",
    "subscription_expired_leases",
    "subscription_dead_letters",
    "subscription_lost_messages",
    "subscription_dropped_messages",
    "subscription_blocked_pulls",
)
# What is to be done once a second is shared among so many ticks.
_TICKS_PER_S: Final = 10
# Partitions whose backlog a tick sums up.
_BACKLOGS_MAX: Final = PULL_PARTITIONS_MAX // _TICKS_PER_S
# Subscriptions that a call looks at; then others have their turn.
_LOOKS_MAX: Final = 32
# Of a subscription: messages that were given back with one, and are neither acked nor dead.
_REASONS_MAX: Final = 10_000
_CONSUMERS_MAX: Final = (1 << 32) - 1

_log: Final = logging.getLogger("sprawl.delivery")

Offsets = Sequence[tuple[str, int, int]]
"""Topic, partition, and the offset to go on from there."""


class Edge(Protocol):
    """What parts need of the edge; ``sprawl.edge.server.EdgeServer``."""

    async def settled(self) -> None:
        """Returns once everything that was done up to now is committed. Raises Timeout."""

    async def bury(self, live: Live) -> None:
        """Stores as dead letters what a subscription has given up until now. Raises Unavailable, Timeout."""


class Subscriptions:
    """The table of subscriptions; made before the node serves, used once ``attach`` was called."""

    def __init__(
        self,
        engine: NativeEngine,
        found: Mapping[bytes, bytes],
        records: Records,
        *,
        now_ns: Callable[[], int],
        slots: Iterable[int] = range(SLOTS_COUNT),
    ) -> None:
        """Takes up what a start found of the ``slots`` that it serves; raises LogDamaged for records that it cannot read."""
        self.slots: Final[set[int]] = set()
        """Those that it serves."""
        self.registry: Final = Registry()
        """What is committed of all slots, where other nodes hold the log, too."""
        self.shelf: Final = Shelf()
        """Progress in these slots, of subscriptions in parts, that nobody serves at the moment."""
        self.new_parts: Callable[[Live], Parts] | None = None
        """Set once subscriptions can be in parts."""
        self._served: Slots | None = None
        self._engine = engine
        self._records = records
        self.now_ns: Final = now_ns
        self.edge: Edge | None = None
        """What makes things last; set before the node serves."""
        self.undivided: Final[dict[Live, None]] = {}
        """Those that are not in parts."""
        self._watcher: Watcher | None = None
        # Those whose names lie in its slots; with them the parts of others.
        self._by_name: dict[str, Live] = {}
        self._by_number: dict[int, Live] = {}
        self._names: list[str] = []
        # How many name each topic or pattern.
        self._named: Counter[str] = Counter()
        self.holding_count = 0
        """How many hold retention."""
        # What was settled in this tick, and who waits until that is in the log.
        self._settled: set[Live] = set()
        self._writing: asyncio.Future[None] | None = None
        # Until when topics may come that nobody has told this node of yet.
        self._known_ns = NEVER_NS
        # Subscriptions that somebody uses or that have dead records, and when each was looked at; who was last is last.
        self.active: Final[dict[Live, int]] = {}
        # Those that were used since the last tick, or of which retention is yet to be told something.
        self._busy: Final[set[Live]] = set()
        # When leases and waits are over, and of whom: a heap, and the same as a set.
        self._due: Final[list[tuple[int, int]]] = []
        self._awaited: Final[set[tuple[int, int]]] = set()
        self._idle: Final = IdleExpiry(engine)
        # What was counted since the start, and how much there is, by the names that metrics have.
        self.counters: Final = dict.fromkeys((*_COUNTED, "subscription_disconnects"), 0)
        self._delivered: Counter[int] = Counter()
        self._in_flight = 0
        self._backlog = 0
        self._shares = self._do_shares()
        self.losses: Final = Losses(engine, has_disk=records.has_disk, now_ns=now_ns)
        # Parts know consumers by their numbers: those of another head are to be others.
        self._consumers = secrets.randbits(31)
        self.is_draining = False
        keys = found.get(ACK_KEYS_KEY)
        self._keys = AckKeys.first() if keys is None else AckKeys.decode(keys)
        self._seal = AckSeal(self._keys.signing_last())
        self.take_over(slots, found)

    def take_over(
        self, slots: Iterable[int], found: Mapping[bytes, bytes], *, keeps_leases: bool = False
    ) -> list[str]:
        """Serves these slots, too, whose records these are; gives the names of their subscriptions.

        Where it ``keeps_leases``, what was in flight stays with consumers that say themselves what became of it.
        One whose pattern has many topics takes some milliseconds. Raises LogDamaged.
        """
        stored = sorted(read_records(found).items(), key=lambda item: item[1].name)
        for number, of in stored:
            part = self._by_number.get(number)
            if part is not None and part.revision != of.revision:
                self.shelve(part)
            live = self._by_number.get(number) or self._taken_up(
                number, of, keeps_leases=keeps_leases
            )
            live.is_paused, live.touched_ns = of.is_paused, self.now_ns()
            self._name(live)
        self.slots.update(slots)
        self._served = None
        if stored:
            self._known_ns = self.now_ns() + EARLY_KEPT_S * SECOND_NS
        return [of.name for _, of in stored]

    def _taken_up(self, number: int, of: Stored, *, keeps_leases: bool) -> Live:
        live = self._live(number, of.name, of.config, of.revision)
        inherits = keeps_leases and of.config.consumers_settle
        for place, state in () if of.revision else of.progress.items():
            if inherits:
                live.native.inherit(*place, state, of.leases.get(place, b""))
            else:
                live.native.restore(*place, state)
        self._keep(live)
        return live

    def shelve_found(self, slot: int, found: Mapping[bytes, bytes]) -> None:
        """Keeps the progress that a slot has of subscriptions whose names do not lie there."""
        self.shelf.put(one for one in kept_in(slot, found) if config_key(one.number) not in found)

    def give_up(self, slots: Collection[int]) -> list[str]:
        """Serves these slots no more, and gives the names of their subscriptions: another node has them from now on.

        What is in flight is written down for it, and consumers of these subscriptions are told to ask again.
        """
        # Who settled something in this tick is answered once the next node has it, too.
        self._write()
        self.slots.difference_update(slots)
        self._served, gone = None, slots_of(slots)
        # The last name goes first, so that few others have to move up.
        heads = [
            live for name in reversed(self._names) if (live := self._by_name[name]).slot in slots
        ]
        parts = [live for live in self._by_number.values() if live.scope & gone]
        self.write_down(dict.fromkeys((*heads, *parts)))
        scopes: dict[Slots, SlotSet] = {}
        for live in parts:
            scope = live.scope & ~gone
            if scope not in scopes:
                scopes[scope] = SlotSet(slot_bits(scope))
            self.serve(live, scope, scopes[scope], ())
        for live in heads:
            self._behead(live)
        for live in parts:
            if self._by_number.get(live.number) is live and not (live.scope or self.is_head(live)):
                self.shelve(live)
        self.shelf.give_up(slots)
        return [live.name for live in heads]

    def _behead(self, live: Live) -> None:
        """Has the consumers of a subscription ask another node; it goes on as a part where it serves partitions."""
        self._let_go(live)
        live.move()
        if live.native.partitions_count and live.scope:
            part = self._wrapped(live.number, live.name, live.config, live.native, live.revision)
            part.scope = live.scope
            part.reasons.update(live.reasons)
            self._keep(part)

    # --- Parts. ---

    @property
    def served(self) -> Slots:
        """``slots`` as bits."""
        if self._served is None:
            self._served = slots_of(self.slots)
        return self._served

    @property
    def lives(self) -> Collection[Live]:
        """Those whose names lie in its slots, and the parts of others."""
        return self._by_number.values()

    def find(self, number: int) -> Live | None:
        """The one of them with an id."""
        return self._by_number.get(number)

    def is_head(self, live: Live) -> bool:
        """Whether its name lies in these slots."""
        return self._by_name.get(live.name) is live

    def make_part(self, number: int, listed: Listed) -> Live:
        """The part of a subscription whose name another node has; it serves nothing yet."""
        live = self._live(number, listed.name, listed.config, listed.revision)
        self._keep(live)
        return live

    def serve(
        self,
        live: Live,
        slots: Slots,
        scope: SlotSet,
        states: Sequence[tuple[Partition, bytes, bytes | None]],
    ) -> None:
        """Has a part serve the partitions of some slots, given twice; those that are new to it go on from ``states``."""
        count = live.native.partitions_count
        live.native.serve(scope, states)
        live.scope = slots
        if live.native.has_early:
            self._known_ns = self.now_ns() + EARLY_KEPT_S * SECOND_NS
        if live.native.partitions_count != count or live.native.has_early:
            self._busy.add(live)
            live.settled()

    def shelve(self, live: Live) -> None:
        """Ends a part; where it has come to is kept for its next revision, or until it is forgotten."""
        self._put_on_shelf(live)
        self._let_go(live)
        live.move()

    def _put_on_shelf(self, live: Live) -> None:
        self.write_down([live])
        self.shelf.put(
            Kept(live.number, slot, partition, live.revision, progress, leases)
            for slot, partition, progress, leases in live.native.kept()
        )

    def divide(self, live: Live) -> None:
        """Has a subscription be in parts from now on; these begin once that is committed. Raises as an append does."""
        write_progress([live.native], True, self.now_ns())
        self._records.write(live.slot, *self._record(live, revision=1))
        self._count(live)
        self._in_flight -= live.in_flight_count
        live.in_flight_count = 0
        live.native.let_go()
        live.use(new_native(self._engine, self._seal, live.number, live.slot, live.config, 1), 1)
        if live.config.hold_retention:
            live.native.hold()
        self._give_parts(live)

    def _give_parts(self, live: Live) -> None:
        if live.revision:
            assert self.new_parts is not None, "a node with parts has links"
            live.parts = self.new_parts(live)
            self.undivided.pop(live, None)
        else:
            self.undivided[live] = None

    @staticmethod
    def _elsewhere(live: Live) -> Parts | None:
        """The parts of a subscription, where this node does not serve all its partitions."""
        return cast("Parts | None", live.parts if live.native.has_elsewhere else None)

    async def standings(self, live: Live) -> Standings:
        """How a subscription stands, in all its partitions."""
        parts = self._elsewhere(live)
        return await (standings_of(live) if parts is None else parts.standings())

    async def bury_elsewhere(self, live: Live) -> None:
        """Has other nodes store the dead letters of its partitions. Raises Unavailable and Timeout."""
        if (parts := self._elsewhere(live)) is not None:
            await parts.bury()

    # --- All of them. ---

    def write_down(self, lives: Iterable[Live]) -> None:
        """Appends what these gave since they were last written, for whoever has them next."""
        try:
            write_progress([live.native for live in lives], True, self.now_ns())
        except SprawlError as error:
            _log.warning("What subscriptions gave in the last second may be given again: %s", error)

    def use_keys(self, keys: AckKeys | None) -> None:
        """Signs ack ids with the keys that are committed; where none are, with that which signs now."""
        self._use(keys or self._keys.unwritten())

    def attach(self, watcher: Watcher) -> None:
        """Names who tells of new records."""
        self._watcher = watcher
        for live in self.lives:
            live.attach(watcher)

    def drain(self) -> None:
        """Pulls that wait end with nothing, now and from now on."""
        self.is_draining = True
        for live in self.lives:
            live.drain()

    def __contains__(self, name: str) -> bool:
        return name in self._by_name

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[Live]:
        return iter(self._by_name.values())

    def count(self, topic: str) -> int:
        """How many subscriptions of all slots name exactly this topic."""
        return self._named[topic] + self.registry.count(topic, self.slots)

    def page(self, prefix: str, limit: int, token: str) -> tuple[list[Listed], str | None]:
        """Up to ``limit`` subscriptions of all slots by name behind ``token`` (empty: the first), and the next token."""
        first = max(prefix, f"{token}\0")
        at = bisect_left(self._names, first)
        own = (self._by_name[name] for name in self._names[at : at + limit + 1])
        both = merge(
            (Listed(live.name, live.config, live.slot) for live in own),
            self.registry.listed(first, self.slots),
            key=attrgetter("name"),
        )
        found = list(islice(takewhile(lambda one: one.name.startswith(prefix), both), limit + 1))
        return found[:limit], found[limit - 1].name if len(found) > limit else None

    def serves(self, name: str) -> bool:
        """Whether this node has the slot of a name."""
        return slot_of_subscription(name) in self.slots

    def check_here(self, name: str) -> None:
        """Raises Unavailable unless it does: a request may have waited here while the slot went."""
        if not self.serves(name):
            raise led_elsewhere()

    def get(self, name: str) -> Live:
        """The subscription of this name; raises NotFound, or Unavailable when this node does not have its slot."""
        live = self._by_name.get(name)
        if live is None:
            self.check_here(name)
            raise NotFound(
                f"subscription {name[:64]!r} does not exist", code="subscription_not_found"
            )
        return live

    def put(
        self,
        name: str,
        config: SubscriptionConfig,
        *,
        replaces: bool = False,
        offsets: Offsets = (),
    ) -> Literal["created", "replaced", "same"]:
        """Makes a subscription; the same again is the same.

        One that ``replaces`` another configuration goes on where that was; in topics that are new to it, it
        begins as a new one, or at those ``offsets`` that it has. What is in flight is given again. Raises Conflict for another configuration,
        RateLimited at the bound, InvalidRequest for one that cannot be kept, Unavailable when this node does not have its
        slot; nothing was changed then.
        """
        self.check_here(name)
        known = self._by_name.get(name)
        if known is not None and known.config == config:
            return "same"
        if known is not None and not replaces:
            raise Conflict(
                f"subscription {name[:64]!r} exists with other {_differing(known.config, config)}; "
                "?replace=true changes it",
                code="subscription_conflict",
            )
        if known is None and max(len(self), len(self.registry)) >= SUBSCRIPTIONS_MAX:
            raise RateLimited(f"{SUBSCRIPTIONS_MAX} subscriptions exist; delete one first")
        live = self._live(secrets.randbits(64) if known is None else known.number, name, config)
        # What was the topic of its dead letters is one as all others now.
        has_new = (
            known is None
            or config.dead_letter != known.config.dead_letter
            or bool(set(config.topics) - set(known.config.topics))
        )
        if has_new:
            self._seek(live, config.start)
            live.native.seek_in([one for one in offsets if live.native.reads(*one[:2])])
        if known is not None:
            live.is_paused = known.is_paused
        is_in_parts = self.can_divide if known is None else known.revision > 0
        if is_in_parts:
            live = self._write_in_parts(live, known, has_new=has_new)
        else:
            self._write_whole(live, known, has_new=has_new)
        if known is not None:
            live.reasons.update(known.reasons)
            live.disconnected = known.disconnected
            known.replace()
            self._let_go(known)
        self._keep(live)
        self._name(live)
        return "created" if known is None else "replaced"

    @property
    def can_divide(self) -> bool:
        """Whether subscriptions are to be in parts."""
        return self.new_parts is not None and self._records.in_slots and self._records.in_parts

    def _write_whole(self, live: Live, known: Live | None, *, has_new: bool) -> None:
        """Has one that lies with its name go on where another was, and appends it."""
        if known is not None:
            # Those of this tick it has, and is yet to hear of.
            heard_of = self._fresh(known).states() if has_new else ()
            for state in (*heard_of, *known.native.states()):
                live.native.restore(*state)
        self.renew_keys()
        record = self._record(live)
        if known is not None:
            # What was said in this tick is not written yet, and the next one takes it up as if it were.
            write_progress([known.native], True, self.now_ns())
        write_progress([live.native], True, self.now_ns())
        # Behind its places: a log that ends between them has no subscription that begins anew.
        self._records.write(live.slot, *record)
        if live.config.hold_retention:
            # Replicas keep only what they are told of a subscription that they know.
            live.native.write_anew()
            write_progress([live.native], True, self.now_ns())

    def _write_in_parts(self, starts: Live, known: Live | None, *, has_new: bool) -> Live:
        """Appends the next revision, behind where it begins in partitions that are new to it; gives its head."""
        revision = 1 if known is None else known.revision + 1
        live = self._live(starts.number, starts.name, starts.config, revision)
        live.is_paused = starts.is_paused
        self.renew_keys()
        record = self._record(live)
        if has_new:
            besides = None if known is None else self._fresh(known)
            starts.native.write_starts(revision, besides, self.now_ns())
        self._records.write(live.slot, *record)
        if known is not None:
            self._put_on_shelf(known)
        return live

    def _fresh(self, live: Live) -> Subscription:
        """A compiled subscription with all the partitions of one, and no progress."""
        return self._live(live.number, live.name, live.config).native

    def pause(self, name: str, *, is_paused: bool) -> None:
        """Gives nothing until it is resumed; what is in flight stays so. Raises NotFound."""
        live = self.get(name)
        live.is_paused = is_paused
        self._records.write(live.slot, *self._record(live))
        live.settled()

    def seek(self, name: str, start: str | Offsets) -> "Awaitable[None] | None":
        """Goes on from ``start`` (as ``from`` of a read), or from offsets in some partitions; gives what has other nodes do so.

        That is all partitions, unless it is a cursor. What is open there is settled, and ack ids from before are stale.
        Raises NotFound, InvalidRequest; nothing was changed then. What is given raises Unavailable and Timeout.
        """
        live = self.get(name)
        if (parts := self._elsewhere(live)) is not None:
            whole = self._live(live.number, name, live.config)
            self._seek(whole, start)
            return parts.seek(whole.native.sought())
        self._seek(live, start)
        write_progress([live.native], False, self.now_ns())
        self._busy.add(live)
        live.settled()
        return None

    def delete(self, name: str) -> None:
        """Ends a subscription; what is in flight is nobody's. Raises NotFound."""
        live = self.get(name)
        if live.revision:
            # Its records lie in other slots, and stay until this is committed.
            self._put_on_shelf(live)
        self._let_go(live)
        live.delete()
        # It ends with this record: a log that ends behind it has places of nobody, and never a subscription that begins anew.
        self._records.write(live.slot, config_key(live.number), None)
        if not live.revision:
            live.native.forget(self.now_ns())

    def ask(
        self,
        name: str,
        form: Form,
        *,
        messages_max: int,
        bytes_max: int,
        lease_s: float | None = None,
        is_stream: bool = False,
        is_push: bool = False,
    ) -> tuple[Live, Ask]:
        """A new consumer of a subscription, and what it asks for; ``lease_s`` None: as the subscription says.

        Raises NotFound; Conflict for one that is pushed, unless it ``is_push`` that asks.
        """
        live = self.get(name)
        if live.config.push is not None and not is_push:
            raise Conflict(
                f"subscription {name[:64]!r} is pushed to its endpoint, nobody else has its messages",
                code="subscription_conflict",
            )
        lease_ns = int((live.config.lease_s if lease_s is None else lease_s) * SECOND_NS)
        return live, Ask(
            consumer=self.new_consumer(),
            form=form,
            messages_max=messages_max,
            bytes_max=bytes_max,
            lease_ns=lease_ns,
            is_stream=is_stream,
        )

    def new_consumer(self) -> int:
        """A number that no other consumer has."""
        self._consumers = self._consumers % _CONSUMERS_MAX + 1
        return self._consumers

    async def written(self, live: Live) -> None:
        """Returns once what was settled is in the log, and as durable as its next mark."""
        await asyncio.shield(self.write_soon(live))

    def sent(self, live: Live, ask: Ask) -> None:
        """What a consumer was given has left: it is settled, where that is its ack."""
        if live.config.ack == "auto":
            self.settle_sent(live, ask.consumer)
            if (parts := self._elsewhere(live)) is not None:
                parts.sent(ask.consumer)

    def settle_sent(self, live: Live, consumer: int) -> None:
        """Settles what a consumer has of the partitions that this node serves."""
        live.native.ack_all(consumer)
        live.settled()
        self.write_soon(live)

    async def judge(
        self,
        name: str,
        verb: Verb,
        ack_ids: Sequence[str],
        seconds: float | None = None,
        reason: str = "",
    ) -> list[str]:
        """Does what a consumer says: per id ``ok``, or why it has no effect. Dead letters tell the last ``reason``.

        What was settled is in the log on return, and as durable as its next mark.
        """
        outcome, written = self.judge_now(name, verb, ack_ids, seconds, reason)
        if written is not None:
            await asyncio.shield(written)
        return outcome

    def judge_now(
        self,
        name: str,
        verb: Verb,
        ack_ids: Sequence[str],
        seconds: float | None = None,
        reason: str = "",
    ) -> "tuple[list[str], asyncio.Future[None] | None]":
        """``judge``, and what is done once that was written; None when nothing has to be.

        Whoever waits for it shields it: others wait for the same one. Where other nodes serve partitions, it raises Unavailable
        and Timeout, and what came of their messages is there only then.
        """
        live = self.get(name)
        reason = reason[:REASON_LENGTH_MAX]
        outcome, written = self.judge_here(live, verb, ack_ids, seconds, reason)
        if live.parts is None or ELSEWHERE not in outcome:
            return outcome, written
        verdict = Judge(verb, list(ack_ids), seconds, reason)
        return outcome, cast("Parts", live.parts).judge_soon(verdict, outcome, written)

    def judge_here(
        self, live: Live, verb: Verb, ack_ids: Sequence[str], seconds: float | None, reason: str
    ) -> "tuple[list[str], asyncio.Future[None] | None]":
        """The same in the partitions that this node serves; for others the outcome is ``elsewhere``."""
        live.touched_ns = self.now_ns()
        self._busy.add(live)
        ns = None if seconds is None else int(seconds * SECOND_NS)
        live.expire()
        outcome = live.native.judge(verb, ack_ids, ns, self.now_ns())
        if reason or live.reasons:
            judged = zip(ack_ids, outcome, strict=True)
            places = [place_of(ack_id) for ack_id, result in judged if result == "ok"]
            if verb == "ack":
                for place in places:
                    live.reasons.pop(place, None)
            elif reason:
                live.reasons.update(dict.fromkeys(places, reason))
                for place in tuple(islice(live.reasons, max(0, len(live.reasons) - _REASONS_MAX))):
                    # Its message may have ended by itself; else its dead letter has no reason, as after a crash.
                    del live.reasons[place]
        # Whatever it says of these: leases that were over have ended now, and others may have their messages.
        live.settled()
        has_settled = verb != "extend" and "ok" in outcome
        return outcome, self.write_soon(live) if has_settled else None

    def ack(self, live: Live, body: bytes) -> "tuple[bytes, asyncio.Future[None] | None] | None":
        """``judge`` for the usual ack, from body to body of its answer, and what is done once that was written.

        None when ``judge`` has to do it, whatever is the matter; nothing was settled then.
        """
        if live.reasons or live.native.has_elsewhere:
            return None
        now_ns = live.touched_ns = self.now_ns()
        self._busy.add(live)
        live.expire()
        acked = live.native.ack(body, now_ns)
        if acked is None:
            return None
        answer, has_settled, has_freed = acked
        live.settled(has_freed=has_freed)
        # Retention waits for what is written, also where nothing lasts.
        is_written = self._records.has_disk or live.config.hold_retention
        return answer, self.write_soon(live) if has_settled and is_written else None

    def gauges(self) -> dict[str, int]:
        """How many subscriptions there are, and how they stand, as of the last look at each."""
        return {
            "subscriptions": len(self),
            "subscription_backlog": self._backlog,
            "subscription_in_flight": self._in_flight,
            "subscriptions_near_loss": self.losses.near_count,
        }

    def take_delivered(self) -> Mapping[int, int]:
        """Messages that were given since the last call by slot, as of the last look at each subscription."""
        delivered, self._delivered = self._delivered, Counter()
        return delivered

    def tick(self) -> bool:
        """Ends leases that are over, and lets retention have what is settled; to be called ten times a second.

        Once a second it looks after each subscription that is in use, and ends who is idle. A call does a bounded part: True,
        there is more to do as soon as others had their turn.
        """
        now_ns = self.now_ns()
        self._take_due(now_ns)
        used = tuple(self._busy)
        self._busy.clear()
        for live in used:
            if self._by_number.get(live.number) is not live:
                # An answer of another node came after its end.
                continue
            self.active.setdefault(live, 0)
            live.expire()
            self._await_due(live)
            self._raise_held(live)
        if now_ns >= self._known_ns and self._engine.has_all:
            self._known_ns = NEVER_NS
            for live in self.active:
                live.native.forget_early()
        looked = self._next_looked_at(now_ns)
        if looked:
            write_progress([live.native for live in looked], True, now_ns)
            for live in looked:
                self._look_at(live, now_ns)
        has_more = len(looked) == _LOOKS_MAX or bool(self._due and self._due[0][0] <= now_ns)
        return has_more or next(self._shares)

    def _do_shares(self) -> Iterator[bool]:
        """Work of which each tick does a share, one kind a step; True: another kind follows in the same tick."""
        backlogs = self._sum_backlogs()
        while True:
            if self._by_name or self.registry:
                self.renew_keys()
            self._end_idle(self.now_ns())
            yield True
            next(backlogs)
            yield True
            self.losses.look(self.lives)
            yield False

    def _take_due(self, now_ns: int) -> None:
        """One of which a lease or a wait is over is busy: a thousand messages may be in flight there, which takes its time."""
        if self._due and self._due[0][0] <= now_ns:
            due = heappop(self._due)
            self._awaited.remove(due)
            live = self._by_number.get(due[1])
            if live is not None:
                self._busy.add(live)

    def _await_due(self, live: Live) -> None:
        """Comes back to a subscription when its next lease or wait is over, if nobody used it until then."""
        due = live.due_ns, live.number
        if due[0] != NEVER_NS and due not in self._awaited:
            self._awaited.add(due)
            heappush(self._due, due)

    def _raise_held(self, live: Live) -> None:
        """Tells retention what is settled; the next tick goes on where that is not synced yet, or too much at once."""
        if live.config.hold_retention and live.native.raise_held():
            self._busy.add(live)

    def _next_looked_at(self, now_ns: int) -> list[Live]:
        """Some of those whose turn it is."""
        looked = [
            live
            for live, looked_ns in islice(self.active.items(), _LOOKS_MAX)
            if now_ns - looked_ns >= SECOND_NS
        ]
        for live in looked:
            # Behind all others.
            del self.active[live]
            self.active[live] = now_ns
        return looked

    def _look_at(self, live: Live, now_ns: int) -> None:
        """Lets go of what nobody goes on to read, and of a subscription that nobody uses."""
        self._count(live)
        self._raise_held(live)
        native, unused_ns = live.native, now_ns - live.touched_ns
        if unused_ns >= PAGE_KEPT_S * SECOND_NS:
            native.rest()
        is_unused = unused_ns >= SECOND_NS and live not in self._busy
        if is_unused and not (native.has_page or native.has_early or native.dead(1)):
            if native.due_ns == NEVER_NS and not native.has_suspects:
                # Of what a seek or retention took nobody needs to know why it was given up.
                live.reasons.clear()
            self._await_due(live)
            self._pass_over(live)

    def _pass_over(self, live: Live) -> None:
        """Looks at it no more before somebody uses it."""
        self.active.pop(live, None)
        self._busy.discard(live)

    def _use(self, keys: AckKeys) -> None:
        self._keys = keys
        self._seal.use(keys.signing_last())

    def renew_keys(self) -> None:
        """As the home: has the next key sign once the present one did for its term."""
        now_ns = self.now_ns()
        if HOME_SLOT in self.slots and self._keys.is_due(now_ns):
            keys = self._keys.renewed(now_ns)
            self._records.write_keys(keys)
            self._use(keys)

    def _count(self, live: Live) -> None:
        in_flight = live.native.in_flight_count
        self._in_flight += in_flight - live.in_flight_count
        live.in_flight_count = in_flight
        counts = live.native.take_counts()
        if any(counts):
            self._count_delivered(live, counts[0])
            for name, count in zip(_COUNTED, counts, strict=True):
                self.counters[name] += count

    def _count_delivered(self, live: Live, count: int) -> None:
        """Deliveries are work of the slots with which they would move, in equal shares."""
        own = live.slot if self._records.in_slots else HOME_SLOT
        slots = (live.native.slots if live.revision and count else None) or [own]
        each, rest = divmod(count, len(slots))
        for at, slot in enumerate(slots if each else slots[:rest]):
            self._delivered[slot] += each + (at < rest)

    def _sum_backlogs(self) -> Iterator[None]:
        """Sums up what subscriptions have left, once a second; a step looks at so many partitions."""
        while True:
            began_ns = self.now_ns()
            backlog, looked = 0, 0
            for live in tuple(self.lives):
                count = live.native.partitions_count
                for first in range(0, count or 1, _BACKLOGS_MAX):
                    backlog += live.native.backlog(first, _BACKLOGS_MAX)
                    looked += 1 + min(count - first, _BACKLOGS_MAX)
                    if looked >= _BACKLOGS_MAX:
                        looked = 0
                        yield
            self._backlog = backlog
            yield
            while self.now_ns() - began_ns < SECOND_NS:
                yield

    def _end_idle(self, now_ns: int) -> None:
        for live in self._idle.expired(now_ns, IDLE_LOOKS_MAX // _TICKS_PER_S):
            idle_s = live.config.idle_expiry_s
            _log.info("subscription %s was idle for %g s: deleted", live.name, idle_s)
            self.delete(live.name)

    def _keep(self, live: Live) -> None:
        """Looks after a subscription, or a part of one, from now on."""
        self._by_number[live.number] = live
        if live.config.hold_retention:
            self.holding_count += 1
            live.native.hold()
        has_work = live.native.has_early or live.native.due_ns != NEVER_NS or live.native.dead(1)
        if live.config.hold_retention or has_work:
            self.active.setdefault(live, 0)
            self._busy.add(live)
        if self._watcher is not None:
            live.attach(self._watcher)
        if self.is_draining:
            live.drain()

    def _name(self, live: Live) -> None:
        """Has it found by its name: this node is its head."""
        self._by_name[live.name] = live
        insort(self._names, live.name)
        self._named.update(live.config.topics)
        if live.config.idle_expiry_s:
            self._idle.add(live)
        self._give_parts(live)

    def _let_go(self, live: Live) -> None:
        self.holding_count -= live.config.hold_retention
        live.native.let_go()
        del self._by_number[live.number]
        if self.is_head(live):
            del self._by_name[live.name]
            del self._names[bisect_left(self._names, live.name)]
            for topic in live.config.topics:
                self._named[topic] -= 1
                if not self._named[topic]:
                    del self._named[topic]
        self._count(live)
        self._in_flight -= live.in_flight_count
        self._pass_over(live)
        self._idle.discard(live)
        self.undivided.pop(live, None)

    def _live(self, number: int, name: str, config: SubscriptionConfig, revision: int = 0) -> Live:
        slot = slot_of_subscription(name) if self._records.in_slots else None
        native = new_native(self._engine, self._seal, number, slot, config, revision)
        return self._wrapped(number, name, config, native, revision)

    def _wrapped(
        self,
        number: int,
        name: str,
        config: SubscriptionConfig,
        native: Subscription,
        revision: int,
    ) -> Live:
        return Live(number, name, config, native, self._busy, self.counters, self.now_ns, revision)

    def _seek(self, live: Live, start: str | Offsets) -> None:
        try:
            if isinstance(start, str):
                live.native.seek(start, self.now_ns())
            else:
                live.native.seek_in(start)
        except InvalidRequest as error:
            location = "/from" if isinstance(start, str) else "/offsets"
            raise InvalidRequest(error.detail, code=error.code, location=location) from error

    def _record(self, live: Live, revision: int = 0) -> tuple[bytes, bytes]:
        return config_record(
            live.number,
            live.name,
            live.config,
            is_paused=live.is_paused,
            revision=revision or live.revision,
        )

    def write_soon(self, live: Live) -> "asyncio.Future[None]":
        """Done once what was settled in this tick is in the log, for all who settled something."""
        self._settled.add(live)
        if self._writing is None:
            loop = asyncio.get_running_loop()
            self._writing = loop.create_future()
            loop.call_soon(self._write)
        return self._writing

    def _write(self) -> None:
        """Writes what was settled. Whoever waits for that is told when it cannot be."""
        settled, self._settled = self._settled, set()
        written, self._writing = self._writing, None
        if written is None:
            return
        # One that was deleted has nothing to last, and who replaced it wrote all of it.
        there = [live.native for live in settled if self._by_number.get(live.number) is live]
        try:
            write_progress(there, False, self.now_ns())
        except SprawlError as error:
            written.set_exception(error)
            # Perhaps nobody waits.
            written.exception()
        else:
            written.set_result(None)


def _differing(known: SubscriptionConfig, other: SubscriptionConfig) -> str:
    """The members in which two configurations differ."""
    before, after = known.document(), other.document()
    names = dict.fromkeys((*before, *after))
    return ", ".join(name for name in names if before.get(name) != after.get(name))
