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
    progress_place,
    slot_of_subscription,
    split_key,
    stored_of,
)
from sprawl.delivery.registry import Listed
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.errors import Conflict, SprawlError
from sprawl.limits import SLOTS_COUNT
from sprawl.model import HOME_SLOT, IN_SLOTS_KEY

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

    ``sealed`` reads the records that windows have under keys that begin so. ``note_slots`` keeps earlier versions from the log.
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
        note_slots: Callable[[], Awaitable[None]],
        changed: Callable[[str], None],
    ) -> None:
        self.older: Callable[[], Sequence[str]] = tuple
        """Gives the members that cannot serve subscriptions in their slots."""
        self._note_slots: Final = note_slots
        self._is_noted = records.in_slots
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
    def holds_retention(self) -> bool:
        """Whether a subscription of this node does."""
        return self._delivery.holding_count > 0

    def attach(self, watcher: Watcher, wake: Callable[[], None]) -> None:
        """Names who tells of new topics, and who has requests looked at again that wait for a slot."""
        self._holders.attach(watcher)
        self._wake = wake

    def lead(self, slots: frozenset[int]) -> None:
        """This node leads these slots, and all that it found there is committed; to be called while the log still leads the others."""
        self._led = slots
        self._is_closed &= HOME_SLOT in slots
        self._keep_wanted()

    def write_down(self) -> None:
        """Appends what is in flight, before slots go that are given to nobody: what follows the end of an epoch no replica takes."""
        self._delivery.write_down(self._delivery)

    async def begin_if_unused(self) -> bool:
        """As the home: has subscriptions lie in their slots from now on, where there is none and all members can.

        True when it did so just now, and a request for one may belong to another node.
        """
        if not self._is_unused():
            return self._is_closed
        await self._note_alone()
        if self._is_unused():
            self._close()
        return self._led is not None

    async def finish(self) -> bool:
        """The same where there are some, once that is committed; whether it had to be done.

        Raises Conflict while a member cannot, or nobody else holds the log; Unavailable unless this node is the home.
        """
        if self.in_slots:
            return False
        self._check_able()
        await self._note_alone()
        if not self.in_slots and not self._is_closed:
            self._check_able()
            self._close()
        return True

    def _is_unused(self) -> bool:
        has_all = not self.in_slots and len(self._delivery.slots) == SLOTS_COUNT
        return has_all and not self._delivery and self._groups.is_empty and not self.older()

    def _check_able(self) -> None:
        if older := self.older():
            detail = f"node {', '.join(older)} has an older version: start it with this one first"
            raise Conflict(detail, code="older_version")
        if self._led is None and not self._is_unused():
            detail = "no other node holds the messages of this one: say it again once one does"
            raise Conflict(detail, code="last_replica")
        if len(self._delivery.slots) < SLOTS_COUNT:
            raise led_elsewhere()

    async def _note_alone(self) -> None:
        """With others it is noted once the record is committed: it may be cut."""
        if self._led is None:
            await self._note()

    async def _note(self) -> None:
        if not self._is_noted:
            await self._note_slots()
            self._is_noted = True

    def _close(self) -> None:
        """Writes the last record that names no slot. With others nothing is served until that is committed."""
        self._delivery.renew_keys()
        self._is_closed = self._led is not None
        if self._is_closed:
            self._keep_wanted()
        self._records.write_in_slots()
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
        """Lets retention go on once it is known who holds; to be called ten times a second."""
        self.learn()
        may_know = self._is_doubting and self._newest is None
        if may_know and self._replicas.knows_committed():
            self._is_doubting = False
            self._replicas.know_holders()

    async def run(self) -> None:
        """Finds out what there is, then loads each slot that comes, until it is cancelled. Raises LogDamaged."""
        await self.gather()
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
        """Serves the slots that are wanted and not served yet."""
        self.learn()
        if self.in_slots:
            try:
                await self._note()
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
            self._register(key, value)

    def _register(self, key: bytes, value: bytes | None) -> None:
        registry = self._delivery.registry
        if (place := progress_place(key)) is not None and value is not None:
            self._holders.follow(*place, value)
        elif is_config(key):
            listed = None
            if value is not None:
                stored = stored_of(value)
                listed = Listed(stored.name, stored.config, slot_of_subscription(stored.name))
            registry.put(config_number(key), listed)
            self._holders.replace(config_number(key), listed)
        elif is_group(key):
            registry.put_group(key, None if value is None else read_group(value))

    def _go_on_unslotted(self, key: bytes, value: bytes | None) -> None:
        if key == ACK_KEYS_KEY:
            self._keys = None if value is None else AckKeys.decode(value)
            if HOME_SLOT not in self._delivery.slots:
                self._delivery.use_keys(self._keys)
        elif key == IN_SLOTS_KEY:
            self._records.in_slots, self._is_closed = True, False
            self._route()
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
