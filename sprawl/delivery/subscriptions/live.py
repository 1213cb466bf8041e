"""A loaded subscription and the consumers waiting on it.

Waiting consumers are served in FIFO order. Nothing is delivered to a consumer that has stopped
waiting. At most one disk read is in progress per subscription.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, Never, Protocol

from sprawl._native import Subscription, topic_id_text, write_progress
from sprawl.common.model import Slots
from sprawl.common.native_types import DeliveryGap
from sprawl.delivery.rpc.messages import Directive
from sprawl.delivery.rpc.outcomes import Outcomes
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.state.records import (
    NO_BACKOFF,
    NO_TOTALS,
    LastSeek,
    config_record,
    slot_of_subscription,
)
from sprawl.delivery.subscriptions.consumer import (
    Outlet,
    PulledBatch,
    PullOptions,
    PullProgress,
    Waiter,
    changed_error,
    not_leader_error,
)
from sprawl.delivery.subscriptions.rate_limiter import RateLimiter
from sprawl.delivery.subscriptions.watcher import TopicWatch, Watcher
from sprawl.errors import NotFound, SprawlError, Unavailable
from sprawl.limits import DISK_READ_S_MAX, SHARD_SLOW_PULL_S
from sprawl.predictor.loss import Loss
from sprawl.system.clock import SECOND_NS

NEVER_NS: Final = (1 << 63) - 1
"""A deadline that never arrives."""


class ShardClient(Protocol):
    """A subscription's access to its shards: its state on the other partition leaders.

    Implemented by ``remote_shards.RemoteShards``.
    """

    @property
    def may_have_messages(self) -> bool:
        """Whether another partition leader may have deliverable messages."""

    @property
    def due_ns(self) -> int:
        """When ``expire_leases`` should next run."""

    def expire_leases(self, now_ns: int) -> None:
        """Handle remote leases and retry delays that have ended by ``now_ns``."""

    def follow_clock(self) -> None:
        """Refresh the deadlines that the other leaders have reported, after a clock step."""

    def invalidate(self, slots: Slots) -> None:
        """Discard cached delivery state for slots whose leader has changed."""

    def check_leases(self, done: Callable[[int], None]) -> None:
        """Pass the end of the last lease at the other leaders to ``done``, once they respond."""

    def coordinate(self) -> None:
        """Apply cross-partition constraints, such as key order, locally before a pull."""

    def in_flight(self, consumer: int) -> tuple[int, int]:
        """Return a consumer's unacked messages and bytes at the other partition leaders."""

    async def take(self, options: PullOptions, *, poll_all: bool) -> PulledBatch | None:
        """Lease available messages from local and remote partitions, or return None.

        ``poll_all`` also queries the leaders that are not known to have messages.
        """


class _WaitingTask(asyncio.Future[bool]):
    """A ``Waiter`` that a task can await."""

    def __init__(self, options: PullOptions, outlet: Outlet | None) -> None:
        super().__init__()
        self.pull_options: Final = options
        self.outlet: Final = outlet


