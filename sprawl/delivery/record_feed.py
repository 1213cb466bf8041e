"""Apply committed ``$sys.subscriptions`` records to the registry, retention holds and ack keys.

Every node of a cluster does this for all the records that it has, whichever slots it leads.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from itertools import batched
from typing import Final, Protocol

from sprawl._native import Replicas
from sprawl.common.model import COORDINATOR_SLOT
from sprawl.delivery.groups.definitions import is_group, read_group
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.shards.retention_holds import RetentionHolds
from sprawl.delivery.state.ack_keys import AckKeys
from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.inactive_shards import SavedProgress
from sprawl.delivery.state.keyring import read_ack_keys
from sprawl.delivery.state.reader import RecordReader
from sprawl.delivery.state.records import (
    ACK_KEYS_KEY,
    SlotRecords,
    check_key,
    config_subscription_id,
    is_config,
    progress_of,
    progress_prefixes,
    slot_of_subscription,
    split_key,
    try_decode_config,
)
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.log.checkpoint.kinds import SHARDED_MARKER_KEY, SLOTTED_MARKER_KEY, kind_code

# Poll interval while waiting for this node to replicate all slots.
_POLL_S: Final = 0.02
# Long-running work yields to the event loop at this interval.
_TIME_SLICE_S: Final = 0.005
_RECORDS_PER_STEP: Final = 64
# The kinds of records that the engine or the cloud tier writes and applies.
_ENGINE_KEY_PREFIXES: Final = tuple(
    map(kind_code, ("START_OFFSET", "RELEASED_KEY", "DELAY_HOLD", "LOST_BATCH"))
)

CommittedRecords = Iterable[tuple[bytes, bytes | None]]
"""Committed keys and values in log order. None is a tombstone."""

ConfigChanged = Callable[[int, SubscriptionInfo | None, SubscriptionInfo | None], None]
"""Receives a subscription id with its previous and its new configuration."""


class Migration(Protocol):
    """Handles the records without a slot prefix that earlier releases wrote."""

    def track(self, key: bytes, value: bytes | None) -> bool:
        """Index a committed unprefixed record. Return True if it is still in effect."""

    def supersede(self, slot: int) -> set[bytes]:
        """Return the keys that a slot's first prefixed record takes out of effect."""

    async def read(self, reader: RecordReader) -> set[int]:
        """Read the unprefixed records, and return the slots that they belong to."""

    def migrate(self, slot: int, own: SlotRecords) -> SlotRecords:
        """Return the records of a led slot, after copying its unprefixed ones if necessary."""


class TimeSlice:
    """Lets a long-running task share the event loop."""

    def __init__(self) -> None:
        self._end_s = 0.0

    async def yield_if_due(self) -> None:
        """Yield to the event loop if the time slice is used up."""
        if time.monotonic() >= self._end_s:
            await asyncio.sleep(0)
            self._end_s = time.monotonic() + _TIME_SLICE_S


