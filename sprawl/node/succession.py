"""Which subscriptions and groups a node has whose log others hold, too.

In: the slots that it leads, committed records of ``$sys.subscriptions``. Out: those of these slots, loaded; what there is in all
slots; who holds retention. Invariants: a slot is served from all that is committed of it, and given up while the log still takes
what was settled; retention takes nothing while somebody may hold of whom this node has not heard. Source:
docs/design/subscription-slots.md.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from sprawl._native import Engine, Replicas
from sprawl.delivery.ack_keys import AckKeys
from sprawl.delivery.earlier import EARLIER_PREFIXES, MARK_KEY, earlier_by_slot, with_earlier
from sprawl.delivery.groups import Groups, is_group, read_group
from sprawl.delivery.holders import Holders
from sprawl.delivery.live import Watcher
from sprawl.delivery.records import (
    ACK_KEYS_KEY,
    Records,
    SlotRecords,
    by_slot,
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
from sprawl.limits import SLOTS_COUNT
from sprawl.model import HOME_SLOT

# Seconds between two looks at whether something can be loaded.
_LOOK_S: Final = 0.02
# What takes long pauses after so many seconds.
_TURN_S: Final = 0.005
# Slots that are read at once, and records that are looked at between two looks at the time.
_AT_ONCE: Final = 64

Told = Iterable[tuple[bytes, bytes | None]]
"""Keys and values in their order; None: forgotten."""


class Succession:
    """Made with the node; ``run`` begins once others hold its log.

    ``sealed`` reads the records that windows have under keys that begin so. ``changed`` is told the name of each subscription that comes or goes.
    """

    def __init__(
        self,
        engine: Engine,
        records: Records,
        delivery: Subscriptions,
        groups: Groups,
        *,
        sealed: Callable[[Sequence[bytes]], Awaitable[dict[bytes, bytes]]],
        changed: Callable[[str], None],
    ) -> None:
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
        self._knows_home = False
        self._keys: AckKeys | None = None
        # Slots that ever had a record.
        self._used: Final[set[int]] = set()
        # Of earlier versions: records by their slots, None while they are yet to be read; the slots of those that hold retention;
        # the slots that have theirs.
        self._earlier: dict[int, SlotRecords] | None = {}
        self._earlier_holders: Final[dict[bytes, int]] = {}
        self._marked: Final[set[int]] = set()
        self._led: frozenset[int] = frozenset()
        # Those that were led all the time since they began to be loaded.
        self._loading: frozenset[int] = frozenset()
        self._pause_s = 0.0
        self._is_due: Final = asyncio.Event()
        engine.set_delivering(list(delivery.slots))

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
        self._loading &= slots
        if lost := self._delivery.slots - slots:
            self._groups.give_up(lost)
            for name in self._delivery.give_up(lost):
                self._changed(name)
            self._engine.set_delivering(list(self._delivery.slots))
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
        is_read = self._newest is None and self._has_had_home()
        if self._is_doubting and is_read and self._replicas.knows_committed(0, SLOTS_COUNT):
            self._is_doubting = not self._marked.issuperset(self._earlier_holders.values())
            if not self._is_doubting:
                self._replicas.know_holders()

    async def run(self) -> None:
        """Finds out what there is, then loads each slot that comes, until it is cancelled. Raises LogDamaged."""
        await self.gather()
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            while self._led - self._delivery.slots and not await self.load():  # noqa: ASYNC110 # the log tells nobody
                await asyncio.sleep(_LOOK_S)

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

    async def load(self) -> bool:
        """Serves the slots that are led and not served yet; False when something of slot 0 has to come first."""
        self.learn()
        if not self._has_had_home() or (self._keys is None and HOME_SLOT not in self._led):
            return False
        slots = self._loading = self._led - self._delivery.slots
        earlier = await self._read_earlier()
        if HOME_SLOT in self._loading:
            self._delivery.use_keys(self._keys)
        used = slots & (self._used | earlier.keys())
        self._delivery.take_over(self._loading - used, {})
        self._show()
        if used:
            await self._take_over(sorted(used), earlier)
        return True

    async def _read_earlier(self) -> dict[int, SlotRecords]:
        """Records of earlier versions by their slots, but for those that are known to have theirs."""
        while self._earlier is None:
            # One that comes meanwhile has them read again.
            found = self._earlier = {}
            unsealed = self._unsealed()
            _, unslotted = by_slot({**await self._sealed(EARLIER_PREFIXES), **unsealed})
            found |= earlier_by_slot(unslotted)
            for slot in self._marked:
                found.pop(slot, None)
        return self._earlier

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
        records = with_earlier(slot, own, earlier, self._records)
        self._groups.take_over(records)
        for name in self._delivery.take_over([slot], records):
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
        self._engine.set_delivering(list(self._delivery.slots))
        self._wake()

    def _has_had_home(self) -> bool:
        """Whether this node has had all of slot 0 since its start, where earlier versions have their records."""
        if not self._knows_home:
            self._knows_home = self._replicas.knows_committed(HOME_SLOT, HOME_SLOT + 1)
        return self._knows_home

    def _go_on(self, told: Told) -> None:
        for whole_key, value in told:
            slot, key = split_key(whole_key)
            if slot is None:
                self._go_on_unslotted(key, value)
            elif (place := progress_place(key)) is None:
                self._used.add(slot)
                self._register(slot, key, value)
            elif value is not None:
                self._holders.follow(*place, value)

    def _register(self, slot: int, key: bytes, value: bytes | None) -> None:
        registry = self._delivery.registry
        if is_config(key):
            stored = None if value is None else stored_of(value)
            listed = None if stored is None else Listed(stored.name, stored.config, slot)
            registry.put(config_number(key), listed)
            self._holders.replace(config_number(key), listed)
        elif is_group(key):
            registry.put_group(slot, key, None if value is None else read_group(value))
        elif key == MARK_KEY:
            self._marked.add(slot)
            if self._earlier:
                self._earlier.pop(slot, None)

    def _go_on_unslotted(self, key: bytes, value: bytes | None) -> None:
        if key == ACK_KEYS_KEY:
            self._keys = None if value is None else AckKeys.decode(value)
            if HOME_SLOT not in self._delivery.slots:
                self._delivery.use_keys(self._keys)
            return
        self._earlier = None
        self._earlier_holders.pop(key, None)
        if is_config(key) and value is not None:
            stored = stored_of(value)
            if stored.config.hold_retention:
                self._earlier_holders[key] = slot_of_subscription(stored.name)


def _is_no_config(record: tuple[bytes, bytes | None]) -> bool:
    return not is_config(split_key(record[0])[1])
