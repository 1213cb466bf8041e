"""Create, list, reconfigure and delete subscriptions, and wire up the delivery components.

A change takes effect when its record is appended. Callers must wait for the log to be durable
before they respond.
"""

import logging
import secrets
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from heapq import merge
from itertools import islice, takewhile
from operator import attrgetter
from typing import Final, Literal, Protocol

from sprawl._hot.consumers import QueueDriver
from sprawl._native import Engine as NativeEngine
from sprawl._native import Subscription
from sprawl.common.features import FeatureSupport
from sprawl.delivery.registry import Registry, SubscriptionInfo
from sprawl.delivery.rpc.messages import (
    CursorEntry,
    FindGroupOffsets,
    FindInterests,
    Form,
    GetLeasedBatch,
    PartitionTotals,
    RejectedLetter,
    Request,
    ReservePullId,
    Response,
)
from sprawl.delivery.rpc.router import CommitConfirmation
from sprawl.delivery.rpc.stats import SubscriptionStats, collect_stats
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.state.keyring import Keyring
from sprawl.delivery.state.records import (
    SEEK_TO_EARLIEST,
    LastSeek,
    PushBackoff,
    Records,
    Totals,
    config_key,
    slot_of_subscription,
)
from sprawl.delivery.state.redrive_topics import redrive_topics
from sprawl.delivery.subscriptions.acks import AckHandler
from sprawl.delivery.subscriptions.consumer import PulledBatch, PullOptions, not_leader_error
from sprawl.delivery.subscriptions.delegate import Delegates
from sprawl.delivery.subscriptions.factory import SubscriptionFactory
from sprawl.delivery.subscriptions.idle_expiry import IdleExpiry
from sprawl.delivery.subscriptions.invalid import InvalidSubscriptions
from sprawl.delivery.subscriptions.key_overrides import KeyOverrides
from sprawl.delivery.subscriptions.live import LiveSubscription, write_progress
from sprawl.delivery.subscriptions.loader import SubscriptionLoader
from sprawl.delivery.subscriptions.loss_forecast import LossMonitor
from sprawl.delivery.subscriptions.metrics import TICKS_PER_S, DeliveryMetrics
from sprawl.delivery.subscriptions.positions import (
    Offsets,
    PositionResolver,
    Positions,
    seek_locally,
)
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.delivery.subscriptions.scheduler import Scheduler
from sprawl.delivery.subscriptions.table import SubscriptionTable
from sprawl.delivery.subscriptions.workers import WORKER_ID_BIT, WorkerTable
from sprawl.errors import Conflict, SprawlError
from sprawl.limits import (
    FORMER_DEAD_LETTER_TOPICS_MAX,
    IDLE_CHECKS_MAX,
)
from sprawl.metrics.limit_usage import Usage
from sprawl.security.fair_share import owner_of
from sprawl.system.clock import SECOND_NS

_CONSUMER_ID_MAX: Final = WORKER_ID_BIT - 1

_log: Final = logging.getLogger("sprawl.delivery")


class InterestQueries(Protocol):
    """Serves the queries about who needs a partition's messages. Implemented by ``broker.interests``."""

    async def serve(self, query: FindInterests | FindGroupOffsets) -> object:
        """Return the result of a query. Raises Unavailable or Timeout."""


class PullIdQueries(Protocol):
    """Serves the queries about direct pulls with an id. Implemented by ``IdempotentPulls``."""

    def reserve(self, live: LiveSubscription, query: ReservePullId) -> bool:
        """Record that another node serves a pull. Return False if the pull is a repeat."""

    async def hand_over(self, query: GetLeasedBatch) -> PulledBatch:
        """End a direct pull on this node for its repeat, and return its batch."""


