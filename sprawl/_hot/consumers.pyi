"""Drives the native consumer queues: passes requests in, and performs the events that result."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol, type_check_only

from typing_extensions import disjoint_base

from sprawl._hot.replies import ReplyExchange
from sprawl._native import (
    AckRequest,
    AckSeal,
    Completion,
    ConsumerQueues,
    ConsumerRequest,
    Engine,
    ForwardedAcks,
    Subscription,
)
from sprawl.errors import SprawlError

type _Batch = tuple[bytes, int, bytes]
type _PullKey = tuple[str, int, bytes]

@type_check_only
class _QueueOwner(Protocol):
    """The subscription of a queue. Implemented by ``LiveSubscription``."""

    native: Subscription
    creator: str

    @property
    def on_nacked(self) -> Callable[[Any], None]: ...
    def take_turn(self, request: Request) -> None: ...
    def forward_acks(self, request: Request, acks: ForwardedAcks) -> None: ...
    def error_for(self, failure: str) -> SprawlError: ...
    def start_read(self) -> None: ...
    def scan_ahead_soon(self) -> None: ...
    def on_stalled(self, consumers: Iterable[int]) -> None: ...

@disjoint_base
class QueueDriver:
    """The consumer queues of one node."""

    native: ConsumerQueues
    now_ns: Callable[[], int]
    watcher: Any
    """The ``Watcher`` that reports new records and commits, or None until the node serves."""
    on_activity: Callable[[], object] | None
    """Called for each lease and ack, which end the node's idle state."""
    replies: ReplyExchange | None
    """Gets the replies in acks first. The others are stored like any outcome."""

    @property
    def is_write_due(self) -> bool:
        """Whether progress must be written in this event loop iteration."""

    @property
    def busy(self) -> set[Any]:
        """The set to which a queue adds its owner when it is used."""

    @property
    def by_watch_target(self) -> dict[object, Queue]:
        """The queues, by the reader that the watcher has for them."""

    def __init__(
        self, engine: Engine, ack_seal: AckSeal, busy: set[Any], now_ns: Callable[[], int]
    ) -> None: ...
    def wake(self, queues: list[Queue]) -> None:
        """Serve the waiters of queues whose partitions have new records."""

    def uncommitted_partitions(self) -> list[int] | None:
        """Return the handles of the partitions whose appends in this tick a pull might lease."""

    def end_tick(self, readers: list[tuple[object, int]]) -> None:
        """Lease those appends for each (watched reader, handle), and append the due progress."""

    def flush(self) -> None:
        """Append the scheduled and deferred progress now. Its requests get any error."""

    def write(self, subscriptions: Sequence[Subscription], *, with_leases: bool) -> None:
        """Flush, then append the changed progress of subscriptions. Raises SprawlError."""

    def stop_for_repeat(self, key: _PullKey) -> asyncio.Task[None] | None:
        """End the running pull with this key. Returns its task if it is at other leaders."""

@disjoint_base
class Queue:
    """The consumer queue of one subscription. It does nothing before ``open`` or after ``close``."""

    touched_ns: int
    """The time of the last pull or acknowledgement."""

    @property
    def driver(self) -> QueueDriver: ...
    @property
    def owner(self) -> _QueueOwner: ...
    @property
    def id(self) -> int: ...
    def __init__(self, driver: QueueDriver, owner: _QueueOwner) -> None: ...
    def open(self, subscription: Subscription, settings: object) -> None:
        """Create the native queue, with these ``QueueSettings``."""

    def close(self) -> None:
        """Stop watching, and fail the waiting pulls in the next event loop iteration."""

    def watch(self, target: object, has_shards: bool) -> None:
        """Serve the waiters when the reader ``target`` has new records, instead of the last one.

        With ``has_shards``, the owner takes each turn of a pull.
        """

    def note_awaited(self) -> None:
        """Store results at once for some seconds, because a request at any node may wait for one."""

    def wake(self) -> None:
        """Serve the waiters, because messages may be available."""

    def wake_unblocked(self, has_freed: bool) -> None:
        """Wake the consumers that have credit again, and all others if ``has_freed``."""

    def expire(self) -> None:
        """End the leases and delays that are due."""

    def drain(self) -> None:
        """End all current and future waits with an empty result."""

    def read_ahead(self) -> bool:
        """Start the disk read that the last scan needs. Returns whether one is in progress."""

    def end_read(self, is_fed: bool) -> None:
        """Serve the waiters after a disk read, or fail them if it has failed."""

    def set_rate_limit(self, rate: float, burst: float) -> None:
        """Limit deliveries to ``rate`` messages per second, and ``burst`` at once."""

    def reserve_rate(self, count: int) -> int:
        """Spend the rate limit on up to ``count`` remote messages, and return how many."""

    def refund_rate(self, count: int) -> None:
        """Return the unused part of a reservation."""

    def reserve_pull_id(self, key: _PullKey, node_id: str, consumer: int) -> bool:
        """Record that another node serves a pull. Returns False if the pull is a repeat."""

    def take(self, options: object, remote_in_flight: tuple[int, int]) -> _Batch | None:
        """Lease local messages with these ``PullOptions``, without waiting."""

    def acknowledge(self, request: AckRequest) -> tuple[list[str], bool]:
        """Apply a request to the local partitions.

        Returns a result per id, and whether messages may have become deliverable.
        """

    def write_soon(self, with_leases: bool) -> asyncio.Future[None]:
        """Schedule a progress write, and return a shared future for its append."""

    def open_pull(
        self, options: object, wait_s: float, key: _PullKey | None, is_local: bool
    ) -> Request:
        """Open a pull. Call ``Request.start`` if it has a key, and else ``Request.attempt``."""

    def open_request(self, parsed: ConsumerRequest, connection: object) -> Request | None:
        """Open an HTTP request for ``Request.start_parsed``. Returns None for a repeated pull."""

