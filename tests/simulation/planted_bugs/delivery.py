"""Bugs in subscriptions and their shards."""

import asyncio
import dataclasses
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from sprawl._hot.consumers import QueueDriver
from sprawl.common.model import slots_of
from sprawl.delivery.ownership import Ownership
from sprawl.delivery.record_feed import CommittedRecords, RecordFeed
from sprawl.delivery.shards import lifecycle
from sprawl.delivery.shards.retention_holds import RetentionHolds
from sprawl.delivery.shards.service import LocalShards
from sprawl.delivery.state import records
from sprawl.delivery.state.inactive_shards import SavedProgress
from sprawl.delivery.state.reader import RecordReader
from sprawl.delivery.subscriptions import factory, manager
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.loader import SubscriptionLoader
from sprawl.delivery.subscriptions.remote_shards import RemoteShards
from sprawl.delivery.subscriptions.table import SubscriptionTable
from tests.simulation.planted_bugs.bug import PlantedBug


def _progress_lost() -> None:
    """No subscription stores its progress."""

    class Buggy(QueueDriver):
        def write(self, *_: object, **__: object) -> None:
            pass

    _ack_unwritten()
    manager.QueueDriver = Buggy


def _ack_before_commit() -> None:
    """Subscription requests are confirmed before they are committed."""
    attach = SubscriptionTable.attach

    class EarlyWatcher:
        def __init__(self, watcher: Any) -> None:
            self._watcher = watcher

        def __getattr__(self, name: str) -> Any:
            return getattr(self._watcher, name)

        def when_synced(self, mark: int, callback: Callable[[bool], None], _: bool) -> None:
            self._watcher.when_synced(mark, lambda _: None)
            callback(True)

    SubscriptionTable.attach = lambda self, watcher: attach(self, EarlyWatcher(watcher))


def _ack_unwritten() -> None:
    """Consumer acks are confirmed without a progress write."""
    open_queue = LiveSubscription.open

    def buggy(self: LiveSubscription) -> None:
        self.settings = self.settings._replace(stores_progress=False)
        open_queue(self)

    def never(_self: LiveSubscription, **_: bool) -> asyncio.Future[None]:
        written = asyncio.get_running_loop().create_future()
        written.set_result(None)
        return written

    LiveSubscription.open, LiveSubscription.write_soon = buggy, never


def _progress_not_restored() -> None:
    """A subscription's new owner loads its configuration but not its progress."""
    load = SubscriptionLoader.load

    def buggy(self: SubscriptionLoader, slot: int, found: Mapping[bytes, bytes]) -> None:
        rest = {
            key: value
            for key, value in found.items()
            if not records.parse_unsharded_progress_key(key)
        }
        load(self, slot, rest)

    SubscriptionLoader.load = buggy


def _served_from_windows() -> None:
    """A new leader ignores committed subscription records that are not sealed yet."""
    RecordReader._unsealed_records = lambda _: {}


def _in_flight_settled() -> None:
    """A node acks all in-flight messages when it releases a subscription."""
    unload = SubscriptionLoader.unload

    def buggy(self: SubscriptionLoader, slots: Collection[int]) -> None:
        for live in self._table.loaded_subscriptions:
            if live.scope & slots_of(slots) if live.revision else live.slot in slots:
                for consumer, _, _ in live.native.in_flight_by_consumer():
                    live.native.ack_all(consumer)
        unload(self, slots)

    SubscriptionLoader.unload = buggy


def _leases_unwritten() -> None:
    """A node does not write its latest leases when it releases a subscription."""
    unload, write_all = SubscriptionLoader.unload, SubscriptionLoader.write_all

    def buggy(self: SubscriptionLoader, slots: Collection[int]) -> None:
        SubscriptionLoader.write_all = lambda *_: None
        unload(self, slots)
        SubscriptionLoader.write_all = write_all

    SubscriptionLoader.unload = buggy
    Ownership.write_progress = lambda _: None


