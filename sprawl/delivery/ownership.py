"""Load and unload subscriptions and consumer groups as slot leadership changes.

Committed ``$sys.subscriptions`` records also feed the registry and the retention holds. Invariants:

- A slot is served only after all of its committed records are loaded.
- A slot is released while the log still accepts its final progress.
- Retention is suspended while there may be a hold that this node does not know about.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from sprawl._native import Engine, Replicas
from sprawl.clock import SECOND_NS
from sprawl.delivery.groups.offsets import Groups, is_group, read_group, subscription_of
from sprawl.delivery.legacy_records import LEGACY_PREFIXES, legacy_by_slot, migrate_slot
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.shards.retention_gate import RetentionGate
from sprawl.delivery.shards.retention_holds import RetentionHolds
from sprawl.delivery.shards.service import Leaders, LocalShards
from sprawl.delivery.state.ack_keys import AckKeys
from sprawl.delivery.state.inactive_shards import SavedProgress, progress_in_slot
from sprawl.delivery.state.records import (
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
from sprawl.delivery.subscriptions.live import Watcher, not_leader_error
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import Conflict, InvalidRequest, SprawlError
from sprawl.limits import SLOTS_COUNT, UNKNOWN_TOPIC_GRACE_S
from sprawl.model import COORDINATOR_SLOT, SHARDED_MARKER_KEY, SLOTTED_MARKER_KEY

_log: Final = logging.getLogger("sprawl.delivery")

# Poll interval while waiting for this node to replicate all slots.
_POLL_S: Final = 0.02
_UPGRADE_RETRY_S: Final = 1.0
_ALL: Final = frozenset(range(SLOTS_COUNT))
# Long-running work yields to the event loop at this interval.
_TURN_S: Final = 0.005
# Slots per read, and records applied between checks of the time.
_AT_ONCE: Final = 64
# Key type of the log start offset records.
_START_OFFSET: Final = b"t"

CommittedRecords = Iterable[tuple[bytes, bytes | None]]
"""Committed keys and values in log order. None is a tombstone."""


class Ownership:
    """Keeps the loaded subscriptions in step with the slots that this node leads.

    Start ``run`` once the log is replicated. ``sealed`` reads records by key prefix from sealed
    windows. ``note_slots`` persists the log format, with True if it is sharded. ``changed``
    receives the name of each subscription that is loaded or unloaded.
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
        self._note_slots: Final = note_slots
        # Whether the per-slot and the sharded format have been persisted.
        self._noted = records.in_slots, records.is_sharded
        self._shards: LocalShards | None = None
        # Sharded subscriptions whose progress must be read to initialize their retention holds.
        self._unread: Final[dict[int, None]] = {}
        # When to delete the records of unknown subscriptions and topics.
        self._sweep_ns: int | None = None
        self._engine: Final = engine
        self._replicas: Final = Replicas(engine)
        self._records: Final = records
        self._delivery: Final = delivery
        self._groups: Final = groups
        self._sealed: Final = sealed
        self._changed: Final = changed
        self._holds: Final = RetentionHolds(engine)
        # Retries the requests that are waiting for a slot.
        self._wake: Callable[[], None] = lambda: None
        # Buffers newly committed records during the initial scan; None afterwards.
        self._newest: dict[bytes, bytes | None] | None = {}
        self._gate: Final = RetentionGate(self._replicas, self._holds, delivery.now_ns)
        self._keys: AckKeys | None = None
        # Slots that have had a prefixed record.
        self._used: Final[set[int]] = set()
        # Unprefixed legacy records: whether any exist, the live configuration and group keys with
        # their slots (indexed both ways), and a cache by slot once they can no longer change.
        self._has_legacy = False
        self._legacy_slots: Final[dict[bytes, int]] = {}
        self._legacy_keys: Final[dict[int, set[bytes]]] = {}
        self._legacy: dict[int, SlotRecords] | None = None
        # None until the log is replicated.
        self._led: frozenset[int] | None = None
        # Set on the coordinator while its per-slot marker is uncommitted.
        self._is_closed = False
        # Slots that this node has led continuously since it began to load them.
        self._loading: frozenset[int] = frozenset()
        self._pause_s = 0.0
        self._is_due: Final = asyncio.Event()
        self._route()

    @property
    def in_slots(self) -> bool:
        """Whether each subscription runs on its own slot's leader, not on the coordinator."""
        return self._records.in_slots

    @property
    def is_sharded(self) -> bool:
        """Whether subscriptions are sharded: each partition's leader tracks its progress."""
        return self._records.is_sharded

    @property
    def holds_retention(self) -> bool:
        """Whether any subscription on this node keeps unacked messages past topic retention."""
        return self._delivery.table.holding_count > 0

    def attach(self, watcher: Watcher, wake: Callable[[], None]) -> None:
        """Set the topic watcher and the callback that retries requests waiting for a slot."""
        self._holds.attach(watcher)
        self._wake = wake

    def connect(self, leaders: Leaders) -> Callable[[bytes], Awaitable[bytes]]:
        """Connect to the other slot leaders, and return the handler for their subscription RPCs."""
        self._shards = LocalShards(
            self._delivery,
            self._records,
            leaders,
            self._holds,
            read=self._read,
            learn=self.apply_commits,
            load_soon=self._is_due.set,
        )
        self._delivery.positions.router = self._shards
        return self._shards.handle

    def lead(self, slots: frozenset[int]) -> None:
        """Set the slots that this node leads, whose existing records must all be committed.

        Call this while the log still accepts writes to the slots being released.
        """
        self._led = slots
        self._is_closed &= COORDINATOR_SLOT in slots
        self._reconcile_slots()

    def write_progress(self) -> None:
        """Persist in-flight state before slots lose their leader. Replicas reject later writes."""
        self._delivery.writer.write_all(self._delivery.table.loaded)

    async def begin_if_unused(self) -> bool:
        """On the coordinator, upgrade the record layout if no subscription or group exists.

        Each subscription then belongs to the slot that its name hashes to, instead of to slot 0.
        Returns True if the layout has just changed, so a request may belong to another node.
        """
        if not self._is_unused():
            return self._is_closed
        await self._note_alone()
        if self._is_unused():
            self._close()
        return self._led is not None

    async def finish(self) -> bool:
        """Upgrade existing subscriptions so that partition leaders track their progress.

        Returns False if that is already the case. Raises Conflict if the cluster cannot upgrade
        yet, and Unavailable unless this node is the coordinator.
        """
        if self.is_sharded:
            return False
        self._check_able()
        await self._note_alone()
        if not self.is_sharded and not self._is_closed:
            self._check_able()
            if self.in_slots:
                self._write_sharded_marker()
            else:
                self._close()
        return True

    def _is_unused(self) -> bool:
        has_all = not self.in_slots and len(self._delivery.table.slots) == SLOTS_COUNT
        return has_all and not self._delivery and self._groups.is_empty

    def _check_able(self) -> None:
        if self.in_slots:
            if COORDINATOR_SLOT not in self._delivery.table.slots:
                raise not_leader_error()
            return
        if self._led is None and not self._is_unused():
            detail = "this node's log has no other replica; retry after another storage node joins"
            raise Conflict(detail, code="last_replica")
        if len(self._delivery.table.slots) < SLOTS_COUNT:
            raise not_leader_error()

    async def _note_alone(self) -> None:
        """Persist the upgraded log format if the log is unreplicated.

        Replicas wait for the upgrade marker to commit.
        """
        if self._led is None:
            await self._note(is_sharded=True)

    async def _note(self, *, is_sharded: bool) -> None:
        if self._noted < (True, is_sharded):
            await self._note_slots(is_sharded)
            self._noted = max(self._noted, (True, is_sharded))

    def _write_sharded_marker(self) -> None:
        self._records.write_sharded_marker()
        self._records.is_sharded = self._records.is_sharded or self._led is None

    def _close(self) -> None:
        """Write the markers that move subscriptions to their own slots and shard their progress.

        On a replicated log, serving stops until they are committed.
        """
        self._delivery.keyring.renew_keys()
        self._is_closed = self._led is not None
        if self._is_closed:
            self._reconcile_slots()
        self._records.write_slotted_marker()
        self._write_sharded_marker()
        self._records.in_slots = not self._is_closed
        self._publish_slots()

    def _wanted(self) -> frozenset[int]:
        """Return the slots whose subscriptions this node should serve."""
        led = self._led or frozenset()
        if self.in_slots:
            return led
        return _ALL if COORDINATOR_SLOT in led and not self._is_closed else frozenset()

    def _reconcile_slots(self) -> None:
        """Release the slots that are no longer led, and schedule loading of the new ones."""
        wanted = self._wanted()
        self._loading &= wanted
        if lost := self._delivery.table.slots - wanted:
            self._groups.give_up(lost)
            for name in self._delivery.loader.give_up(lost):
                self._changed(name)
            if self._shards is not None:
                self._shards.lifecycle.slots_removed()
            self._route()
        self._is_due.set()

    def suspend_retention(self) -> None:
        """Suspend retention until this node has caught up.

        It may have missed a new subscription with ``hold_retention``.
        """
        self._gate.suspend()

    def apply_commits(self) -> None:
        """Apply the subscription and group records committed since the last call."""
        if not (committed := self._replicas.take_subscription_records()):
            return
        if self._newest is None:
            self._apply(committed)
        else:
            self._newest.update(committed)

    def tick(self) -> None:
        """Apply commits and leader changes, and resume retention when safe.

        Call ten times a second.
        """
        self.apply_commits()
        self._holds.tick()
        if self._shards is not None:
            self._shards.tick()
        if self._newest is None:
            self._gate.tick(self._shards)
        is_due = self._sweep_ns is not None and self._delivery.now_ns() >= self._sweep_ns
        if (
            is_due
            and self._shards is not None
            and self._gate.is_complete
            and self._replicas.has_all_metadata()
        ):
            self._sweep_ns = None
            self._shards.lifecycle.sweep(self._engine.is_known)

    async def run(self) -> None:
        """Scan all subscription records, then load newly led slots until cancelled.

        Raises LogDamaged if a record is unreadable.
        """
        await self.gather()
        if self._shards is not None:
            self._delivery.table.new_shard_client = self._shards.new_shard_client
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            await self.load()

    async def gather(self) -> None:
        """Apply every committed subscription record once, before incremental updates begin."""
        self.suspend_retention()
        while (found := self._replicas.unsealed_subscriptions()) is None:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        # The pending commits are already included in ``found``.
        self._replicas.take_subscription_records()
        self._newest = dict(found)
        known: dict[bytes, bytes | None] = {**await self._sealed([b""])}
        while known or self._newest:
            # Apply configurations before their progress.
            committed = sorted((known | self._newest).items(), key=_is_no_config)
            known, self._newest = {}, {}
            for first in range(0, len(committed), _AT_ONCE):
                self._apply(committed[first : first + _AT_ONCE])
                await self._pause()
        self._newest = None

    async def load(self) -> None:
        """Load the subscriptions and shards of slots that are led but not yet served."""
        await self._load_slots()
        if self._shards is not None:
            await self._upgrade_layout()
            await self._shard_all()
            await self._shards.lifecycle.load()
            await self._read_hold_progress()

    async def _upgrade_layout(self) -> None:
        """On the coordinator, replace an unsharded layout, whose owners must store all partitions."""
        is_coordinator = COORDINATOR_SLOT in self._delivery.table.slots
        if is_coordinator and not self.is_sharded and not self._is_unused():
            try:
                await self.finish()
            except SprawlError as error:
                _log.debug("Will retry the subscription layout upgrade: %s", error.detail)
                asyncio.get_running_loop().call_later(_UPGRADE_RETRY_S, self._is_due.set)

    async def _shard_all(self) -> None:
        """Move owned subscriptions' progress tracking to the partition leaders, if enabled."""
        delivery = self._delivery
        while (
            delivery.loader.can_shard
            and (live := next(iter(delivery.table.unsharded), None)) is not None
        ):
            try:
                delivery.loader.shard(live)
            except SprawlError as error:
                _log.warning("Could not shard subscription %s: %s", live.name, error.detail)
                if not isinstance(error, InvalidRequest):
                    # Retried on the next load.
                    return
                # The record is too large to add a revision. Skip it until it is reconfigured.
                del delivery.table.unsharded[live]
            await self._pause()

    async def _read_hold_progress(self) -> None:
        """Initialize new retention holds from progress committed before their configuration."""
        while self._unread:
            number, _ = self._unread.popitem()
            for saved in await self._read(self._holds.slots(number), progress_prefixes(number)):
                self._holds.follow(saved, is_late=True)

    async def _read(self, slots: Iterable[int], prefixes: Sequence[bytes]) -> list[SavedProgress]:
        """Read the committed progress records with the given key prefixes from ``slots``."""
        if not (wanted := sorted(set(slots))):
            return []
        # Read unsealed records first, because they may be sealed in the meantime.
        unsealed = dict(self._replicas.unsealed_in(wanted, prefixes))
        sealed = await self._sealed(
            [key_in_slot(slot) + one for slot in wanted for one in prefixes]
        )
        own, _ = by_slot({**sealed, **unsealed})
        return [saved for slot, records in own.items() for saved in progress_in_slot(slot, records)]

    async def _load_slots(self) -> None:
        self.apply_commits()
        if self.in_slots:
            try:
                await self._note(is_sharded=self.is_sharded)
            except SprawlError as error:
                # Retried on the next load. Other nodes also keep older versions out.
                _log.warning("Could not persist the log format: %s", error)
            # Slots may have arrived meanwhile, and a local fsync commits without notification.
            self.apply_commits()
        slots = self._loading = self._wanted() - self._delivery.table.slots
        if not slots:
            return
        legacy = await self._read_legacy()
        if COORDINATOR_SLOT in self._loading:
            self._delivery.keyring.use_keys(self._keys)
        used = slots & (self._used | legacy.keys())
        self._delivery.loader.take_over(self._loading - used, {})
        self._publish_slots()
        if used:
            await self._take_over(sorted(used), legacy)
        if self._shards is not None:
            self._shards.lifecycle.slots_added()
            self._sweep_ns = self._delivery.now_ns() + UNKNOWN_TOPIC_GRACE_S * SECOND_NS

    async def _read_legacy(self) -> dict[int, SlotRecords]:
        """Read the records of the old layout (all in slot 0), grouped by their proper slot."""
        if self._legacy is not None or not self._has_legacy:
            return self._legacy or {}
        is_final, unsealed = self.in_slots, self._unsealed()
        _, unslotted = by_slot({**await self._sealed(LEGACY_PREFIXES), **unsealed})
        found = legacy_by_slot(unslotted)
        if is_final:
            self._legacy = found
        return found

    async def _take_over(self, slots: Sequence[int], legacy: dict[int, SlotRecords]) -> None:
        """Load the subscriptions and groups of ``slots``, yielding to the event loop regularly.

        ``legacy`` has each slot's records from the old layout, which stored them all in slot 0.
        """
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
                    self._serve(slot, own.get(slot, {}), legacy.get(slot, {}))
                    await self._pause()
            self._publish_slots()

    def _serve(self, slot: int, own: SlotRecords, legacy: SlotRecords) -> None:
        records = migrate_slot(slot, own, legacy, self._records) if self.in_slots else legacy
        self._groups.take_over(records)
        if self.in_slots:
            self._delivery.loader.load_inactive(slot, records)
        for name in self._delivery.loader.take_over([slot], records, keeps_leases=self.in_slots):
            self._changed(name)

    def _unsealed(self) -> dict[bytes, bytes | None]:
        """Return the committed subscription records that are not in a sealed log window yet.

        Call this before reading sealed windows, so that a concurrent seal hides nothing.
        """
        found = self._replicas.unsealed_subscriptions()
        assert found is not None, "available since the initial scan"
        return dict(found)

    async def _pause(self) -> None:
        """Yield to the event loop if the time slice is used up."""
        if time.monotonic() >= self._pause_s:
            await asyncio.sleep(0)
            self._pause_s = time.monotonic() + _TURN_S

    def _publish_slots(self) -> None:
        """Publish the served slots to the router and retry waiting requests."""
        self._route()
        self._wake()

    def _route(self) -> None:
        self._engine.set_delivering(list(self._delivery.table.slots), self.in_slots)

    def _apply(self, committed: CommittedRecords) -> None:
        for whole_key, value in committed:
            slot, key = split_key(whole_key)
            if slot is None:
                self._apply_unprefixed(key, value)
                continue
            if key.startswith(_START_OFFSET):
                # The engine writes these, also in slots whose legacy records were not copied yet.
                continue
            if slot not in self._used:
                # The slot's live legacy records are copied into it before any other record.
                self._used.add(slot)
                for legacy in self._legacy_keys.pop(slot, ()):
                    del self._legacy_slots[legacy]
                    self._register(legacy, None)
            self._register(key, value, slot)

    def _register(self, key: bytes, value: bytes | None, slot: int | None = None) -> None:
        """Apply a committed record to the subscription registry and the retention holds.

        ``slot`` is where it is stored; None means the subscription's own slot.
        """
        registry = self._delivery.registry
        if value is not None and (found := progress_of(key, value)) is not None:
            if (of := registry.get(found[0])) is not None:
                self._holds.follow(
                    SavedProgress(found[0], of.slot if slot is None else slot, *found[1:])
                )
        elif is_config(key):
            self._register_config(config_number(key), value)
        elif is_group(key):
            registry.put_group(key, None if value is None else read_group(value))

    def _register_config(self, number: int, value: bytes | None) -> None:
        registry = self._delivery.registry
        before, listed = registry.get(number), None
        if value is not None:
            of = stored_of(value)
            listed = SubscriptionInfo(
                of.name, of.config, slot_of_subscription(of.name), of.revision
            )
        registry.put(number, listed)
        # No extra read is needed during the initial scan, which applies progress afterwards.
        if self._holds.replace(number, listed) and self._newest is None:
            self._unread[number] = None
            self._is_due.set()
        if self._shards is not None:
            self._shards.lifecycle.config_changed(number, before, listed)

    def _apply_unprefixed(self, key: bytes, value: bytes | None) -> None:
        if key == ACK_KEYS_KEY:
            self._keys = None if value is None else AckKeys.decode(value)
            if COORDINATOR_SLOT not in self._delivery.table.slots:
                self._delivery.keyring.use_keys(self._keys)
        elif key == SLOTTED_MARKER_KEY:
            self._records.in_slots, self._is_closed = True, False
            self._route()
            self._is_due.set()
        elif key == SHARDED_MARKER_KEY:
            self._records.is_sharded = True
            self._is_due.set()
        else:
            self._has_legacy = True
            self._apply_legacy(key, value)

    def _apply_legacy(self, key: bytes, value: bytes | None) -> None:
        """Apply a record of the old all-in-slot-0 layout, unless its slot has been migrated."""
        if (place := progress_place(key)) is not None:
            if config_key(place[0]) in self._legacy_slots:
                self._register(key, value)
        elif value is None:
            if (slot := self._legacy_slots.pop(key, None)) is not None:
                self._legacy_keys[slot].remove(key)
                self._register(key, None)
        elif is_config(key) or is_group(key):
            name = (
                stored_of(value).name if is_config(key) else subscription_of(read_group(value).name)
            )
            if (slot := slot_of_subscription(name)) not in self._used:
                self._legacy_slots[key] = slot
                self._legacy_keys.setdefault(slot, set()).add(key)
                self._register(key, value)


def _is_no_config(record: tuple[bytes, bytes | None]) -> bool:
    return not is_config(split_key(record[0])[1])
