"""Start, reload and clean up the shards of the partitions that this node leads.

A shard serves a partition only under a committed revision, with all committed progress loaded.
That includes the start positions in the owner's slot, which the shard requests from the owner.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from sprawl._native import SlotSet
from sprawl.common.model import Slots, slot_bits
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.rpc.messages import STARTS_BATCH_MAX, ReadStarts
from sprawl.delivery.rpc.router import ShardRouter, query_leader
from sprawl.delivery.state.inactive_shards import Saved, SavedProgress, effective_progress
from sprawl.delivery.state.records import Records, progress_prefixes
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import SprawlError
from sprawl.system.clock import SECOND_NS

ReadProgress = Callable[[Iterable[int], Sequence[bytes]], Awaitable[list[SavedProgress]]]
"""Reads the committed progress records with the given key prefixes from the given slots."""


StartPositions = dict[int, tuple[int, list[SavedProgress]]]
"""By subscription id, its committed revision and the progress records in its owner's slot."""


class ShardLifecycle:
    """Keeps this node's shards in step with committed configurations and slot leadership.

    ``apply_commits`` applies newly committed records, and ``load_soon`` schedules a call to ``load``.
    """

    def __init__(
        self,
        delivery: Subscriptions,
        records: Records,
        router: ShardRouter,
        *,
        read: ReadProgress,
        apply_commits: Callable[[], None],
        load_soon: Callable[[], None],
    ) -> None:
        self._delivery: Final = delivery
        self._records: Final = records
        self._router: Final = router
        self._read_progress: Final = read
        self._apply_commits: Final = apply_commits
        self._load_soon: Final = load_soon
        # Subscriptions to load, and deleted subscriptions with their owner slots.
        self._load_queue: Final[dict[int, None]] = {}
        self._cleanup_queue: Final[dict[int, int]] = {}
        # Subscriptions that wait for start positions, by owner. Each queue has its own task, so
        # an unreachable owner delays only its own subscriptions.
        self._awaiting_starts_by_owner: Final[dict[str | None, dict[int, None]]] = {}
        self._retry_queue: Final[dict[int, None]] = {}
        self._retry_ns = 0
        # When this node last gained slots, and the subscriptions whose leases that may have lost.
        self._slots_added_ns = 0
        self._recovering: set[int] = set()
        self._changed: Final = asyncio.Event()

    async def wait_for_change(self) -> None:
        """Wait until a shard is loaded or a configuration changes."""
        await self._changed.wait()

    def _notify_changed(self) -> None:
        self._changed.set()
        self._changed.clear()

    def tick(self) -> None:
        """Retry the shards whose owner was unavailable, at most once a second."""
        if self._retry_queue and (now_ns := self._delivery.now_ns()) >= self._retry_ns:
            self._retry_ns = now_ns + SECOND_NS
            self._load_queue.update(self._retry_queue)
            self._retry_queue.clear()
            self._load_soon()

    def config_changed(
        self, number: int, before: SubscriptionInfo | None, listed: SubscriptionInfo | None
    ) -> None:
        """Stop or reload this node's part of subscription ``number`` after a committed change.

        ``before`` is the old configuration, or None if there was none. ``listed`` is the new one,
        or None after a deletion.
        """
        delivery = self._delivery
        live = delivery.table.find(number)
        is_old = live is not None and (listed is None or listed.revision != live.revision)
        if live is not None and is_old and not delivery.table.is_owner(live):
            delivery.loader.stop_shard(live)
        if listed is None and before is not None and before.revision:
            self._cleanup_queue[number] = before.slot
            self._load_soon()
        elif listed is not None and (live is not None or number in delivery.loader.inactive):
            self.request_load(number)
        self._notify_changed()

    def slots_added(self) -> None:
        """Queue all sharded subscriptions for reloading after this node gained slots."""
        # A new leader cannot tell a failover from a transfer.
        self._slots_added_ns = self._delivery.now_ns()
        self._recovering = self._delivery.registry.with_volatile_leases()
        self.slots_removed()
        self._load_queue.update(
            dict.fromkeys(
                live.number for live in self._delivery.table.loaded_subscriptions if live.revision
            )
        )

    def slots_removed(self) -> None:
        """Queue inactive shards for reloading after this node lost slots.

        If this node had an uncommitted change as owner, its shard resumes the committed revision.
        """
        self._load_queue.update(dict.fromkeys(self._delivery.loader.inactive))

    def request_load(self, number: int) -> None:
        """Queue the shard of subscription ``number`` for loading."""
        self._load_queue[number] = None
        self._load_soon()

    async def load(self) -> None:
        """Load local progress for the queued subscriptions, and clean up deleted ones.

        Raises LogDamaged if their records are unreadable.
        """
        while self._load_queue:
            numbers = _take_batch(self._load_queue)
            self._load_shards(numbers, await self.read_starts(filter(self._needs_starts, numbers)))
        while self._cleanup_queue:
            await self._delete_progress(*self._cleanup_queue.popitem())

    async def read_starts(self, numbers: Iterable[int]) -> StartPositions:
        """Read the start positions of the subscriptions among ``numbers`` that this node owns."""
        registry, slots = self._delivery.registry, self._delivery.table.slots
        owned = {n: one for n in numbers if (one := registry.get(n)) and one.slot in slots}
        prefixes = [prefix for number in owned for prefix in progress_prefixes(number)]
        starts: StartPositions = {number: (one.revision, []) for number, one in owned.items()}
        for saved in await self._read_progress({one.slot for one in owned.values()}, prefixes):
            if saved.slot == owned[saved.number].slot:
                starts[saved.number][1].append(saved)
        # The records just read may belong to a revision that has not been applied yet.
        self._apply_commits()
        return {
            number: starts[number]
            for number, one in owned.items()
            if one.slot in slots and registry.get(number) == one
        }

    def _load_shards(
        self, numbers: Iterable[int], starts: StartPositions, *, is_remote: bool = False
    ) -> None:
        """Serve the shards that have their start positions, and request those of the others."""
        table = self._delivery.table
        scope = SlotSet(slot_bits(table.served))
        for number in numbers:
            if (listed := self.config_to_serve(number)) is None:
                continue
            revision, saved = starts.get(number, (0, []))
            is_owner = listed.slot in table.slots
            if not self._needs_starts(number):
                self._start_shard(number, listed, (), table.served, scope)
            # A previous owner's response may lack the last progress in the slot that moved here.
            elif revision == listed.revision and not (is_remote and is_owner):
                self._start_shard(number, listed, saved, table.served, scope)
            elif is_owner:
                self.request_load(number)
            elif is_remote:
                self._retry_queue[number] = None
            else:
                self._request_starts(number, listed.slot)

    def _request_starts(self, number: int, slot: int) -> None:
        (owner,) = self._router.leaders(1 << slot)
        if owner in self._awaiting_starts_by_owner:
            self._awaiting_starts_by_owner[owner][number] = None
        else:
            self._awaiting_starts_by_owner[owner] = {number: None}
            self._router.spawn(self._fetch_starts(owner))

    async def _fetch_starts(self, owner: str | None) -> None:
        queue = self._awaiting_starts_by_owner[owner]
        try:
            while numbers := _take_batch(queue):
                try:
                    starts = await query_leader(
                        self._router, owner, 0, ReadStarts(numbers), StartPositions
                    )
                except SprawlError:
                    self._retry_queue.update(dict.fromkeys((*numbers, *queue)))
                    return
                self._apply_commits()
                self._load_shards(numbers, starts, is_remote=True)
        finally:
            del self._awaiting_starts_by_owner[owner]

    def config_to_serve(self, number: int) -> SubscriptionInfo | None:
        """Return the committed configuration of subscription ``number`` if it should run here."""
        delivery = self._delivery
        listed, live = delivery.registry.get(number), delivery.table.find(number)
        if listed is None or not listed.revision or not delivery.table.slots:
            return None
        if live is None:
            # If this node is the owner, it has just deleted the subscription.
            return None if listed.slot in delivery.table.slots else listed
        return listed if live.revision == listed.revision else None

    def _needs_starts(self, number: int) -> bool:
        live = self._delivery.table.find(number)
        if live is None or not live.scope or number in self._delivery.loader.inactive:
            return True
        return bool(
            int.from_bytes(live.native.remote_slots, "little") & self._delivery.table.served
        )

    def _start_shard(
        self,
        number: int,
        listed: SubscriptionInfo,
        starts: Iterable[SavedProgress],
        served: Slots,
        scope: SlotSet,
    ) -> None:
        inactive = self._delivery.loader.inactive
        live = self._delivery.table.find(number) or self._delivery.loader.create_shard(
            number, listed
        )
        progress = effective_progress((*starts, *inactive.of(number)), listed.slot)
        added = [saved for saved in progress if not live.native.serves(saved.partition)]
        inherits = _inherits_leases(live)
        states = [
            (one.partition, inactive.with_pages(one), one.leases if inherits else None)
            for one in added
        ]
        partitions_count = live.native.partitions_count
        self._delivery.loader.serve(live, served, scope, states)
        if number in self._recovering and live.native.partitions_count > partitions_count:
            live.mark_recovered(self._slots_added_ns)
        inactive.take(number, lambda saved: live.native.serves(saved.partition))
        if any(_needs_progress_rewrite(live, saved) for saved in added):
            live.native.mark_all_dirty()
            live.write_soon()
        self._notify_changed()

    async def _delete_progress(self, number: int, name_slot: int) -> None:
        """Write tombstones for a deleted subscription's progress in this node's slots.

        ``number`` is its id, and ``name_slot`` the slot that its name hashes to.
        """
        if number in self._delivery.table.invalid.by_id:
            return
        found = self._delivery.loader.inactive.take(number)
        if name_slot in self._delivery.table.slots:
            found += await self._read_progress([name_slot], progress_prefixes(number))
        self._write_tombstones(found)

    def delete_orphaned_progress(self, is_known: Callable[[int], bool]) -> None:
        """Delete progress of unknown subscriptions and topics. The node must be fully caught up.

        ``is_known`` returns whether a topic id exists or was deleted only recently.
        """
        delivery = self._delivery
        for number in delivery.loader.inactive:
            if number in delivery.table.invalid.by_id:
                continue
            is_gone = delivery.registry.get(number) is None and delivery.table.find(number) is None
            inactive = delivery.loader.inactive
            self._write_tombstones(
                inactive.take(number)
                if is_gone
                else inactive.take(number, lambda saved: not is_known(saved.partition[0]))
            )

    def _write_tombstones(self, found: Iterable[Saved]) -> None:
        by_slot: dict[int, dict[bytes, None]] = {}
        for saved in found:
            by_slot.setdefault(saved.slot, {}).update(dict.fromkeys(saved.record_keys()))
        for slot in sorted(by_slot.keys() & self._delivery.table.slots):
            # If the log is full, the slot's next leader cleans up instead.
            with suppress(SprawlError):
                self._records.write_all(slot, list(by_slot[slot].items()))


def _take_batch(queue: dict[int, None]) -> list[int]:
    numbers = list(islice(queue, STARTS_BATCH_MAX))
    for number in numbers:
        del queue[number]
    return numbers


def _inherits_leases(live: LiveSubscription) -> bool:
    """Whether the leases that a partition's previous leader granted stay valid."""
    return live.config.consumers_settle


def _needs_progress_rewrite(live: LiveSubscription, saved: SavedProgress) -> bool:
    """Return True if a partition's progress must be written to its own slot without waiting for an ack.

    That applies to unsharded progress, and to any that the slot's replicas need for a hold.
    """
    is_current = saved.rank(live.slot) >= (live.revision, True)
    is_needed = not saved.revision or (live.config.hold_retention and not is_current)
    return is_needed and live.native.serves(saved.partition)
