"""Which subscriptions and groups a node has whose log others hold, too.

In: the slots that it leads, committed records of ``$sys.subscriptions``. Out: those of these slots, loaded; what there is in all
slots; who holds retention. Invariants: a slot is served from all that is committed of it, and given up while the log still takes
what was settled; retention takes nothing while somebody may hold of whom this node has not heard. Source:
docs/design/subscription-slots.md.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from sprawl._native import Engine, Replicas
from sprawl.clock import SECOND_NS
from sprawl.delivery.ack_keys import AckKeys
from sprawl.delivery.earlier import EARLIER_PREFIXES, earlier_by_slot, with_earlier
from sprawl.delivery.groups import Groups, is_group, read_group, subscription_of
from sprawl.delivery.holders import Holders
from sprawl.delivery.live import Watcher, led_elsewhere
from sprawl.delivery.records import (
    ACK_KEYS_KEY,
    Records,
    SlotRecords,
    by_slot,
    config_key,
    config_number,
    is_config,
    key_in_slot,
    progress_of,
    progress_place,
    progress_prefixes,
    slot_of_subscription,
    split_key,
    stored_of,
)
from sprawl.delivery.registry import Listed
from sprawl.delivery.shelf import Kept, kept_in
from sprawl.delivery.spread import Leaders, Spread
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.errors import Conflict, InvalidRequest, SprawlError
from sprawl.limits import EARLY_KEPT_S, SLOTS_COUNT
from sprawl.model import HOME_SLOT, IN_PARTS_KEY, IN_SLOTS_KEY

_log: Final = logging.getLogger("sprawl.delivery")

# Seconds between two looks at whether this node holds all slots.
_LOOK_S: Final = 0.02
_ALL: Final = frozenset(range(SLOTS_COUNT))
# What takes long pauses after so many seconds.
_TURN_S: Final = 0.005
# Slots that are read at once, and records that are looked at between two looks at the time.
_AT_ONCE: Final = 64

Told = Iterable[tuple[bytes, bytes | None]]
"""Keys and values in their order; None: forgotten."""


class Succession:
    """Made with the node; ``run`` begins once others hold its log.

    ``sealed`` reads the records that windows have under keys that begin so. ``note_slots`` keeps earlier versions from the log, with True also those that know no parts.
    ``changed`` is told the name of each subscription that comes or goes.
    """

    def __init__(
        self,
        engine: Engine,
        records: Records,
        delivery: Subscriptions,
        groups: Groups,
        *,
        sealed: Callable[[Sequence[bytes]], Awaitable[dict[bytes, bytes]]],
        note_slots: Callable[[bool], Awaitable[None]],
        changed: Callable[[str], None],
    ) -> None:
        self.older: Callable[[], Sequence[str]] = tuple
        """Gives the members that cannot serve subscriptions in their slots."""
        self.older_than_parts: Callable[[], Sequence[str]] = tuple
        """The same of those that cannot serve them in parts."""
        self._note_slots: Final = note_slots
        # Whether it is noted that they lie in their slots, and that they are in parts.
        self._noted = records.in_slots, records.in_parts
        self._spread: Spread | None = None
        # Those in parts that hold retention, and whose progress is to be read for that.
        self._unread: Final[dict[int, None]] = {}
        # When records are forgotten whose subscription or topic nobody knows.
        self._sweep_ns: int | None = None
        self._engine: Final = engine
        self._replicas: Final = Replicas(engine)
        self._records: Final = records
        self._delivery: Final = delivery
        self._groups: Final = groups
        self._sealed: Final = sealed
        self._changed: Final = changed
        self._holders: Final = Holders(engine)
        # Has requests that wait looked at again.
        self._wake: Callable[[], None] = lambda: None
        # Until all that was there is read: the newest records, which windows may not have yet.
        self._newest: dict[bytes, bytes | None] | None = {}
        self._is_doubting = True
        self._keys: AckKeys | None = None
        # Slots that ever had a record of their own.
        self._used: Final[set[int]] = set()
        # Of records that name no slot: whether there were any; those of subscriptions and groups that still count, with their slots
        # and by them; all of them by their slots, once they were read for good.
        self._has_earlier = False
        self._earlier_slots: Final[dict[bytes, int]] = {}
        self._earlier_keys: Final[dict[int, set[bytes]]] = {}
        self._earlier: dict[int, SlotRecords] | None = None
        # None while it holds the log alone.
        self._led: frozenset[int] | None = None
        # As the home it has written that records lie in their slots, and that is not committed yet.
        self._is_closed = False
        # Those that were led all the time since they began to be loaded.
        self._loading: frozenset[int] = frozenset()
        self._pause_s = 0.0
        self._is_due: Final = asyncio.Event()
        self._route()

    @property
    def in_slots(self) -> bool:
        """Whether subscriptions lie in the slots of their names; else all are the home's."""
        return self._records.in_slots

    @property
    def in_parts(self) -> bool:
        """Whether they have their progress with their partitions."""
        return self._records.in_parts

    @property
    def holds_retention(self) -> bool:
        """Whether a subscription of this node does."""
        return self._delivery.holding_count > 0

    def attach(self, watcher: Watcher, wake: Callable[[], None]) -> None:
        """Names who tells of new topics, and who has requests looked at again that wait for a slot."""
        self._holders.attach(watcher)
        self._wake = wake

    def reach(self, leaders: Leaders) -> Callable[[bytes], Awaitable[bytes]]:
        """Names the other nodes; gives what answers them."""
        self._spread = Spread(
            self._delivery,
            self._records,
            leaders,
            read=self._read,
            learn=self.learn,
            load_soon=self._is_due.set,
        )
        return self._spread.answer

    def lead(self, slots: frozenset[int]) -> None:
        """This node leads these slots, and all that it found there is committed; to be called while the log still leads the others."""
        self._led = slots
        self._is_closed &= HOME_SLOT in slots
        self._keep_wanted()

    def write_down(self) -> None:
        """Appends what is in flight, before slots go that are given to nobody: what follows the end of an epoch no replica takes."""
        self._delivery.write_down(self._delivery.lives)

    async def begin_if_unused(self) -> bool:
        """As the home: has subscriptions lie in their slots from now on, where there is none and all members can.

        True when it did so just now, and a request for one may belong to another node.
        """
        if not self._is_unused():
            return self._is_closed
        in_parts = not self.older_than_parts()
        await self._note_alone(in_parts=in_parts)
        if self._is_unused():
            self._close(in_parts=in_parts and not self.older_than_parts())
        return self._led is not None

    async def finish(self) -> bool:
        """The same where there are some, and has them in parts, once that is committed; whether it had to be done.

        Raises Conflict while a member cannot, or nobody else holds the log; Unavailable unless this node is the home.
        """
        if self.in_parts:
            return False
        self._check_able()
        await self._note_alone(in_parts=True)
        if not self.in_parts and not self._is_closed:
            self._check_able()
            if self.in_slots:
                self._write_in_parts()
            else:
                self._close(in_parts=True)
        return True

    def _is_unused(self) -> bool:
        has_all = not self.in_slots and len(self._delivery.slots) == SLOTS_COUNT
        return has_all and not self._delivery and self._groups.is_empty and not self.older()

    def _check_able(self) -> None:
        if older := self.older() or self.older_than_parts():
            detail = f"node {', '.join(older)} has an older version: start it with this one first"
            raise Conflict(detail, code="older_version")
        if self.in_slots:
            if HOME_SLOT not in self._delivery.slots:
                raise led_elsewhere()
            return
        if self._led is None and not self._is_unused():
            detail = "no other node holds the messages of this one: say it again once one does"
            raise Conflict(detail, code="last_replica")
        if len(self._delivery.slots) < SLOTS_COUNT:
            raise led_elsewhere()

    async def _note_alone(self, *, in_parts: bool) -> None:
        """With others it is noted once the record is committed: it may be cut."""
        if self._led is None:
            await self._note(in_parts=in_parts)

    async def _note(self, *, in_parts: bool) -> None:
        if self._noted < (True, in_parts):
            await self._note_slots(in_parts)
            self._noted = max(self._noted, (True, in_parts))

    def _write_in_parts(self) -> None:
        self._records.write_in_parts()
        self._records.in_parts = self._records.in_parts or self._led is None

    def _close(self, *, in_parts: bool) -> None:
        """Writes the last record that names no slot. With others nothing is served until that is committed."""
        self._delivery.renew_keys()
        self._is_closed = self._led is not None
        if self._is_closed:
            self._keep_wanted()
        self._records.write_in_slots()
        if in_parts:
            self._write_in_parts()
        self._records.in_slots = not self._is_closed
        self._show()

    def _wanted(self) -> frozenset[int]:
        """The slots whose subscriptions this node is to have."""
        led = self._led or frozenset()
        if self.in_slots:
            return led
        return _ALL if HOME_SLOT in led and not self._is_closed else frozenset()

    def _keep_wanted(self) -> None:
        """Gives up the others, and has those loaded that it lacks."""
        wanted = self._wanted()
        self._loading &= wanted
        if lost := self._delivery.slots - wanted:
            self._groups.give_up(lost)
            for name in self._delivery.give_up(lost):
                self._changed(name)
            if self._spread is not None:
                self._spread.narrow()
            self._route()
        self._is_due.set()

    def doubt(self) -> None:
        """A leader may have been about to tell of one that holds: retention takes nothing until ``look`` finds all known."""
        self._is_doubting = True
        self._replicas.await_holders()

    def learn(self) -> None:
        """Goes on with what has become committed."""
        if not (told := self._replicas.take_told()):
            return
        if self._newest is None:
            self._go_on(told)
        else:
            self._newest.update(told)

    def look(self) -> None:
        """Lets retention go on once it is known who holds, and has heads ask new leaders; to be called ten times a second."""
        self.learn()
        self._holders.look()
        if self._spread is not None:
            self._spread.look()
        may_know = self._is_doubting and self._newest is None
        if may_know and self._replicas.knows_committed():
            self._is_doubting = False
            self._replicas.know_holders()
        is_due = self._sweep_ns is not None and self._delivery.now_ns() >= self._sweep_ns
        if is_due and self._spread is not None and not self._is_doubting and self._engine.has_all:
            self._sweep_ns = None
            self._spread.sweep(self._engine.is_known)

    async def run(self) -> None:
        """Finds out what there is, then loads each slot that comes, until it is cancelled. Raises LogDamaged."""
        await self.gather()
        if self._spread is not None:
            self._delivery.new_parts = self._spread.new_parts
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            await self.load()

    async def gather(self) -> None:
        """Reads all that is committed; ``learn`` goes on from there."""
        self.doubt()
        while (found := self._replicas.unsealed_subscriptions()) is None:  # noqa: ASYNC110
            await asyncio.sleep(_LOOK_S)
        # These are among them.
        self._replicas.take_told()
        self._newest = dict(found)
        known: dict[bytes, bytes | None] = {**await self._sealed([b""])}
        while known or self._newest:
            # Subscriptions come before how far they are.
            told = sorted((known | self._newest).items(), key=_is_no_config)
            known, self._newest = {}, {}
            for first in range(0, len(told), _AT_ONCE):
                self._go_on(told[first : first + _AT_ONCE])
                await self._pause()
        self._newest = None

    async def load(self) -> None:
        """Serves the slots that are wanted and not served yet, and the parts of subscriptions there."""
        await self._load_slots()
        if self._spread is not None:
            await self._divide()
            await self._spread.load()
            await self._read_holders()

    async def _divide(self) -> None:
        """Has the subscriptions of this node in parts that are not yet, once they are to be."""
        delivery = self._delivery
        while delivery.can_divide and (live := next(iter(delivery.undivided), None)) is not None:
            try:
                delivery.divide(live)
            except SprawlError as error:
                _log.warning("Subscription %s stays with its name: %s", live.name, error.detail)
                if not isinstance(error, InvalidRequest):
                    # It is tried again with the next slots.
                    return
                # Its record has no room for a revision: that is so until it is changed.
                del delivery.undivided[live]
            await self._pause()

    async def _read_holders(self) -> None:
        """Lets retention have what subscriptions in parts had settled before this node heard of them."""
        while self._unread:
            number, _ = self._unread.popitem()
            for kept in await self._read(self._holders.slots(number), progress_prefixes(number)):
                self._holders.follow(kept, is_late=True)

    async def _read(self, slots: Iterable[int], prefixes: Sequence[bytes]) -> list[Kept]:
        """The committed progress in some slots whose keys begin in one of some ways."""
        if not (wanted := sorted(set(slots))):
            return []
        # Before the windows, which may get them meanwhile.
        unsealed = dict(self._replicas.unsealed_in(wanted, prefixes))
        sealed = await self._sealed(
            [key_in_slot(slot) + one for slot in wanted for one in prefixes]
        )
        own, _ = by_slot({**sealed, **unsealed})
        return [kept for slot, records in own.items() for kept in kept_in(slot, records)]

    async def _load_slots(self) -> None:
        self.learn()
        if self.in_slots:
            try:
                await self._note(in_parts=self.in_parts)
            except SprawlError as error:
                # It is tried again with the next slots; other nodes keep an earlier version out, too.
                _log.warning("The format of this log cannot be noted: %s", error)
            # Slots may have come meanwhile, and nobody tells of what a sync of this node has committed.
            self.learn()
        slots = self._loading = self._wanted() - self._delivery.slots
        if not slots:
            return
        earlier = await self._read_earlier()
        if HOME_SLOT in self._loading:
            self._delivery.use_keys(self._keys)
        used = slots & (self._used | earlier.keys())
        self._delivery.take_over(self._loading - used, {})
        self._show()
        if used:
            await self._take_over(sorted(used), earlier)
        if self._spread is not None:
            self._spread.widen()
            self._sweep_ns = self._delivery.now_ns() + EARLY_KEPT_S * SECOND_NS

    async def _read_earlier(self) -> dict[int, SlotRecords]:
        """Records that name no slot, by the slots of their names."""
        if self._earlier is not None or not self._has_earlier:
            return self._earlier or {}
        is_final, unsealed = self.in_slots, self._unsealed()
        _, unslotted = by_slot({**await self._sealed(EARLIER_PREFIXES), **unsealed})
        found = earlier_by_slot(unslotted)
        if is_final:
            self._earlier = found
        return found

    async def _take_over(self, slots: Sequence[int], earlier: dict[int, SlotRecords]) -> None:
        """Serves slots one by one; others have their turns between."""
        unsealed: dict[int | None, dict[bytes, bytes | None]] = {}
        for key, value in self._unsealed().items():
            unsealed.setdefault(split_key(key)[0], {})[key] = value
        for first in range(0, len(slots), _AT_ONCE):
            some = slots[first : first + _AT_ONCE]
            found: dict[bytes, bytes | None] = {**await self._sealed(list(map(key_in_slot, some)))}
            for slot in some:
                found |= unsealed.get(slot, {})
            own, _ = by_slot(found)
            for slot in some:
                if slot in self._loading:
                    self._serve(slot, own.get(slot, {}), earlier.get(slot, {}))
                    await self._pause()
            self._show()

    def _serve(self, slot: int, own: SlotRecords, earlier: SlotRecords) -> None:
        records = with_earlier(slot, own, earlier, self._records) if self.in_slots else earlier
        self._groups.take_over(records)
        if self.in_slots:
            self._delivery.shelve_found(slot, records)
        for name in self._delivery.take_over([slot], records, keeps_leases=self.in_slots):
            self._changed(name)

    def _unsealed(self) -> dict[bytes, bytes | None]:
        """Committed records that no window has; to be asked before the windows, which may get them meanwhile."""
        found = self._replicas.unsealed_subscriptions()
        assert found is not None, "they were there when all was gathered"
        return dict(found)

    async def _pause(self) -> None:
        """Lets others have their turn, when it is time for that."""
        if time.monotonic() >= self._pause_s:
            await asyncio.sleep(0)
            self._pause_s = time.monotonic() + _TURN_S

    def _show(self) -> None:
        """Lets requests through to what is served."""
        self._route()
        self._wake()

    def _route(self) -> None:
        self._engine.set_delivering(list(self._delivery.slots), self.in_slots)

    def _go_on(self, told: Told) -> None:
        for whole_key, value in told:
            slot, key = split_key(whole_key)
            if slot is None:
                self._go_on_unslotted(key, value)
                continue
            if slot not in self._used:
                # Those that still count are written there again, before all others.
                self._used.add(slot)
                for earlier in self._earlier_keys.pop(slot, ()):
                    del self._earlier_slots[earlier]
                    self._register(earlier, None)
            self._register(key, value, slot)

    def _register(self, key: bytes, value: bytes | None, slot: int | None = None) -> None:
        """Takes up a record of a slot; None: of that of its name, though it does not say so."""
        registry = self._delivery.registry
        if value is not None and (found := progress_of(key, value)) is not None:
            if (of := registry.get(found[0])) is not None:
                self._holders.follow(Kept(found[0], of.slot if slot is None else slot, *found[1:]))
        elif is_config(key):
            self._register_config(config_number(key), value)
        elif is_group(key):
            registry.put_group(key, None if value is None else read_group(value))

    def _register_config(self, number: int, value: bytes | None) -> None:
        registry = self._delivery.registry
        before, listed = registry.get(number), None
        if value is not None:
            of = stored_of(value)
            listed = Listed(of.name, of.config, slot_of_subscription(of.name), of.revision)
        registry.put(number, listed)
        # While all is gathered, its records come behind it.
        if self._holders.replace(number, listed) and self._newest is None:
            self._unread[number] = None
            self._is_due.set()
        if self._spread is not None:
            self._spread.heard(number, before, listed)

    def _go_on_unslotted(self, key: bytes, value: bytes | None) -> None:
        if key == ACK_KEYS_KEY:
            self._keys = None if value is None else AckKeys.decode(value)
            if HOME_SLOT not in self._delivery.slots:
                self._delivery.use_keys(self._keys)
        elif key == IN_SLOTS_KEY:
            self._records.in_slots, self._is_closed = True, False
            self._route()
            self._is_due.set()
        elif key == IN_PARTS_KEY:
            self._records.in_parts = True
            self._is_due.set()
        else:
            self._has_earlier = True
            self._go_on_earlier(key, value)

    def _go_on_earlier(self, key: bytes, value: bytes | None) -> None:
        """Takes up a record that names no slot, unless its slot has records of its own: a replica may get these first."""
        if (place := progress_place(key)) is not None:
            if config_key(place[0]) in self._earlier_slots:
                self._register(key, value)
        elif value is None:
            if (slot := self._earlier_slots.pop(key, None)) is not None:
                self._earlier_keys[slot].remove(key)
                self._register(key, None)
        elif is_config(key) or is_group(key):
            name = (
                stored_of(value).name if is_config(key) else subscription_of(read_group(value).name)
            )
            if (slot := slot_of_subscription(name)) not in self._used:
                self._earlier_slots[key] = slot
                self._earlier_keys.setdefault(slot, set()).add(key)
                self._register(key, value)


def _is_no_config(record: tuple[bytes, bytes | None]) -> bool:
    return not is_config(split_key(record[0])[1])
