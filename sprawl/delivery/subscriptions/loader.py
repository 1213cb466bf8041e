"""Load and unload subscriptions and shards. ``ownership`` and ``shards`` decide when."""

import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from sprawl._hot.consumers import QueueDriver
from sprawl._native import (
    SlotSet,
    progress_lacks_pages,
    progress_page_numbers,
    topic_id_text,
)
from sprawl.common.model import Slots, slot_bits, slots_of
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.rpc.messages import DELEGATION_S
from sprawl.delivery.state.inactive_shards import InactiveShards, SavedProgress
from sprawl.delivery.state.records import (
    Partition,
    Records,
    StoredSubscription,
    is_config,
    read_records,
)
from sprawl.delivery.subscriptions.factory import SubscriptionFactory
from sprawl.delivery.subscriptions.live import LiveSubscription, write_progress
from sprawl.delivery.subscriptions.metrics import DeliveryMetrics
from sprawl.delivery.subscriptions.scheduler import Scheduler
from sprawl.delivery.subscriptions.table import SubscriptionTable
from sprawl.errors import SprawlError
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.delivery")

# How long after a restart the node may still be loading leases from before it.
_RESTART_GRACE_NS: Final = 60 * SECOND_NS
# The time that such a lease has left at least, unless the subscription's leases are shorter.
_RECONNECT_GRACE_S: Final = 15


