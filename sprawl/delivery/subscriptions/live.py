"""A loaded subscription, and the work that its native consumer queue leaves to Python.

The queue decides which consumer gets messages and when. This module gives it disk reads and the
state of the other partition leaders, and lets a task wait in it.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Never, Protocol

from sprawl._hot.consumers import Queue, QueueDriver, Request
from sprawl._native import Completion, ForwardedAcks, Subscription
from sprawl.common.model import Slots
from sprawl.delivery.rpc.messages import Directive, JobProgress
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
    QueueSettings,
    changed_error,
    leader_lost,
    not_leader_error,
)
from sprawl.delivery.subscriptions.watcher import TopicWatch
from sprawl.errors import NotFound, SprawlError, Unavailable
from sprawl.limits import SHARD_SLOW_PULL_S
from sprawl.predictor.loss import Loss
from sprawl.system.clock import SECOND_NS

NEVER_NS: Final = (1 << 63) - 1
"""A deadline that never arrives."""
_LOG_INTERVAL_NS: Final = 60 * SECOND_NS


type _Step = tuple[bytes, int, bytes] | Completion | SprawlError | bool | None
"""The next step of a task's pull: a batch, the end of its wait, an error, whether to poll all of
the other leaders, or None for another attempt."""


class AckForwarding(Protocol):
    """Sends acks to the leaders of their partitions. Implemented by ``AckForwarder``."""

    def forward(
        self, acks: ForwardedAcks, written: asyncio.Future[None] | None
    ) -> asyncio.Future[None]:
        """Forward the remote acks. The result completes once all, and ``written``, are durable."""


class Delegation(Protocol):
    """Stands in for the owner on another node. Implemented by ``delegate.Delegate``."""

    @property
    def acks(self) -> AckForwarding:
        """Forwards the acks of remote partitions."""


class ShardClient(Protocol):
    """A subscription's access to its shards: its state on the other partition leaders.

    Implemented by ``remote_shards.RemoteShards``.
    """

    @property
    def acks(self) -> AckForwarding:
        """Forwards the acks of remote partitions."""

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

    def start_pull(self, request: Request, *, poll_all: bool) -> None:
        """Run ``take`` in the background for a request in the queue, and report the result to it."""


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
        driver: QueueDriver,
        revision: int = 0,
        *,
        counters: dict[str, int],
        has_disk: bool,
        on_nacked: Callable[[LiveSubscription], None],
    ) -> None:
        """Wrap ``native``, the subscription's Rust state machine. Call ``open`` before any pull.

        ``revision`` is its configuration version if sharded, else 0. It updates the node's metric
        ``counters``, and calls ``on_nacked`` after a consumer has reported failures.
        """
        self.number: Final = number
        self.name: Final = name
        self.slot: Final = slot_of_subscription(name)
        self.config: Final = config
        self.lease_ns: Final = int(config.lease_s * SECOND_NS)
        self.native = native
        self.queue: Final = Queue(driver, self)
        self.settings: Final = QueueSettings(
            subscription=number,
            topics=config.topics,
            consumers_settle=config.consumers_settle,
            settles_on_lease=config.ack == "none",
            disconnects_stalled=config.on_full == "disconnect",
            is_fair=config.is_fair,
            # Retention holds and shards need the write even without a disk tier.
            stores_progress=has_disk or config.hold_retention or revision > 0,
            stores_leases=has_disk,
        )
        self.on_nacked: Final = on_nacked
        self.revision = revision
        """Nonzero if sharded. ``native`` then serves only the slots in ``scope``."""
        self.scope: Slots = 0
        self.shards: ShardClient | None = None
        self.delegated_until_s = 0.0
        """On the owner: the monotonic time until which other nodes may serve pulls and acks."""
        self.delegate: Delegation | None = None
        """On another node: the ``delegate.Delegate`` that does so."""
        self.directive: Directive | None = None
        """On another node: the constraints that the owner sent with its last pull."""
        # On a shard: stalled consumers not yet reported to the owner.
        self.stalled_consumers: Final[set[int]] = set()
        self._queues: Final = driver.native
        self._counters = counters
        self._now_ns = driver.now_ns
        # When each kind of problem may be logged again.
        self._muted_until_ns: Final[dict[str, int]] = {}
        self._is_paused = False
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
        self._is_scan_scheduled = False
        self._is_drained = False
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
        # Time of the last disk read, which a request for statistics can also cause.
        self.page_read_ns = 0
        # When stored progress, which can include leases, was last loaded.
        self.loaded_ns = self.touched_ns
        self.outcomes = Outcomes()
        # Whether this instance was closed because another node became the owner.
        self.has_moved = False
        self._close_error: Callable[[], SprawlError] | None = None
        self._closed_event = asyncio.Event()

    @property
    def touched_ns(self) -> int:
        """The time of the last pull or acknowledgement."""
        return self.queue.touched_ns

    @touched_ns.setter
    def touched_ns(self, now_ns: int) -> None:
        self.queue.touched_ns = now_ns

    @property
    def is_paused(self) -> bool:
        """Whether delivery is paused. Call ``wake_unblocked_consumers`` after resuming it."""
        return self._is_paused

    @is_paused.setter
    def is_paused(self, is_paused: bool) -> None:
        self._is_paused = is_paused
        self._queues.set_paused(self.queue.id, is_paused)

    @property
    def consumers_count(self) -> int:
        """The number of waiting consumers."""
        return sum(self._queues.waiting_counts(self.queue.id))

    @property
    def has_idle_consumer(self) -> bool:
        """Whether a consumer waits that could accept a message now."""
        return self._queues.waiting_counts(self.queue.id)[0] > 0

    @property
    def is_open(self) -> bool:
        """Whether the subscription can deliver: it is neither paused nor closed."""
        return self._close_error is None and not self._is_paused

    @property
    def is_throttled(self) -> bool:
        """Whether ``max_rate`` allows no delivery now. A waiter is woken when that ends."""
        return self._queues.is_throttled(self.queue.id)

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
        return self._queues.is_exhausted(self.queue.id)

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
        waiting = self._queues.waiting_consumers(self.queue.id)
        return [*self.connections, *(one for one in waiting if one not in self.connections)]

    def now_ns(self) -> int:
        """Return the node time."""
        return self._now_ns()

    def should_log(self, problem: str) -> bool:
        """Return True at most once a minute for each kind of problem."""
        if (now_ns := self._now_ns()) < self._muted_until_ns.get(problem, 0):
            return False
        self._muted_until_ns[problem] = now_ns + _LOG_INTERVAL_NS
        return True

    def worker_name(self, consumer: int) -> str:
        """Return the name of the worker that has a consumer id, or an empty string."""
        return self._queues.worker_name(self.number, consumer)

    def mark_recovered(self, since_ns: int) -> None:
        """Note that the leases granted just before a failure at ``since_ns`` may have been lost."""
        now_ns, until_ns = self._now_ns(), since_ns + self.lease_ns
        if now_ns < until_ns and self.config.consumers_settle:
            self.native.mark_recovered(now_ns, until_ns)

    def mark_busy(self) -> None:
        """Schedule the subscription for maintenance in the next tick."""
        self.queue.driver.busy.add(self)

    def open(self) -> None:
        """Create the consumer queue, when the subscription is loaded."""
        self.queue.open(self.native, self.settings)
        self._queues.set_paused(self.queue.id, self._is_paused)

    def switch_revision(self, native: Subscription, revision: int) -> None:
        """Switch to the Rust state machine of a new ``revision``, keeping consumers connected."""
        self.native, self.revision, self.scope = native, revision, 0
        self._queues.replace_subscription(self.queue.id, native)
        self.watch()
        self.wake_unblocked_consumers()

    def watch(self) -> None:
        """Start watching for new topics and, if it can have consumers, for new records."""
        is_shard = self.revision and self.shards is None
        target = TopicWatch(self.native) if is_shard else self.native
        self.queue.watch(target, self.shards is not None)

    # Pulls

    def take(self, options: PullOptions) -> PulledBatch | None:
        """Lease local messages without waiting. Returns None if none may be delivered now."""
        batch = self.queue.take(options, self._coordinate(options))
        return None if batch is None else PulledBatch.from_native(batch)

    async def pull(
        self,
        options: PullOptions,
        wait_s: float,
        outlet: Outlet | None = None,
        *,
        is_shard: bool = False,
        on_slow_leader: Callable[[], None] | None = None,
    ) -> PulledBatch | None:
        """Lease messages, waiting up to ``wait_s`` for some. Returns None if none arrive.

        While waiting, messages go directly to ``outlet`` as long as it accepts them all, and the
        wait ends if it closes. ``is_shard`` restricts the pull to local partitions. Disk reads are
        awaited regardless of ``wait_s``. ``on_slow_leader`` is called whenever the pull has waited
        ``SHARD_SLOW_PULL_S`` for other partition leaders.

        Raises Unavailable if a read fails or the subscription moves, and NotFound if it is deleted.
        """
        loop = asyncio.get_running_loop()
        request = self.queue.open_pull(options, wait_s, None, is_shard)
        try:
            while True:
                wakeup: asyncio.Future[_Step] = loop.create_future()
                request.on_done = partial(_resume, wakeup)
                request.on_turn = partial(self._take_task_turn, wakeup, options, outlet)
                if (step := self.attempt(request, options)) is None:
                    step = await wakeup
                if isinstance(step, tuple):
                    return PulledBatch.from_native(step)
                if isinstance(step, SprawlError):
                    raise step
                if isinstance(step, bool):
                    if batch := await self._take_from_shards(options, step, on_slow_leader):
                        return batch
                elif step is not None or (outlet is not None and not outlet.is_open):
                    return None
        finally:
            request.cancel()

    def _take_task_turn(
        self,
        wakeup: asyncio.Future[_Step],
        options: PullOptions,
        outlet: Outlet | None,
        request: Request,
    ) -> None:
        """Wake a task, unless its outlet can take the messages without it."""
        step: _Step = None
        if not wakeup.done() and outlet is not None and outlet.is_open:
            if (step := self.attempt(request, options)) is None:
                return
            if isinstance(step, tuple):
                outlet.deliver(PulledBatch.from_native(step))
                if outlet.is_open and request.requeue():
                    return
                step = None
        _resume(wakeup, step)

    async def _take_from_shards(
        self, options: PullOptions, poll_all: bool, on_slow_leader: Callable[[], None] | None
    ) -> PulledBatch | None:
        assert self.shards is not None, "only a sharded subscription polls other leaders"
        timer = None
        if on_slow_leader is not None:
            timer = asyncio.get_running_loop().call_later(SHARD_SLOW_PULL_S, on_slow_leader)
        try:
            return await self.shards.take(options, poll_all=poll_all)
        finally:
            if timer is not None:
                timer.cancel()

    def take_turn(self, request: Request) -> None:
        """Continue a pull that has no task, which the queue cannot serve without the shards' state."""
        if isinstance(poll_all := self.attempt(request), bool):
            assert self.shards is not None, "only a sharded subscription polls other leaders"
            self.shards.start_pull(request, poll_all=poll_all)

    def attempt(self, request: Request, options: PullOptions | None = None) -> _Step:
        """Let the queue take the next step of a pull. Returns None if an event will follow."""
        in_flight = self._coordinate(options)
        has_remote = self.shards is not None and self.shards.may_have_messages
        return request.attempt(has_remote, in_flight)

    def _coordinate(self, options: PullOptions | None) -> tuple[int, int]:
        """Apply the constraints of the other leaders, and return what a stream has leased there."""
        if (shards := self.shards) is None:
            return 0, 0
        if self.native.due_ns <= self._now_ns():
            self.expire_leases()
        shards.coordinate()
        return shards.in_flight(options.consumer) if options and options.is_stream else (0, 0)

    def wake(self) -> None:
        """Signal that messages may be available, serving the longest-waiting consumer first."""
        self.queue.wake()

    def wake_unblocked_consumers(self, *, has_freed: bool = True) -> None:
        """Wake consumers that are below their in-flight limit again because leases ended.

        Pass ``has_freed=False`` if no other message can have become deliverable.
        """
        self.queue.wake_unblocked(has_freed)

    def error_for(self, failure: str) -> SprawlError:
        """Return the error for a request that the queue has failed."""
        if failure == "unreadable":
            return Unavailable("cannot read from disk or cloud storage", retry_after_s=1)
        if failure == "unconfirmed":
            return leader_lost()
        return (self._close_error or not_leader_error)()

    # Acks and leases

    def forward_acks(self, request: Request, acks: ForwardedAcks) -> None:
        """Send those acks of a request that belong to other leaders, and report their results."""
        sender = self.shards or self.delegate
        assert sender is not None, "only an owner or a delegate gets the requests of consumers"
        written = self.write_soon() if self.has_unwritten_acks else None
        sender.acks.forward(acks, written).add_done_callback(
            partial(request.end_forwarded_acks, acks)
        )

    def job_progress(self, position: tuple[int, int, int]) -> JobProgress | None:
        """Return the last progress value of a leased message in a local partition."""
        report = self.native.job_progress(position)
        return None if report is None else JobProgress(*report)

    @property
    def has_unwritten_acks(self) -> bool:
        """Whether changes wait for a progress write, which may be deferred."""
        return self._queues.is_dirty(self.queue.id)

    def write_soon(self, *, with_leases: bool = False) -> asyncio.Future[None]:
        """Schedule a progress write. ``with_leases`` includes partitions that have only leased.

        Returns a future shared by all writes in this loop iteration.
        """
        return self.queue.write_soon(with_leases)

    async def wait_until_appended(self, *, at_once: bool = False) -> None:
        """Wait until the acks so far are appended to the log, but not yet durable.

        With ``at_once``, the write is not shared with later requests, and this does not yield.
        """
        written = self.write_soon()
        if at_once:
            self.queue.driver.flush()
        await asyncio.shield(written)

    def expire_leases(self) -> None:
        """Expire overdue leases, and disconnect stalled consumers if ``on_full`` says so."""
        if self.shards is not None:
            self.shards.expire_leases(self._now_ns())
        self.queue.expire()

    def on_stalled(self, consumers: Iterable[int]) -> None:
        """Disconnect stalled consumers, or on a shard keep them for the owner."""
        if self.revision and self.shards is None:
            self.stalled_consumers.update(consumers)
        self.disconnect(consumers)

    def disconnect(self, stalled: Iterable[int]) -> None:
        """Close the connections of the given stalled consumers."""
        for consumer in self.connections.keys() & stalled:
            self.connections.pop(consumer)()
            self.disconnected += 1
            self._counters["subscription_disconnects"] += 1

    # Closing

    def drain(self) -> None:
        """End all current and future waits with an empty result, for shutdown."""
        self._is_drained = True
        self.queue.drain()

    def close_as_deleted(self) -> None:
        """Close a deleted subscription, failing its waiters with NotFound."""
        gone = f"subscription {self.name[:64]!r} was deleted"
        self._close(lambda: NotFound(gone, code="subscription_not_found"))

    def close_as_moved(self) -> None:
        """Close a subscription that moved to another node, telling its waiters to retry."""
        self.has_moved = True
        self._close(not_leader_error)

    def close_as_stopped(self) -> None:
        """Close a shard that has no slots left, or whose configuration is outdated."""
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
        self.queue.close()

    # Scans and disk reads

    async def count_removed_messages(self, first: int, end: int, until: float) -> None:
        """Count the removed messages of the partitions with indexes from ``first`` up to ``end``.

        Leases nothing. Stops scanning and waiting for disk reads at ``until``, in event loop time.
        """
        loop = asyncio.get_running_loop()
        while self._close_error is None:
            has_more, is_reading = self._reconcile(first, end)
            if not (has_more or is_reading) or loop.time() >= until:
                return
            if is_reading:
                self._disk_read_done = self._disk_read_done or loop.create_future()
                await asyncio.wait([self._disk_read_done], timeout=until - loop.time())
            else:
                await asyncio.sleep(0)

    def reload_delays(self, first: int, end: int) -> None:
        """Take a step in rereading the restored delayed messages that are about to be due.

        Until then they count as delayed, so an autoscaler would start no worker for them.
        """
        can_read = self._close_error is None and self.queue.driver.watcher is not None
        if can_read and self.native.needs_reload(first, end, self._now_ns()):
            self._reconcile(first, end)

    def _reconcile(self, first: int, end: int) -> tuple[bool, bool]:
        """Scan some partitions without leasing.

        Returns whether the scan budget ran out, and whether a disk read is in progress.
        """
        is_changed, has_more = self.native.reconcile(first, end, self._now_ns())
        if is_changed:
            self.mark_busy()
            self.wake_unblocked_consumers()
        return has_more, self.queue.read_ahead()

    def persist_losses(self) -> None:
        """Write the progress if ``lost`` has grown, so that a crash does not take the count back."""
        if self._close_error is None and (lost := self.native.lost) != self._persisted_lost_count:
            self._persisted_lost_count = lost
            # The count can still be reported while the log rejects writes.
            with suppress(SprawlError):
                write_progress([self], with_leases=True)

    def start_read(self) -> None:
        """Start the disk read that the last scan needs."""
        watcher = self.queue.driver.watcher
        assert watcher is not None, "the table must be attached first"
        if not watcher.fetch(self.native, self._on_disk_read):
            # The subscription has changed since the queue requested the read.
            asyncio.get_running_loop().call_soon(self._on_disk_read, True)

    def scan_ahead_soon(self) -> None:
        """Look for new keys between pulls, so that slow consumers do not delay finding them."""
        if self.config.is_fair and not self._is_scan_scheduled and self.native.has_unscanned:
            self._is_scan_scheduled = True
            asyncio.get_running_loop().call_soon(self._scan_ahead)

    def _scan_ahead(self) -> None:
        self._is_scan_scheduled = False
        if self.is_open and not self._is_drained:
            self.native.scan_ahead(self._now_ns())
            self.mark_busy()
            self.wake()
            self.queue.read_ahead()

    def _on_disk_read(self, is_fed: bool) -> None:
        if self._disk_read_done is not None:
            self._disk_read_done.set_result(None)
            self._disk_read_done = None
        if self._close_error is not None:
            # Open records now belong to the subscription's replacement.
            return
        if is_fed:
            # If the requester has left, maintenance releases the page.
            self.page_read_ns = self._now_ns()
            self.mark_busy()
            self.scan_ahead_soon()
        self.queue.end_read(is_fed)


def write_progress(lives: Sequence[LiveSubscription], *, with_leases: bool) -> None:
    """Append the changed progress of a node's subscriptions now. Raises SprawlError.

    ``with_leases`` includes partitions that have only leased.
    """
    if lives:
        lives[0].queue.driver.write([live.native for live in lives], with_leases=with_leases)


def _resume(wakeup: asyncio.Future[_Step], step: _Step) -> None:
    if not wakeup.done():
        wakeup.set_result(step)