class Broker(FeatureSupport, Protocol):
    """The broker operations needed to handle subscription requests from other nodes."""

    @property
    def follower_commits(self) -> CommitConfirmation:
        """The commits that a follower confirms."""

    @property
    def interests(self) -> InterestQueries:
        """The interests in partitions."""

    @property
    def idempotent_pulls(self) -> PullIdQueries:
        """The pulls that have an id."""

    async def wait_durable(self) -> None:
        """Wait until all changes so far are committed. Raises Timeout."""

    async def serve_shard(self, live: LiveSubscription, request: Request) -> Response:
        """Run a request on the local partitions. Raises Unavailable or Timeout."""

    async def locate_delays(self, live: LiveSubscription) -> None:
        """Find the restored delayed messages of the local partitions, before a seek skips them."""

    async def rewind_cursor(self, entries: Sequence[CursorEntry]) -> list[CursorEntry]:
        """Return the diverged entries of local partitions, rewound. Raises Unavailable."""


class Subscriptions:
    """The entry point to this node's subscriptions. Call ``table.attach`` before serving."""

    def __init__(
        self,
        engine: NativeEngine,
        records: Records,
        *,
        now_ns: Callable[[], int],
        is_restart: bool = False,
    ) -> None:
        self._engine: Final = engine
        self.is_history_topic: Final = engine.is_history_topic
        self.subscribers: Final[dict[str, tuple[object, tuple[SubscriptionInfo, ...]]]] = {}
        """The subscriptions of recently used topics, each with the versions that they are valid for."""
        self.records: Final = records
        self._idle_expiry: Final = IdleExpiry(engine)
        self.now_ns: Final = now_ns
        self.broker: Broker | None = None
        """Set by the broker before the node starts serving."""
        self.delegates: Delegates | None = None
        """Serves the pulls and acks of other nodes' subscriptions. Set once the node has peers."""
        self.registry: Final = Registry()
        self.metrics: Final = DeliveryMetrics(now_ns)
        self.scheduler: Final = Scheduler(engine, self.metrics, now_ns)
        slots: set[int] = set()
        self.keyring: Final = Keyring(records, slots, now_ns)
        self.queues: Final = QueueDriver(engine, self.keyring.seal, self.scheduler.busy, now_ns)
        self.table: Final = SubscriptionTable(
            self.scheduler,
            self.metrics,
            self._idle_expiry,
            InvalidSubscriptions(engine),
            self.queues,
            slots,
            KeyOverrides(records),
        )
        self.acks: Final = AckHandler(self.table)
        self.losses: Final = LossMonitor(engine, has_disk=records.has_disk, now_ns=now_ns)
        self.workers: Final = WorkerTable(self.queues.native, now_ns)
        # Shards track consumers by id. A random start avoids the ids of a previous owner.
        self._last_consumer_id = secrets.randbits(31)
        self.factory: Final = SubscriptionFactory(
            engine,
            self.keyring.seal,
            self.queues,
            counters=self.metrics.counters,
            has_disk=records.has_disk,
            on_nacked=self.scheduler.store_outcomes,
        )
        self.loader: Final = SubscriptionLoader(
            self.table,
            self.factory,
            self.queues,
            self.scheduler,
            self.metrics,
            records,
            now_ns,
            is_restart=is_restart,
        )
        self.positions: Final = PositionResolver(engine, self.table, self.factory, now_ns)
        self._background_task_steps: Final = self._background_tasks()

    def __contains__(self, name: str) -> bool:
        return name in self.table.by_name

    def __len__(self) -> int:
        return len(self.table.by_name)

    def __iter__(self) -> Iterator[LiveSubscription]:
        return iter(self.table.by_name.values())

    async def stats(self, live: LiveSubscription, leases_max: int = 1) -> SubscriptionStats:
        """Collect a subscription's statistics from the leaders of all of its partitions.

        They describe up to ``leases_max`` leases of each consumer.
        """
        shards = remote_shards_of(live)
        stats = await (
            collect_stats(live, leases_max) if shards is None else shards.stats(leases_max)
        )
        stats.dead_letters += live.removed_totals.dead_letters
        stats.lost += live.removed_totals.lost
        stats.dropped += live.removed_totals.dropped
        stats.filtered += live.removed_totals.filtered
        return stats

    async def remote_totals(self, name: str, config: SubscriptionConfig) -> PartitionTotals:
        """Fetch the totals that ``put`` needs if ``config`` removes partitions of other leaders.

        Raises Unavailable or Timeout.
        """
        known = self.table.by_name.get(name)
        if known is None or not self._may_remove_partitions(known, config):
            return []
        shards = remote_shards_of(known)
        return [] if shards is None else await shards.list_totals()

    async def flush_remote_dead_letters(self, live: LiveSubscription) -> list[RejectedLetter]:
        """Make the other partition leaders publish a subscription's pending dead letters.

        Returns the rejected ones. Raises Unavailable if a leader is unreachable, and Timeout if the
        outcome is unknown.
        """
        shards = remote_shards_of(live)
        return [] if shards is None else await shards.flush_dead_letters()

    def count(self, topic: str) -> int:
        """Count the subscriptions in the cluster that list exactly this topic."""
        return self.table.topic_counts[topic] + self.registry.count(topic, self.table.slots)

    def page(
        self, prefix: str, limit: int, token: str
    ) -> tuple[list[SubscriptionInfo], str | None]:
        """List the cluster's subscriptions with ``prefix`` in name order, starting after ``token``.

        Returns up to ``limit`` entries and the next token, which is None on the last page.
        """
        first = max(prefix, f"{token}\0")
        names = self.table.names
        own = (self.table.by_name[names[at]] for at in range(bisect_left(names, first), len(names)))
        both = merge(
            (SubscriptionInfo(live.name, live.config, live.slot) for live in own),
            self.registry.listed(first, self.table.slots),
            key=attrgetter("name"),
        )
        matching = takewhile(lambda one: one.name.startswith(prefix), both)
        found = list(islice(matching, limit + 1))
        return found[:limit], found[limit - 1].name if len(found) > limit else None

    def serves(self, name: str) -> bool:
        """Return True if this node serves the slot that ``name`` hashes to."""
        return slot_of_subscription(name) in self.table.slots

    def require_local_slot(self, name: str) -> None:
        """Raise Unavailable unless this node still serves the slot of ``name``."""
        if not self.serves(name):
            raise not_leader_error()

    def require_capacity(self, name: str, config: SubscriptionConfig, creator: str) -> None:
        """Raise RateLimited if ``name`` is new, and its creator or topic has no space left."""
        if name not in self:
            total = max(len(self), len(self.registry))
            self.table.shares.require(owner_of(creator, config.topics[0]), total)

    def usage(self) -> Usage:
        """Return the usage of ``SUBSCRIPTIONS_MAX``, which applies to the whole cluster."""
        return self.table.shares.usage(max(len(self), len(self.registry)))

    def adds_topics_at_start(
        self, name: str, config: SubscriptionConfig, *, replaces: bool
    ) -> bool:
        """Return True if ``put`` would add topics, which begin at ``config.start``."""
        known = self.table.by_name.get(name)
        if known is None:
            return True
        # Patterns may now match the previous dead-letter topic, so that counts as a new topic.
        return replaces and (
            config.dead_letter != known.config.dead_letter
            or bool(set(config.topics) - set(known.config.topics))
        )

    def put(
        self,
        name: str,
        config: SubscriptionConfig,
        *,
        replaces: bool = False,
        offsets: Offsets = (),
        positions: Positions | None = None,
        is_mixed_start: bool = False,
        remote_totals: PartitionTotals | None = None,
        creator: str = "",
    ) -> Literal["created", "replaced", "same"]:
        """Create a subscription, or reconfigure it if ``replaces`` is set. Idempotent.

        A replacement keeps its progress, leases and ``creator``, and the counts of removed topics,
        for which other leaders' partitions need ``remote_totals``. New topics start at ``offsets``
        if listed there, and otherwise at ``config.start``.
        ``positions`` is the result of resolving both, which remote partitions require. With
        ``is_mixed_start``, it has some topics at ``latest`` although ``config.start`` is ``earliest``.

        Raises Conflict for a different existing configuration, RateLimited at the subscription
        limit, InvalidRequest for a configuration that cannot be stored, and Unavailable if the slot
        is remote. Nothing is changed in those cases.
        """
        self.require_local_slot(name)
        known = self.table.by_name.get(name)
        if known is None:
            self.table.invalid.require_valid(name)
        else:
            config = config.with_key_overrides(self.table.key_overrides.count(known.number))
        if known is not None and known.config == config:
            return "same"
        if known is not None and not replaces:
            raise Conflict(
                f"subscription {name[:64]!r} exists with other {_differing_fields(known.config, config)}; "
                "edit it, or repeat the request with the option replace",
                code="subscription_conflict",
            )
        self.require_capacity(name, config, creator)
        live = self.factory.create(
            secrets.randbits(64) if known is None else known.number, name, config
        )
        live.creator = creator if known is None else known.creator
        has_new = self.adds_topics_at_start(name, config, replaces=replaces)
        if has_new:
            if positions is None:
                seek_locally(live.native, config.start, self.now_ns())
                live.native.seek_in([one for one in offsets if live.native.reads(*one[:2])])
            else:
                live.native.seek_to([position for _, position in positions])
            # The offsets of a consumer group follow messages that it has consumed.
            may_skip = config.start != "earliest" or is_mixed_start
            if may_skip and not offsets:
                live.native.mark_start_positions()
            if known is not None:
                # An added topic may have been read before, so its seek count must not restart.
                live.native.set_seeks(secrets.randbits(24))
            live.positioned = _describe_start_position(
                config.start,
                self.now_ns(),
                is_new=known is None and not offsets and not is_mixed_start,
            )
        if known is not None:
            live.is_paused, live.has_volatile_leases = known.is_paused, known.has_volatile_leases
            live.positioned = live.positioned or known.positioned
            live.former_dead_letters = self._former_dead_letters(known, config.dead_letter)
            live.removed_totals = self._removed_totals(known, live, remote_totals or [])
            if config.has_same_webhook(known.config):
                live.push_backoff = known.push_backoff
        is_sharded = self.loader.can_shard if known is None else known.revision > 0
        if is_sharded:
            live = self._write_sharded(live, known, has_new=has_new)
        else:
            self._write_unsharded(live, known, has_new=has_new)
        if known is not None:
            live.outcomes = known.outcomes
            live.disconnected = known.disconnected
            live.delegated_until_s = known.delegated_until_s
            live.dead_letter_depth = known.dead_letter_depth
            known.close_as_replaced()
            self.table.remove(known)
        self.table.add(live)
        self.table.register_as_owner(live)
        return "created" if known is None else "replaced"

    def _may_remove_partitions(self, known: LiveSubscription, config: SubscriptionConfig) -> bool:
        """Return True if an edit may remove partitions."""
        # Patterns do not match the dead-letter topic.
        return config.dead_letter != known.config.dead_letter or bool(
            set(known.config.topics) - set(config.topics)
        )

    def _removed_totals(
        self, known: LiveSubscription, replacement: LiveSubscription, remote: PartitionTotals
    ) -> Totals:
        """Add the counts of the partitions that the unsharded ``replacement`` does not read."""
        if not self._may_remove_partitions(known, replacement.config):
            return known.removed_totals
        # A concurrent edit may have counted some of the remote partitions already.
        before = self._native_without_progress(known)
        by_partition = {partition: one for partition, one in remote if before.serves(partition)}
        by_partition.update(known.native.partition_totals())
        removed = (one for at, one in by_partition.items() if not replacement.native.serves(at))
        return Totals(*map(sum, zip(known.removed_totals, *removed, strict=True)))

    def _former_dead_letters(self, known: LiveSubscription, current: str) -> tuple[str, ...]:
        """Return the dead-letter topics to remember. At the limit, missing ones go first."""
        topics = [topic for topic in known.dead_letter_topics if topic != current]
        if len(topics) > FORMER_DEAD_LETTER_TOPICS_MAX:
            missing = (topic for topic in topics if self._engine.topics.get(topic) is None)
            topics.remove(next(missing, topics[0]))
        return tuple(topics)

    def pause(self, name: str, *, is_paused: bool) -> None:
        """Pause or resume delivery. Existing leases are unaffected. Raises NotFound."""
        live = self.table.get(name)
        live.is_paused = is_paused
        self.records.write(live.slot, *live.config_record())
        live.wake_unblocked_consumers()

    def note_volatile_leases(self, live: LiveSubscription) -> None:
        """Record that a consumer of an owned subscription gets leases before they are durable.

        After a crash or failover, a cancellation then allows for leases that were lost.
        """
        if live.has_volatile_leases or live.is_closed or not live.config.consumers_settle:
            return
        live.has_volatile_leases = True
        # The pull must also work while the log rejects writes.
        with suppress(SprawlError):
            self.records.write(live.slot, *live.config_record())

    def store_push_backoff(self, sender: LiveSubscription, backoff: PushBackoff) -> None:
        """Record the backoff of a webhook, for the next owner or configuration of its subscription.

        ``sender`` made the request, and may have been replaced since.
        """
        live = self.table.by_name.get(sender.name)
        if live is None or live.number != sender.number or live.push_backoff == backoff:
            return
        if live.config.has_same_webhook(sender.config):
            live.push_backoff = backoff
            # The circuit breaker still applies it while the log rejects writes.
            with suppress(SprawlError):
                self.records.write(live.slot, *live.config_record())

    def seek(
        self, name: str, start: str | Offsets, positions: Positions | None = None
    ) -> Awaitable[None] | None:
        """Move a subscription to a read's ``from`` position or to explicit offsets.

        A cursor or an offset list affects only the partitions it names. Their outstanding ack ids
        become stale. Raises NotFound or InvalidRequest without changing anything.

        Remote partitions require ``positions``, the result of resolving ``start``. If there are
        any, returns an awaitable that performs the seek and may raise Unavailable or Timeout.
        """
        live = self.table.get(name)
        if (shards := remote_shards_of(live)) is not None:
            if positions is None:
                # This node leads the partitions, but its shard has not loaded them yet.
                whole = self.factory.create(live.number, name, live.config).native
                seek_locally(whole, start, self.now_ns())
                positions = whole.seek_positions()
            self._record_seek(live, start)
            return shards.seek(positions)
        seek_locally(live.native, start, self.now_ns())
        self._record_seek(live, start)
        write_progress([live], with_leases=False)
        live.mark_busy()
        live.wake_unblocked_consumers()
        return None

    def _record_seek(self, live: LiveSubscription, start: str | Offsets) -> None:
        live.positioned = SEEK_TO_EARLIEST if start == "earliest" else LastSeek(self.now_ns())
        self.records.write(live.slot, *live.config_record())

    def delete(self, name: str) -> None:
        """Delete a subscription and drop its leases. Raises NotFound."""
        if name not in self and (number := self.table.invalid.find(name)) is not None:
            self._delete_invalid(name, number)
            return
        live = self.table.get(name)
        if live.revision:
            # Its progress is in other slots and must stay until the deletion is committed.
            self.loader.save_shard(live)
        self.table.remove(live)
        live.close_as_deleted()
        # Delete the configuration first, so that a crash cannot leave it without its progress.
        self.records.write(live.slot, config_key(live.number), None)
        self.table.key_overrides.delete_all(live.number)
        if not live.revision:
            live.native.forget(self.now_ns())
        self._delete_redrive_topics(live.slot, live.number)

    def _delete_invalid(self, name: str, number: int) -> None:
        """Delete an invalid configuration record. Its progress is removed later, as an orphan."""
        self.require_local_slot(name)
        slot = slot_of_subscription(name)
        self.records.write(slot, config_key(number), None)
        self.table.key_overrides.delete_all(number)
        # In a replicated log, the retention hold stays until the deletion is committed.
        if not self.records.is_replicated:
            self.table.invalid.remove(number)
        self._delete_redrive_topics(slot, number)

    def _delete_redrive_topics(self, slot: int, number: int) -> None:
        for topic in redrive_topics(slot, number):
            if self._engine.topics.get(topic) is not None:
                self._engine.topics.delete(topic, self.now_ns())
                # Nothing can undelete it, and its copies must not outlast an erasure.
                self._engine.topics.purge_deleted(topic, None)

    def open_consumer(
        self,
        name: str,
        form: Form,
        *,
        messages_max: int,
        bytes_max: int,
        lease_s: float | None = None,
        is_stream: bool = False,
        is_push: bool = False,
        is_prefetch: bool = False,
    ) -> tuple[LiveSubscription, PullOptions]:
        """Look up a subscription and build the pull request for a new consumer.

        ``lease_s`` defaults to the subscription's setting. Raises NotFound, or Conflict for a push
        subscription unless ``is_push`` is set.
        """
        live = self.table.get(name)
        if live.config.push is not None and not is_push:
            raise Conflict(
                f"subscription {name[:64]!r} is pushed to its endpoint and cannot be pulled",
                code="subscription_conflict",
            )
        lease_ns = live.lease_ns if lease_s is None else int(lease_s * SECOND_NS)
        return live, PullOptions(
            consumer=self.new_consumer(),
            form=form,
            messages_max=messages_max,
            bytes_max=bytes_max,
            lease_ns=lease_ns,
            is_stream=is_stream,
            is_prefetch=is_prefetch and live.config.consumers_settle,
        )

    def new_consumer(self) -> int:
        """Allocate an unused consumer id."""
        self._last_consumer_id = self._last_consumer_id % _CONSUMER_ID_MAX + 1
        return self._last_consumer_id

    def gauges(self) -> dict[str, int]:
        """Return the subscription gauges as of the last maintenance pass."""
        return {
            "subscriptions": len(self),
            "subscription_backlog": self.metrics.backlog,
            "subscription_in_flight": self.metrics.in_flight,
            "subscriptions_near_loss": self.losses.at_risk_count,
        }

    def follow_clock(self) -> None:
        """Recompute the deadlines after a step of the wall clock, also on an idle node."""
        self.scheduler.follow_clock()
        if self.queues.on_activity is not None:
            self.queues.on_activity()

    def has_work(self, within_s: float) -> bool:
        """Return whether the next ticks are needed, so that the node must not sleep that long."""
        is_large = len(self.table.loaded_subscriptions) >= IDLE_CHECKS_MAX // TICKS_PER_S
        return is_large or self.scheduler.has_work_by(self.now_ns() + int(within_s * SECOND_NS))

    def tick(self) -> bool:
        """Run a bounded amount of maintenance. Call ten times a second.

        Returns True if it should be called again after yielding to the event loop.
        """
        return self.scheduler.tick(self.table.find) or next(self._background_task_steps)

    def _write_unsharded(
        self, live: LiveSubscription, known: LiveSubscription | None, *, has_new: bool
    ) -> None:
        """Persist a subscription whose owner tracks the progress of all partitions.

        ``known`` is the instance that it replaces, if any, whose progress carries over. ``has_new``
        means that topics are added.
        """
        if known is not None:
            # The replacement treats the progress that it inherits as persisted, including its pages.
            write_progress([known], with_leases=True)
            self._inherit_progress(live, known, has_new=has_new)
        self.keyring.renew_keys()
        record = live.config_record()
        write_progress([live], with_leases=True)
        # Write the configuration last, so that a crash cannot leave it without its progress.
        self.records.write(live.slot, *record)
        if live.config.hold_retention:
            # Replicas ignored the progress that preceded the configuration.
            live.native.mark_all_dirty()
            write_progress([live], with_leases=True)

    def _inherit_progress(
        self, live: LiveSubscription, known: LiveSubscription, *, has_new: bool
    ) -> None:
        """Give an unsharded subscription the progress and leases of the one that it replaces."""
        # Include topics created in this tick, which ``known`` has not adopted yet.
        heard_of = self._native_without_progress(known).states() if has_new else ()
        for state in heard_of:
            live.native.restore(*state)
        inherits = known.config.consumers_settle and live.config.consumers_settle
        for _, partition, progress, leases in known.native.snapshot():
            if inherits:
                live.native.inherit(*partition, progress, leases)
            else:
                live.native.restore(*partition, progress)
        for state in known.native.states() if known.native.has_pending_progress else ():
            if not known.native.serves(state[:2]):
                live.native.restore(*state)

    def _write_sharded(
        self, starts: LiveSubscription, known: LiveSubscription | None, *, has_new: bool
    ) -> LiveSubscription:
        """Persist and return the next revision of a subscription tracked by partition leaders.

        ``starts`` has the new configuration and its start positions, which are written first if
        topics are added (``has_new``). ``known`` is the instance being replaced, if any.
        """
        revision = 1 if known is None else known.revision + 1
        live = self.factory.create(starts.number, starts.name, starts.config, revision)
        live.is_paused, live.positioned = starts.is_paused, starts.positioned
        live.creator, live.former_dead_letters = starts.creator, starts.former_dead_letters
        live.has_volatile_leases = starts.has_volatile_leases
        live.push_backoff, live.removed_totals = starts.push_backoff, starts.removed_totals
        self.keyring.renew_keys()
        record = live.config_record()
        if has_new:
            besides = None if known is None else self._native_without_progress(known)
            starts.native.write_starts(revision, besides, self.now_ns())
        self.records.write(live.slot, *record)
        if known is not None:
            self.loader.save_shard(known)
        return live

    def _native_without_progress(self, live: LiveSubscription) -> Subscription:
        """Create a native subscription over all of ``live``'s partitions, with no progress."""
        return self.factory.create(live.number, live.name, live.config).native

    def _background_tasks(self) -> Iterator[bool]:
        """Run the background tasks in steps. Yields True if another follows in the same tick."""
        backlogs = self.metrics.sum_backlogs(self.table.loaded_subscriptions)
        while True:
            # A standalone node keeps its log empty until the first subscription or group.
            if self.table.by_name or self.records.has_markers:
                self.keyring.renew_keys()
            self._delete_idle_subscriptions(self.now_ns())
            # An iteration of the event loop costs more than a job that has little to do.
            if len(self.table.loaded_subscriptions) >= IDLE_CHECKS_MAX // TICKS_PER_S:
                yield True
            if next(backlogs):
                yield True
            self.losses.update_predictions(self.table.loaded_subscriptions)
            yield False

    def _delete_idle_subscriptions(self, now_ns: int) -> None:
        for live in self._idle_expiry.expired(now_ns, IDLE_CHECKS_MAX // TICKS_PER_S):
            idle_s = live.config.idle_expiry_s
            _log.info("subscription %s was idle for %g s: deleted", live.name, idle_s)
            self.delete(live.name)


def _describe_start_position(start: str, now_ns: int, *, is_new: bool) -> LastSeek:
    """Describe which messages a subscription skips in topics that it starts to read."""
    if is_new and start == "earliest":
        return LastSeek(0)
    return LastSeek(now_ns, skipped_all=is_new and start == "latest")


def _differing_fields(known: SubscriptionConfig, other: SubscriptionConfig) -> str:
    """Return the comma-separated names of the fields that differ."""
    before, after = known.document(), other.document()
    names = dict.fromkeys((*before, *after))
    return ", ".join(name for name in names if before.get(name) != after.get(name))
