"""Apply the retention holds of all subscriptions to this node's replica of the log.

Retention must not delete a message until a ``hold_retention`` subscription has committed it as
settled, whichever node serves that subscription. Each hold is a native subscription that follows
committed progress and never delivers.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from sprawl._native import AckSeal, Engine, Subscription
from sprawl.common.model import Slots
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.state.ack_keys import AckKeys
from sprawl.delivery.state.inactive_shards import Rank, SavedProgress
from sprawl.delivery.state.records import Partition
from sprawl.delivery.subscriptions.factory import new_native_subscription
from sprawl.delivery.subscriptions.watcher import TopicWatch, Watcher

_PendingProgress = dict[tuple[int, Partition], tuple[Subscription, bytes]]


class _RetentionHold(NamedTuple):
    """A subscription's retention hold, with the precedence of each partition's last record."""

    listed: SubscriptionInfo
    native: Subscription
    ranks: dict[Partition, Rank]
    watch: TopicWatch


class RetentionHolds:
    """Keeps this replica from deleting messages that ``hold_retention`` subscriptions need.

    Call ``attach`` before use.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine: Final = engine
        self._watcher: Watcher | None = None
        # A throwaway key: holds never issue ack ids.
        self._ack_signer: Final = AckSeal(AckKeys.first().with_signing_key_last())
        self._by_subscription_id: Final[dict[int, _RetentionHold]] = {}
        # Progress for new topics that a hold has not adopted yet, from this tick and the previous
        # one.
        self._pending_progress: _PendingProgress = {}
        self._previous_tick_pending_progress: _PendingProgress = {}

    def attach(self, watcher: Watcher) -> None:
        """Set the watcher that reports new topics."""
        self._watcher = watcher

    def apply_progress(self, saved: SavedProgress, *, is_late: bool = False) -> None:
        """Move a subscription's retention hold, if it has one, to its committed progress.

        Ignored if a record with a higher ``SavedProgress.rank`` was applied. ``is_late`` marks a
        record from a background read, which also loses ties.
        """
        held = self._by_subscription_id.get(saved.number)
        # An older revision may be superseded by a start position in a slot that is not stored here.
        if held is None or saved.revision < held.listed.revision:
            return
        rank, known = saved.rank(held.listed.slot), held.ranks.get(saved.partition)
        if known is None or rank > known or (rank == known and not is_late):
            # The revision of an invalid record must not outrank the record that replaces it.
            is_valid = self._apply_saved_progress(held.native, saved)
            if is_valid and (rank != (0, False) or held.listed.revision):
                held.ranks[saved.partition] = rank

    def tick(self) -> None:
        """Retry progress for topics that a hold had not picked up yet. Call ten times a second."""
        due, self._previous_tick_pending_progress, self._pending_progress = (
            self._previous_tick_pending_progress,
            self._pending_progress,
            {},
        )
        for (number, partition), (native, progress) in due.items():
            # A replacement hold reads its own records.
            if (held := self._by_subscription_id.get(number)) is not None and held.native is native:
                native.follow(*partition, progress)

    def _apply_saved_progress(self, native: Subscription, saved: SavedProgress) -> bool:
        is_valid = native.follow(*saved.partition, saved.progress)
        place = saved.number, saved.partition
        self._pending_progress.pop(place, None)
        self._previous_tick_pending_progress.pop(place, None)
        if not native.serves(saved.partition) and self._engine.topics.is_known(saved.partition[0]):
            self._pending_progress[place] = native, saved.progress
        return is_valid

    def slots(self, number: int) -> Sequence[int]:
        """Return the slots that may store progress for a subscription that holds retention."""
        held = self._by_subscription_id.get(number)
        return () if held is None else (held.listed.slot, *held.native.slots)

    def revisions(self, slots: Slots) -> dict[int, int]:
        """Map the id of each holding subscription that is owned by ``slots`` to its revision."""
        holds = self._by_subscription_id.items()
        return {
            number: one.listed.revision for number, one in holds if slots >> one.listed.slot & 1
        }

    def replace(self, number: int, listed: SubscriptionInfo | None) -> bool:
        """Update the retention hold of subscription ``number`` to the configuration ``listed``.

        None removes the hold. Returns True if the caller must read its progress and pass it to
        ``apply_progress``. Sharded progress is in other slots and may have arrived before the
        configuration.
        """
        assert self._watcher is not None, "attach() must be called first"
        known = self._by_subscription_id.get(number)
        if known is not None and known.listed == listed:
            # Only the paused flag changed.
            return False
        self._by_subscription_id.pop(number, None)
        holds = listed is not None and listed.config.hold_retention
        if listed is not None and holds:
            native = new_native_subscription(
                self._engine, self._ack_signer, number, listed.slot, listed.config
            )
            native.hold()
            # An unsharded subscription rewrites all its progress when it starts to hold.
            for state in () if known is None or listed.revision else known.native.states():
                native.follow(*state)
            held = self._by_subscription_id[number] = _RetentionHold(
                listed, native, {}, TopicWatch(native)
            )
            self._watcher.watch(held.watch, _ignore_new_messages)
        if known is not None:
            self._watcher.unwatch(known.watch)
            known.native.release_hold()
        return listed is not None and holds and listed.revision > 0


def _ignore_new_messages() -> None:
    """Ignore new messages. Holds are watched only so that they adopt new topics."""