def _order_not_restored() -> None:
    """A reloaded subscription loses key ordering."""
    new_native_subscription = factory.new_native_subscription
    made: set[int] = set()

    def unordered(engine: Any, seal: Any, number: int, slot: Any, config: Any, *more: Any) -> Any:
        if number in made:
            config = dataclasses.replace(config, order="none")
        made.add(number)
        return new_native_subscription(engine, seal, number, slot, config, *more)

    factory.new_native_subscription = unordered


def _starts_win() -> None:
    """Within one revision, the owner's start record overrides a shard's progress."""
    SavedProgress.rank = lambda self, name_slot: (self.revision, self.slot == name_slot)


def _revision_ignored() -> None:
    """A shard's progress overrides a later revision that resets it."""
    SavedProgress.rank = lambda self, name_slot: (self.slot != name_slot, bool(self.revision))


def _part_answers_early() -> None:
    """A shard confirms an ack or a seek before it is committed."""

    async def buggy(_self: LocalShards, *_: object) -> list[object]:
        return []

    LocalShards.await_commit = buggy


def _parts_unused() -> None:
    """A slot that contains only shard progress is treated as empty."""
    go_on = RecordFeed._apply

    def buggy(self: RecordFeed, committed: CommittedRecords) -> None:
        for key, value in committed:
            slot, rest = records.split_key(key)
            is_new = slot not in self.used_slots
            go_on(self, [(key, value)])
            if is_new and slot is not None and rest[:1] in (b"q", b"l"):
                self.used_slots.remove(slot)

    RecordFeed._apply = buggy


def _leases_not_inherited() -> None:
    """A partition's new leader redelivers in-flight messages immediately."""
    lifecycle._inherits_leases = lambda *_: False


def _part_not_asked_again() -> None:
    """The owner does not poll a shard again when a lease expires there."""
    RemoteShards._schedule_poll = lambda *_: None


def _shares_ignored() -> None:
    """Messages in flight on other nodes do not count against a stream's credit."""
    RemoteShards.in_flight = lambda *_: (0, 0)


def _holders_left_behind() -> None:
    """Retention holds do not follow the progress of shards."""
    follow = RetentionHolds.apply_progress

    def buggy(self: RetentionHolds, kept: SavedProgress, **named: bool) -> None:
        if not kept.revision:
            follow(self, kept, **named)

    RetentionHolds.apply_progress = buggy


BUGS: Final = {
    "progress-lost": PlantedBug(_progress_lost, "restart_keeps_progress", "the consumer gets"),
    "ack-before-commit": PlantedBug(_ack_before_commit, "stalled_syncs", "G4"),
    "ack-unwritten": PlantedBug(_ack_unwritten, "stalled_syncs", "G4.*prepare_ack"),
    "part-answers-early": PlantedBug(_part_answers_early, "stalled_syncs", "G4.*prepare_ack"),
    "progress-not-restored": PlantedBug(
        _progress_not_restored, "restart_keeps_progress", "the consumer gets"
    ),
    "served-from-windows": PlantedBug(
        _served_from_windows, "restarts_keep_progress", "the consumer gets"
    ),
    "in-flight-settled": PlantedBug(
        _in_flight_settled, "restarts_keep_progress", "the consumer gets"
    ),
    "leases-unwritten": PlantedBug(
        _leases_unwritten, "transfer_keeps_new_leases", "the consumer gets"
    ),
    "order-not-restored": PlantedBug(
        _order_not_restored, "restarts_keep_progress", "the consumer gets"
    ),
    "starts-win": PlantedBug(_starts_win, "restarts_keep_progress", "the consumer gets"),
    "parts-unused": PlantedBug(_parts_unused, "restarts_keep_progress", "the consumer gets"),
    "leases-not-inherited": PlantedBug(
        _leases_not_inherited, "restarts_keep_progress", "the consumer gets"
    ),
    "revision-ignored": PlantedBug(
        _revision_ignored, "readded_topic_starts_again", "the consumer gets"
    ),
    "part-not-asked-again": PlantedBug(
        _part_not_asked_again, "lease_expiry_wakes_a_pull", "attempt"
    ),
    "shares-ignored": PlantedBug(_shares_ignored, "stream_credit_spans_leaders", "credit for 3"),
    "holders-left-behind": PlantedBug(
        _holders_left_behind, "retention_hold_follows_acks", "removes only"
    ),
}