@disjoint_base
class Request:
    """A pull or an ack request in a queue."""

    on_done: Callable[[Completion | SprawlError], object] | None
    """Called at most once, with the result."""

    on_turn: Callable[[Request], object] | None
    """Replaces the owner's ``take_turn``."""

    @property
    def queue(self) -> Queue: ...
    @property
    def consumer(self) -> int:
        """The consumer id of an HTTP request's worker."""

    @property
    def limits(self) -> tuple[int, int, int, int, bool, bool] | None:
        """The consumer, messages, bytes, lease and prefetch flag, or None once it has ended."""

    def start(self, has_acked: bool) -> None:
        """Start a pull. If it ``has_acked``, a failure to lease gives an empty result."""

    def start_parsed(self, parsed: ConsumerRequest) -> bool:
        """Start an HTTP request. Returns whether its acks may have made messages deliverable."""

    def restrict_to_shard(self, timeout_s: float) -> None:
        """Limit the pull to the local partitions, and to disk reads that end within a timeout."""

    def attempt(
        self, may_have_messages: bool, remote_in_flight: tuple[int, int]
    ) -> _Batch | bool | None:
        """Take the next step, given the state of the other leaders.

        Returns a task's batch, None if an event will follow, or else whether the caller must poll
        all of the other leaders instead of only those that may have messages.
        """

    def requeue(self) -> bool:
        """Queue a stream again after a batch. Returns False if it must attempt again instead."""

    def set_task(self, task: asyncio.Task[None]) -> None:
        """Register the task that polls the other leaders for this request."""

    def complete_from_shards(self, batch: _Batch, is_remote: bool) -> bool:
        """Complete the pull. Returns True if the caller must commit the leases."""

    def end_remote_commit(self, error: SprawlError | None) -> None:
        """Report the result of that commit."""

    def end_forwarded_acks(self, acks: ForwardedAcks, committed: asyncio.Future[None]) -> None:
        """Report the result of the acks that the owner has forwarded."""

    def fail(self, error: SprawlError) -> None:
        """Fail a pull that cannot lease."""

    def cancel(self) -> None:
        """Drop the request without a result, unless it has ended."""

@disjoint_base
class HttpConsumers:
    """Serves one port's plain pull and ack requests for the subscriptions that this node owns."""

    def __init__(
        self,
        driver: QueueDriver,
        by_name: dict[str, Any],
        *,
        may_consume: Callable[[Any, Any], bool],
        may_reply: Callable[[Any, Any], bool],
        note_volatile_leases: Callable[[Any], None],
        forward: Callable[[Any, Any, float], None],
        reject: Callable[[Any, str, SprawlError], None],
        serve_other: Callable[[Any, Any], bool] | None = None,
    ) -> None:
        """``forward`` takes a pull whose subscription has moved, and the seconds that it has waited.

        The access checks take a guard and a subscription. ``serve_other`` is like ``handle``, for
        the requests that are not for a subscription.
        """

    def handle(self, connection: object, http_request: object) -> bool:
        """Serve a request. Returns False, having changed nothing, if the application must."""

    def disconnected(self, connection: object) -> bool:
        """Cancel the connection's pull and close it. Returns False if it has none."""

    def respond(self, connection: object, completion: Completion) -> None:
        """Finish the connection's current request with a successful response."""

    def send(self, connection: object, response: bytes) -> None:
        """Finish the connection's current request with an encoded response."""