class RecordFeed:
    """Follows the committed subscription records. Call ``scan`` once, then ``apply_commits``.

    ``on_markers`` is called when the layout markers are committed, and ``load_soon`` when
    ``read_hold_progress`` has work to do.
    """

    def __init__(
        self,
        replicas: Replicas,
        reader: RecordReader,
        delivery: Subscriptions,
        holds: RetentionHolds,
        migration: Migration,
        *,
        on_markers: Callable[[], None],
        load_soon: Callable[[], None],
    ) -> None:
        self._replicas: Final = replicas
        self._reader: Final = reader
        self._delivery: Final = delivery
        self._holds: Final = holds
        self._migration: Final = migration
        self._on_markers: Final = on_markers
        self._load_soon: Final = load_soon
        self.on_config: ConfigChanged = lambda *_: None
        self.ack_keys: AckKeys | None = None
        """The committed ack signing keys."""
        self.used_slots: Final[set[int]] = set()
        """The slots that have had a subscription or group record."""
        # Buffers newly committed records during the initial scan; None afterwards.
        self._commits_during_scan: dict[bytes, bytes | None] | None = {}
        # Sharded subscriptions whose progress must be read to initialize their retention holds.
        self._holds_awaiting_progress: Final[dict[int, None]] = {}

    @property
    def is_scanned(self) -> bool:
        """Whether the initial scan has finished."""
        return self._commits_during_scan is None

    async def scan(self) -> None:
        """Apply every committed record once, before incremental updates begin."""
        while (found := self._replicas.unsealed_subscriptions()) is None:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        # The scan covers the pending commits, unless they have been deleted since. Their slots
        # still count as used, because the engine reports only the first offset of each slot.
        for key, _ in self._replicas.take_subscription_records():
            if (slot := split_key(key)[0]) is not None:
                self._mark_used(slot)
        self._commits_during_scan = dict(found)
        known: dict[bytes, bytes | None] = {**await self._reader.read_sealed([b""])}
        time_slice = TimeSlice()
        while known or self._commits_during_scan:
            # Apply configurations before their progress.
            committed = sorted((known | self._commits_during_scan).items(), key=_is_not_config)
            known, self._commits_during_scan = {}, {}
            for batch in batched(committed, _RECORDS_PER_STEP, strict=False):
                self._apply(batch)
                await time_slice.yield_if_due()
        self._commits_during_scan = None

    def apply_commits(self) -> None:
        """Apply the records committed since the last call."""
        if not (committed := self._replicas.take_subscription_records()):
            return
        if self._commits_during_scan is None:
            self._apply(committed)
        else:
            self._commits_during_scan.update(committed)

    async def read_hold_progress(self) -> None:
        """Initialize new retention holds from progress committed before their configuration."""
        while self._holds_awaiting_progress:
            number, _ = self._holds_awaiting_progress.popitem()
            slots = self._holds.slots(number)
            for saved in await self._reader.read_progress(slots, progress_prefixes(number)):
                self._holds.apply_progress(saved, is_late=True)

    def _apply(self, committed: CommittedRecords) -> None:
        for whole_key, value in committed:
            slot, key = split_key(whole_key)
            if not check_key(key):
                continue
            if slot is None:
                self._apply_unprefixed(key, value)
            # The engine writes these, also to slots that have not been migrated yet.
            elif not key.startswith(_ENGINE_KEY_PREFIXES):
                self._mark_used(slot)
                self._apply_to_registry_and_holds(key, value, slot)

    def _mark_used(self, slot: int) -> None:
        if slot not in self.used_slots:
            self.used_slots.add(slot)
            for superseded in self._migration.supersede(slot):
                self._apply_to_registry_and_holds(superseded, None)

    def _apply_unprefixed(self, key: bytes, value: bytes | None) -> None:
        if key == ACK_KEYS_KEY:
            self.ack_keys = read_ack_keys(value)
            if COORDINATOR_SLOT not in self._delivery.table.slots:
                self._delivery.keyring.use_keys(self.ack_keys)
        elif key == SHARDED_MARKER_KEY:
            # This is the last of the two markers.
            self._on_markers()
        elif key != SLOTTED_MARKER_KEY and self._migration.track(key, value):
            self._apply_to_registry_and_holds(key, value)

    def _apply_to_registry_and_holds(
        self, key: bytes, value: bytes | None, slot: int | None = None
    ) -> None:
        """Apply a committed record to the subscription registry and the retention holds.

        ``slot`` is where it is stored; None means the subscription's own slot.
        """
        registry = self._delivery.registry
        if value is not None and (found := progress_of(key, value)) is not None:
            if (of := registry.get(found[0])) is not None:
                self._holds.apply_progress(
                    SavedProgress(found[0], of.slot if slot is None else slot, *found[1:])
                )
        elif is_config(key):
            self._register_config(key, value, slot)
        elif is_group(key):
            group = None if value is None else decode_or_log("group", key, value, read_group)
            registry.put_group(key, group)

    def _register_config(self, key: bytes, value: bytes | None, slot: int | None) -> None:
        registry, number = self._delivery.registry, config_subscription_id(key)
        before, listed = registry.get(number), None
        of = None if value is None else try_decode_config(value)
        self._delivery.table.invalid.remove(number)
        if of is None and value is not None:
            assert slot is not None, "the migration skips invalid records"
            self._delivery.table.invalid.load(slot, {key: value})
        elif of is not None:
            listed = SubscriptionInfo(
                of.name,
                of.config,
                slot_of_subscription(of.name),
                of.revision,
                of.creator,
                of.has_volatile_leases,
            )
        registry.put(number, listed)
        # No extra read is needed during the initial scan, which applies progress afterwards.
        if self._holds.replace(number, listed) and self.is_scanned:
            self._holds_awaiting_progress[number] = None
            self._load_soon()
        self.on_config(number, before, listed)


def _is_not_config(record: tuple[bytes, bytes | None]) -> bool:
    return not is_config(split_key(record[0])[1])