class SubscriptionLoader:
    """Loads and unloads subscriptions as this node gains and loses slots."""

    kinds: Final = ("CONFIG", "PROGRESS", "SHARD_PROGRESS", "LEASES", "PROGRESS_PAGE")

    def __init__(
        self,
        table: SubscriptionTable,
        factory: SubscriptionFactory,
        queues: QueueDriver,
        scheduler: Scheduler,
        metrics: DeliveryMetrics,
        records: Records,
        now_ns: Callable[[], int],
        *,
        is_restart: bool = False,
    ) -> None:
        self._table: Final = table
        self._factory: Final = factory
        self._queues: Final = queues
        self._scheduler: Final = scheduler
        self._metrics: Final = metrics
        self._records: Final = records
        self._now_ns: Final = now_ns
        self._restart_grace_end_ns: Final = now_ns() + _RESTART_GRACE_NS if is_restart else 0
        self.inactive: Final = InactiveShards()
        self.on_moved: Callable[[str], None] = lambda _: None
        """Receives the name of each subscription that is loaded or unloaded."""

    @property
    def can_shard(self) -> bool:
        """Whether subscription progress should be tracked by each partition's leader."""
        return self._table.new_shard_client is not None

    def load(self, slot: int, found: Mapping[bytes, bytes]) -> None:
        """Load the subscriptions that a slot owns, and its progress of those that other slots own.

        The leases of consumers that ack explicitly stay valid. A pattern that matches many
        topics takes milliseconds to load.
        """
        stored = read_records(found)
        if self._records.is_replicated:
            self.inactive.load(slot, found)
        elif len(stored) < sum(map(is_config, found)):
            # In a cluster, the record feed finds the invalid ones on every node.
            self._table.invalid.load(slot, found)
        for number, of in sorted(stored.items(), key=lambda item: item[1].name):
            shard = self._table.find(number)
            if shard is not None and shard.revision != of.revision:
                self.stop_shard(shard)
            live = self._table.find(number) or self._restore_subscription(number, of)
            live.is_paused, live.touched_ns = of.is_paused, self._now_ns()
            live.positioned, live.creator = of.positioned, of.creator
            live.former_dead_letters = of.former_dead_letters
            live.removed_totals = of.removed_totals
            live.has_volatile_leases, live.push_backoff = of.has_volatile_leases, of.push_backoff
            if live.revision:
                # The previous owner may have just granted a delegation.
                live.delegated_until_s = time.monotonic() + DELEGATION_S
            self._table.register_as_owner(live)
            if not live.revision and any(map(progress_lacks_pages, of.progress.values())):
                self._find_pages(live)
            self.on_moved(of.name)
        if stored:
            self._scheduler.start_unknown_topic_grace()

    def _find_pages(self, live: LiveSubscription) -> None:
        """Shard a subscription before it delivers, because its pages are in its partitions' slots."""
        with suppress(SprawlError):
            if self.can_shard:
                self.shard(live)
                return
        _report_missing_pages(live)

    def _restore_subscription(self, number: int, of: StoredSubscription) -> LiveSubscription:
        live = self._factory.create(number, of.name, of.config, of.revision)
        for place, state in () if of.revision else of.progress.items():
            if of.config.consumers_settle:
                is_valid = live.native.inherit(*place, state, of.leases.get(place, b""))
            else:
                is_valid = live.native.restore(*place, state)
            if not is_valid:
                _report_invalid_progress(live, place)
        self._prolong_leases(live)
        self._table.add(live)
        return live

    def _prolong_leases(self, live: LiveSubscription) -> None:
        """Give consumers time to reconnect, because they could not extend leases in a restart."""
        if (now_ns := self._now_ns()) < self._restart_grace_end_ns:
            grace_s = min(live.config.lease_s, _RECONNECT_GRACE_S)
            live.native.prolong_leases(now_ns + int(grace_s * SECOND_NS))

    def unload(self, slots: Collection[int]) -> None:
        """Stop serving ``slots``.

        In-flight state is persisted for the next leader, and consumers are told to retry.
        """
        # Append this tick's acks while the log still accepts them.
        self._queues.flush()
        self._table.remove_slots(slots)
        gone = slots_of(slots)
        # Removing names in reverse order keeps deletions from the sorted list cheap.
        owned = [
            live
            for name in reversed(self._table.names)
            if (live := self._table.by_name[name]).slot in slots
        ]
        shards = [live for live in self._table.loaded_subscriptions if live.scope & gone]
        self.write_all(dict.fromkeys((*owned, *shards)))
        scopes: dict[Slots, SlotSet] = {}
        for live in shards:
            scope = live.scope & ~gone
            if scope not in scopes:
                scopes[scope] = SlotSet(slot_bits(scope))
            self.serve(live, scope, scopes[scope], ())
        for live in owned:
            self._release_ownership(live)
        for live in shards:
            if self._table.find(live.number) is live and not (
                live.scope or self._table.is_owner(live)
            ):
                self.stop_shard(live)
        self.inactive.unload(slots)
        for live in owned:
            self.on_moved(live.name)

    def write_all(self, lives: Iterable[LiveSubscription]) -> None:
        """Append all unwritten progress for the next leader or start. A failure is only logged."""
        try:
            write_progress(list(lives), with_leases=True)
        except SprawlError as error:
            _log.warning(
                "Could not persist subscription progress; recent messages may be redelivered: %s",
                error,
            )

    def _release_ownership(self, live: LiveSubscription) -> None:
        """Give up ownership of a subscription, but keep tracking its local partitions.

        Its waiting consumers are told to retry.
        """
        self._table.remove(live)
        live.close_as_moved()
        if live.native.partitions_count and live.scope:
            shard = self._factory.wrap(
                live.number, live.name, live.config, live.native, live.revision
            )
            shard.scope, shard.creator = live.scope, live.creator
            shard.outcomes = live.outcomes
            self._table.add(shard)

    def create_shard(self, number: int, listed: SubscriptionInfo) -> LiveSubscription:
        """Load subscription ``number``, owned by another node, to track its local partitions.

        ``listed`` is its committed configuration. It has no partitions until ``serve`` is called.
        """
        live = self._factory.create(number, listed.name, listed.config, listed.revision)
        live.creator = listed.creator
        self._table.add(live)
        return live

    def serve(
        self,
        live: LiveSubscription,
        slots: Slots,
        scope: SlotSet,
        states: Sequence[tuple[Partition, bytes, bytes | None]],
    ) -> None:
        """Set the slots whose partitions a subscription delivers from on this node.

        ``slots`` and ``scope`` are the same set in Python and native form. Newly served partitions
        resume from the (partition, progress, leases) entries in ``states``.
        """
        count = live.native.partitions_count
        invalid = live.native.serve(scope, states)
        # The owner's slot also has progress of partitions that other nodes lead, without its pages.
        for partition in filter(live.native.serves, invalid):
            _report_invalid_progress(live, partition)
        if any(live.native.serves(at) and progress_lacks_pages(state) for at, state, _ in states):
            _report_missing_pages(live)
        live.scope = slots
        if states:
            live.loaded_ns = self._now_ns()
            self._prolong_leases(live)
        if live.native.has_pending_progress:
            self._scheduler.start_unknown_topic_grace()
        if live.native.partitions_count != count or live.native.has_pending_progress:
            live.mark_busy()
            live.wake_unblocked_consumers()

    def stop_shard(self, live: LiveSubscription) -> None:
        """Unload this node's part of a subscription, saving its progress so that it can resume."""
        self.save_shard(live)
        self._table.remove(live)
        live.close_as_stopped()

    def save_shard(self, live: LiveSubscription) -> None:
        """Persist a subscription's local progress, and keep a copy in ``inactive`` to resume."""
        self.write_all([live])
        self.inactive.put(
            SavedProgress(live.number, slot, partition, live.revision, progress, leases)
            for slot, partition, progress, leases in live.native.snapshot()
        )

    def shard(self, live: LiveSubscription) -> None:
        """Move a subscription's progress tracking to its partitions' leaders, once committed.

        Raises SprawlError if the log rejects the records.
        """
        write_progress([live], with_leases=True)
        self._records.write(live.slot, *live.config_record(revision=1))
        # The shards read the progress records from the owner's slot, but not the pages.
        self.inactive.put(
            SavedProgress(live.number, slot, partition, 0, progress, leases)
            for slot, partition, progress, leases in live.native.snapshot()
            if progress_page_numbers(progress)
        )
        self._metrics.retire(live)
        live.in_flight_count = 0
        live.native.release_hold()
        live.switch_revision(self._factory.create_native(live.number, live.name, live.config, 1), 1)
        if live.config.hold_retention:
            live.native.hold()
        self._table.connect_shards(live)


def _report_missing_pages(live: LiveSubscription) -> None:
    _log.error(
        "Progress pages of subscription %s are missing. It redelivers the affected partitions from "
        "their oldest unsettled message",
        live.name,
    )


def _report_invalid_progress(live: LiveSubscription, partition: Partition) -> None:
    _log.error(
        "The progress record of subscription %s in partition %d of topic id %s is invalid. That "
        "partition delivers nothing until a seek sets its position",
        live.name,
        partition[1],
        topic_id_text(partition[0]),
    )