class LiveSubscription:
    """A subscription that is loaded on this node. ``number`` is its id.

    On the subscription's owner it serves consumers. On any other node it is a shard, which tracks
    only the partitions that the node leads.
    """

    def __init__(
        self,
        number: int,
        name: str,
        config: SubscriptionConfig,
        native: Subscription,
        busy: set[LiveSubscription],
        counters: dict[str, int],
        now_ns: Callable[[], int],
        revision: int = 0,
        *,
        write_leases: Callable[[LiveSubscription], object],
    ) -> None:
        """Wrap ``native``, the subscription's Rust state machine.

        The subscription adds itself to the scheduler's ``busy`` set when used, and updates the
        node's metric ``counters``. ``revision`` is its configuration version if sharded, else 0.
        ``write_leases`` schedules a write of its leases.
        """
        self.number: Final = number
        self.name: Final = name
        self.slot: Final = slot_of_subscription(name)
        self.config: Final = config
        self.native = native
        self.revision = revision
        """Nonzero if sharded. ``native`` then serves only the slots in ``scope``."""
        self.scope: Slots = 0
        self.shards: ShardClient | None = None
        self.delegated_until_s = 0.0
        """On the owner: the monotonic time until which other nodes may serve pulls and acks."""
        self.delegate: object = None
        """On another node: the ``delegate.Delegate`` that does so."""
        self.directive: Directive | None = None
        """On another node: the constraints that the owner sent with its last pull."""
        self.rate_limiter: RateLimiter | None = None
        """Set on the owner of a subscription with ``max_rate``."""
        # On a shard: stalled consumers not yet reported to the owner.
        self.stalled_consumers: Final[set[int]] = set()
        self._due_for_maintenance = busy
        self._counters = counters
        self._write_leases = write_leases
        self._now_ns = now_ns
        self._watcher: Watcher | None = None
        self._watch_target: Subscription | TopicWatch = native
        self._waiters: deque[Waiter] = deque()
        # Consumers at their in-flight limit, waiting for acks instead of new messages.
        self._awaiting_credit: dict[_WaitingTask, None] = {}
        # When each kind of dead-letter problem may be logged again.
        self.muted_until_ns: Final[dict[str, int]] = {}
        # Parsed pull requests and wait times, cached by body.
        self.parsed_pull_cache: Final[dict[bytes, tuple[PullOptions, float]]] = {}
        self.is_paused = False
        self.positioned: LastSeek | None = None
        # The name of the principal that created it. Empty if authentication was off.
        self.creator = ""
        # The dead-letter topics of earlier configurations, oldest first.
        self.former_dead_letters: tuple[str, ...] = ()
        # Whether a consumer has pulled without waiting for its leases to be durable.
        self.has_volatile_leases = False
        self.push_backoff = NO_BACKOFF
        # The counts of the partitions that edits have removed, whose progress is gone.
        self.removed_totals = NO_TOTALS
        self._is_reading_disk = False
        self._is_scan_scheduled = False
        self._is_drained = False
        # The last pull found nothing and nothing has arrived since. Stays False at the in-flight
        # limit, so that every blocked pull is counted.
        self._was_last_pull_empty = False
        # New-record notifications are suspended because no consumer is waiting.
        self._are_notifications_paused = False
        self._last_blocked_pull_count = 0
        self._persisted_lost_count = 0
        self._disk_read_done: asyncio.Future[None] | None = None
        # Close callbacks of streaming and WebSocket consumers, by consumer id.
        self.connections: Final[dict[int, Callable[[], object]]] = {}
        # Number of consumers disconnected for stalling.
        self.disconnected = 0
        # The in-flight count last added to the node's gauge.
        self.in_flight_count = 0
        # On the owner: the last count of dead letters that are neither redriven nor purged.
        self.dead_letter_depth = 0
        # The predicted next message loss if consumers make no progress.
        self.loss: Loss | None = None
        # Time of the last pull or acknowledgement.
        self.touched_ns = now_ns()
        # Time of the last disk read, which a request for statistics can also cause.
        self.page_read_ns = 0
        # When stored progress, which can include leases, was last loaded.
        self.loaded_ns = self.touched_ns
        self.outcomes = Outcomes()
        self._close_error: Callable[[], SprawlError] | None = None
        self._closed_event = asyncio.Event()

    @property
    def consumers_count(self) -> int:
        """The number of waiting consumers."""
        return len(self._waiters) + len(self._awaiting_credit)

    @property
    def has_idle_consumer(self) -> bool:
        """Whether a consumer waits that could accept a message now."""
        return bool(self._waiters)

    @property
    def is_open(self) -> bool:
        """Whether the subscription can deliver: it is neither paused nor closed."""
        return self._close_error is None and not self.is_paused

    @property
    def is_throttled(self) -> bool:
        """Whether ``max_rate`` allows no delivery now. A waiter is woken when that ends."""
        return self.rate_limiter is not None and self.rate_limiter.is_throttled

    @property
    def is_closed(self) -> bool:
        """Whether this instance was deleted, replaced or moved to another node."""
        return self._close_error is not None

    @property
    def dead_letter_topics(self) -> tuple[str, ...]:
        """The topics that may have the subscription's dead letters. The current one is last."""
        return (*self.former_dead_letters, self.config.dead_letter)

    @property
    def is_exhausted(self) -> bool:
        """Whether the last pull returned everything available on this node."""
        return not (self.native.more or self._is_reading_disk or self.native.want is not None)

    @property
    def due_ns(self) -> int:
        """When ``expire_leases`` should next run."""
        due_ns = self.native.due_ns
        return due_ns if self.shards is None else min(due_ns, self.shards.due_ns)

    def config_record(self, revision: int = 0) -> tuple[bytes, bytes]:
        """Return the key and value of the subscription's configuration record.

        A nonzero ``revision`` overrides the current configuration version.
        """
        return config_record(
            self.number,
            self.name,
            self.config,
            is_paused=self.is_paused,
            revision=revision or self.revision,
            positioned=self.positioned,
            creator=self.creator,
            former_dead_letters=self.former_dead_letters,
            has_volatile_leases=self.has_volatile_leases,
            push_backoff=self.push_backoff,
            removed_totals=self.removed_totals,
        )

    def connected_consumers(self) -> list[int]:
        """Return the consumer id of each stream and of each waiting batch pull."""
        waiting = (waiter.pull_options.consumer for waiter in self._waiters)
        return [*self.connections, *(one for one in waiting if one not in self.connections)]

    def now_ns(self) -> int:
        """Return the node time."""
        return self._now_ns()

    def mark_recovered(self, since_ns: int) -> None:
        """Note that the leases granted just before a failure at ``since_ns`` may have been lost."""
        now_ns, until_ns = self._now_ns(), since_ns + int(self.config.lease_s * SECOND_NS)
        if now_ns < until_ns and self.config.consumers_settle:
            self.native.mark_recovered(now_ns, until_ns)

    def mark_busy(self) -> None:
        """Schedule the subscription for maintenance in the next tick."""
        self._due_for_maintenance.add(self)

    def switch_revision(self, native: Subscription, revision: int) -> None:
        """Switch to the Rust state machine of a new ``revision``, keeping consumers connected."""
        assert self._watcher is not None, "attach() must be called first"
        self.native, self.revision, self.scope = native, revision, 0
        self.attach(self._watcher)
        self.wake_unblocked_consumers()

    def attach(self, watcher: Watcher) -> None:
        """Register with the watcher for new topics and, if it can have consumers, new records."""
        if self._watcher is not None:
            self._watcher.unwatch(self._watch_target)
        self._watcher = watcher
        self._are_notifications_paused = False
        is_shard = self.revision and self.shards is None
        self._watch_target = TopicWatch(self.native) if is_shard else self.native
        watcher.watch(self._watch_target, self.wake)

    def take(self, options: PullOptions) -> PulledBatch | None:
        """Lease local messages without waiting. Returns None if none may be delivered now."""
        now_ns = self.touched_ns = self._now_ns()
        if self.is_paused or self._close_error is not None:
            return None
        if self.native.due_ns <= now_ns:
            # The native pull would expire leases too, but without reporting stalled consumers.
            self.expire_leases()
        messages_max, bytes_max = self.credit(options)
        if (limiter := self.rate_limiter) is not None:
            messages_max = min(messages_max, limiter.allowance())
        if messages_max <= 0 or bytes_max <= 0:
            return None
        self._due_for_maintenance.add(self)
        if self.shards is not None:
            self.shards.coordinate()
        data = self.native.pull(
            options.form,
            messages_max,
            bytes_max,
            options.lease_ns,
            options.consumer,
            now_ns,
            options.is_prefetch,
        )
        if data is None:
            return None
        if limiter is not None:
            limiter.spend(self.native.messages)
        if self.native.needs_commit and self.config.consumers_settle:
            # A crash that loses this lease would let two jobs with one key run together.
            self._write_leases(self)
        gaps = self.native.take_gaps()
        batch = PulledBatch(
            data, self.native.messages, tuple(map(_describe_gap, gaps)) if gaps else ()
        )
        if self.config.ack == "none":
            self.native.ack_all(options.consumer)
        return batch

    async def pull(
        self,
        options: PullOptions,
        wait_s: float,
        outlet: Outlet | None = None,
        *,
        is_shard: bool = False,
        on_slow_leader: Callable[[], None] | None = None,
        progress: PullProgress | None = None,
    ) -> PulledBatch | None:
        """Lease messages, waiting up to ``wait_s`` for some. Returns None if none arrive.

        While waiting, messages go directly to ``outlet`` as long as it accepts them all, and the
        wait ends if it closes. ``is_shard`` restricts the pull to local partitions. Disk reads are
        awaited regardless of ``wait_s``. ``on_slow_leader`` is called whenever the pull has waited
        ``SHARD_SLOW_PULL_S`` for other partition leaders.

        Raises Unavailable if a read fails or the subscription moves, and NotFound if it is deleted.
        """
        assert self._watcher is not None, "attach() must be called first"
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        poll_all = wait_s <= 0
        progress = progress or PullProgress()
        while True:
            batch = None
            if (
                not is_shard
                and (shards := self._shards_to_poll(options, poll_all=poll_all)) is not None
            ):
                batch = await self._take_from_shards(
                    shards, options, progress, on_slow_leader, poll_all=poll_all
                )
                poll_all = False
                if progress.is_abandoned:
                    self.wake()
                    return batch
            if self._close_error is not None:
                if batch is not None:
                    return batch
                raise self._close_error()
            batch = batch or self.take(options)
            if batch is not None:
                # Start the disk read now, so that new messages cannot starve older ones.
                self._read_ahead()
                # There may be more for the next waiter.
                self.wake()
                return batch
            if min(self.credit(options)) <= 0:
                if not await self._wait(deadline, _WaitingTask(options, None), for_credit=True):
                    return None
                continue
            if self.is_paused or self.is_throttled:
                if not await self._wait(deadline, _WaitingTask(options, None)):
                    return None
                continue
            if self.native.more:
                # The scan budget was spent on skipped records. Yield before continuing.
                try:
                    await asyncio.sleep(0)
                except asyncio.CancelledError:
                    # Let the next waiter continue the scan.
                    self.wake()
                    raise
                continue
            self._read_ahead()
            if (
                not is_shard
                and loop.time() < deadline
                and self._shards_to_poll(options) is not None
            ):
                # More remote data arrived during the requests.
                continue
            if not self._is_reading_disk and wait_s <= 0:
                # Other waiters may also have been waiting only for the disk read.
                self.wake()
                return None
            until = loop.time() + DISK_READ_S_MAX if self._is_reading_disk else deadline
            if not await self._wait(until, _WaitingTask(options, outlet)):
                return None
            if outlet is not None and not outlet.is_open:
                self.wake()
                return None

    def _shards_to_poll(
        self, options: PullOptions, *, poll_all: bool = False
    ) -> ShardClient | None:
        """Return the client for the other partition leaders if this pull should query them.

        With ``poll_all``, it should even if none is known to have messages.
        """
        shards = self.shards
        if (
            shards is None
            or not self.native.has_remote
            or self.is_throttled
            or not (poll_all or shards.may_have_messages)
        ):
            return None
        return (
            shards
            if self.is_open and not self._is_drained and min(self.credit(options)) > 0
            else None
        )

    async def _take_from_shards(
        self,
        shards: ShardClient,
        options: PullOptions,
        progress: PullProgress,
        on_slow_leader: Callable[[], None] | None,
        *,
        poll_all: bool,
    ) -> PulledBatch | None:
        self.touched_ns = self._now_ns()
        timer = None
        if on_slow_leader is not None:
            timer = asyncio.get_running_loop().call_later(SHARD_SLOW_PULL_S, on_slow_leader)
        progress.is_at_shards = True
        try:
            return await shards.take(options, poll_all=poll_all)
        except asyncio.CancelledError, SprawlError:
            # Let the next waiter try.
            self.wake()
            raise
        finally:
            progress.is_at_shards = False
            if timer is not None:
                timer.cancel()

    def offer(self, waiter: Waiter, *, waits: bool = False) -> None:
        """Deliver available messages to the waiter's outlet, or queue it until some arrive.

        If ``waits`` is set, messages published in this tick may be delivered only at its end.
        """
        if self._close_error is not None:
            waiter.set_exception(self._close_error())
            return
        now_ns = self._now_ns()
        if (
            waits
            and self._was_last_pull_empty
            and self.native.due_ns > now_ns
            and not self._is_drained
        ):
            self.touched_ns = now_ns
            self._enqueue(waiter)
            return
        outlet = waiter.outlet
        assert outlet is not None, "a waiter without an outlet must use pull()"
        poll_all = not waits and self.shards is not None and self.native.has_remote
        if (
            self._is_drained
            or poll_all
            or not self._deliver_to_waiter(waiter, outlet, is_first=False)
        ):
            waiter.set_result(not self._is_drained)

    def leave(self, waiter: Waiter) -> None:
        """Remove a waiter from the queue."""
        self._waiters.remove(waiter)

    def wake(self) -> None:
        """Signal that messages may be available, serving the longest-waiting consumer first."""
        self._was_last_pull_empty = False
        if self._waiters:
            if self.is_throttled:
                # The waiters keep their order until the rate limiter calls again.
                return
            waiter = self._waiters.popleft()
            outlet = waiter.outlet
            if (
                outlet is None
                or not outlet.is_open
                or not self._deliver_to_waiter(waiter, outlet, is_first=True)
            ):
                waiter.set_result(True)
        elif not self._are_notifications_paused and self._watcher is not None:
            self._are_notifications_paused = True
            self._watcher.suspend(self._watch_target)

    def _enqueue(self, waiter: Waiter, *, is_first: bool = False) -> None:
        """Add a waiter to the queue and resume new-record notifications."""
        (self._waiters.appendleft if is_first else self._waiters.append)(waiter)
        if self._are_notifications_paused:
            assert self._watcher is not None, "parking requires a watcher"
            self._are_notifications_paused = False
            self._watcher.resume(self._watch_target)

    def _deliver_to_waiter(self, waiter: Waiter, outlet: Outlet, *, is_first: bool) -> bool:
        """Write available messages to a consumer's connection, and queue it for more.

        Returns False, without queueing, if the consumer must call ``pull``. ``is_first`` keeps it
        at the front of the queue if it received nothing.
        """
        if self.shards is not None and self._shards_to_poll(waiter.pull_options) is not None:
            return False
        batch = self.take(waiter.pull_options)
        is_all = self.is_exhausted
        if batch is None:
            if not is_all or self.is_paused or min(self.credit(waiter.pull_options)) <= 0:
                return False
            # Other waiters would find nothing either.
            blocked, self._last_blocked_pull_count = (
                self._last_blocked_pull_count,
                self.native.blocked,
            )
            self._was_last_pull_empty = blocked == self._last_blocked_pull_count
            self._enqueue(waiter, is_first=is_first)
            return True
        outlet.deliver(batch)
        if not is_all:
            # Start the disk read now, so that new messages cannot starve older ones.
            self._read_ahead()
            asyncio.get_running_loop().call_soon(self.wake)
        if not is_all or not outlet.is_open or min(self.credit(waiter.pull_options)) <= 0:
            return False
        self._enqueue(waiter)
        return True

    def expire_leases(self) -> None:
        """Expire overdue leases, and disconnect stalled consumers if ``on_full`` says so."""
        now_ns = self._now_ns()
        if self.shards is not None:
            self.shards.expire_leases(now_ns)
        if self.native.due_ns > now_ns:
            return
        is_ready = self.native.expire(now_ns)
        if self.config.on_full == "disconnect":
            stalled = self.native.take_stalled()
            if self.revision and self.shards is None:
                self.stalled_consumers.update(stalled)
            self.disconnect(stalled)
        # Credit is also freed by messages that became dead instead of ready.
        self._wake_with_credit()
        if is_ready:
            self.wake()

    def disconnect(self, stalled: Iterable[int]) -> None:
        """Close the connections of the given stalled consumers."""
        for consumer in self.connections.keys() & stalled:
            self.connections.pop(consumer)()
            self.disconnected += 1
            self._counters["subscription_disconnects"] += 1

    def wake_unblocked_consumers(self, *, has_freed: bool = True) -> None:
        """Wake consumers that are below their in-flight limit again because leases ended.

        Pass ``has_freed=False`` if no other message can have become deliverable.
        """
        if self._awaiting_credit:
            self._wake_with_credit()
        if has_freed:
            self.wake()

    def drain(self) -> None:
        """End all current and future waits with an empty result, for shutdown."""
        self._is_drained = True
        for waiter in (*self._waiters, *self._awaiting_credit):
            waiter.set_result(False)
        self._waiters.clear()
        self._awaiting_credit.clear()

    def close_as_deleted(self) -> None:
        """Close a deleted subscription, failing its waiters with NotFound."""
        gone = f"subscription {self.name[:64]!r} was deleted"
        self._close(lambda: NotFound(gone, code="subscription_not_found"))

    def close_as_moved(self) -> None:
        """Close a subscription that moved to another node, telling its waiters to retry."""
        self._close(not_leader_error)

    def close_as_replaced(self) -> None:
        """Close a subscription that was reconfigured, telling its waiters to retry."""
        self._close(lambda: changed_error(self.name))

    def credit(self, options: PullOptions) -> tuple[int, int]:
        """Return how many messages and bytes the consumer may receive now."""
        if not options.is_stream:
            return options.messages_max, options.bytes_max
        messages, size = self.native.credit(
            options.consumer, options.messages_max, options.bytes_max
        )
        if self.shards is None:
            return messages, size
        remote_messages, remote_bytes = self.shards.in_flight(options.consumer)
        return messages - remote_messages, size - remote_bytes

    async def raise_when_closed(self) -> Never:
        """Wait until the subscription closes, then raise NotFound if deleted, else Unavailable."""
        await self._closed_event.wait()
        assert self._close_error is not None, "the error is set before the event"
        raise self._close_error()

    def _close(self, error: Callable[[], SprawlError]) -> None:
        self._close_error = error
        self._closed_event.set()
        self._fail_waiters(error)
        assert self._watcher is not None, "attach() must be called first"
        self._watcher.unwatch(self._watch_target)

    def _wake_with_credit(self) -> None:
        for waiter in [
            waiter for waiter in self._awaiting_credit if min(self.credit(waiter.pull_options)) > 0
        ]:
            del self._awaiting_credit[waiter]
            waiter.set_result(True)

    async def _wait(self, until: float, waiter: _WaitingTask, *, for_credit: bool = False) -> bool:
        """Queue a consumer until it is woken. Returns False on timeout or when draining.

        ``until`` is in event loop time. With ``for_credit``, it waits to fall below its in-flight
        limit instead of waiting for messages.
        """
        if self._is_drained:
            return False
        if for_credit:
            self._awaiting_credit[waiter] = None
        else:
            self._enqueue(waiter)
        try:
            async with asyncio.timeout_at(until):
                return await asyncio.shield(waiter)
        except TimeoutError:
            return waiter.done() and waiter.result()
        except asyncio.CancelledError:
            if waiter.done() and not waiter.exception():
                # Pass the unused wakeup on to the next waiter.
                self.wake()
            raise
        finally:
            if not waiter.done():
                if for_credit:
                    del self._awaiting_credit[waiter]
                else:
                    self._waiters.remove(waiter)
                waiter.cancel()

    async def count_removed_messages(self, first: int, end: int, until: float) -> None:
        """Count the removed messages of the partitions with indexes from ``first`` up to ``end``.

        Leases nothing. Stops scanning and waiting for disk reads at ``until``, in event loop time.
        """
        loop = asyncio.get_running_loop()
        while self._close_error is None:
            has_more = self._reconcile(first, end)
            if not (has_more or self._is_reading_disk) or loop.time() >= until:
                return
            if self._is_reading_disk:
                self._disk_read_done = self._disk_read_done or loop.create_future()
                await asyncio.wait([self._disk_read_done], timeout=until - loop.time())
            else:
                await asyncio.sleep(0)

    def reload_delays(self, first: int, end: int) -> None:
        """Take a step in rereading the restored delayed messages that are about to be due.

        Until then they count as delayed, so an autoscaler would start no worker for them.
        """
        can_read = self._close_error is None and self._watcher is not None
        if can_read and self.native.needs_reload(first, end, self._now_ns()):
            self._reconcile(first, end)

    def _reconcile(self, first: int, end: int) -> bool:
        """Scan some partitions without leasing, and return True if the scan budget ran out."""
        is_changed, has_more = self.native.reconcile(first, end, self._now_ns())
        if is_changed:
            self.mark_busy()
            self.wake_unblocked_consumers()
        self._read_ahead()
        return has_more

    def persist_losses(self) -> None:
        """Write the progress if ``lost`` has grown, so that a crash does not take the count back."""
        if self._close_error is None and (lost := self.native.lost) != self._persisted_lost_count:
            self._persisted_lost_count = lost
            # The count can still be reported while the log rejects writes.
            with suppress(SprawlError):
                write_progress([self.native], True, self._now_ns())

    def _read_ahead(self) -> None:
        """Start the disk read requested by the last pull, and continue its search for new keys."""
        assert self._watcher is not None, "attach() must be called first"
        if not self._is_reading_disk:
            self._is_reading_disk = self._watcher.fetch(self.native, self._on_disk_read)
        self._scan_ahead_soon()

    def _scan_ahead_soon(self) -> None:
        if self.config.fair and not self._is_scan_scheduled and self.native.has_unscanned:
            self._is_scan_scheduled = True
            asyncio.get_running_loop().call_soon(self._scan_ahead)

    def _scan_ahead(self) -> None:
        """Look for new keys between pulls, so that slow consumers do not delay finding them."""
        self._is_scan_scheduled = False
        if self.is_open and not self._is_drained:
            self.native.scan_ahead(self._now_ns())
            self.mark_busy()
            self.wake()
            self._read_ahead()

    def _on_disk_read(self, is_fed: bool) -> None:
        self._is_reading_disk = False
        if self._disk_read_done is not None:
            self._disk_read_done.set_result(None)
            self._disk_read_done = None
        if self._close_error is not None:
            # Open records now belong to the subscription's replacement.
            return
        if is_fed:
            # If the requester has left, maintenance releases the page.
            self.page_read_ns = self._now_ns()
            self._due_for_maintenance.add(self)
            self.wake()
            self._scan_ahead_soon()
        else:
            self._fail_waiters(
                lambda: Unavailable("cannot read from disk or cloud storage", retry_after_s=1)
            )

    def _fail_waiters(self, error: Callable[[], SprawlError]) -> None:
        for waiter in (*self._waiters, *self._awaiting_credit):
            waiter.set_exception(error())
        self._waiters.clear()
        self._awaiting_credit.clear()


def _describe_gap(gap: DeliveryGap) -> dict[str, object]:
    place = {"topic_id": topic_id_text(gap.topic_id), "partition": gap.partition}
    return {**place, "from": gap.start, "to": gap.end, "reason": gap.reason}
