"""The requests of a consumer to a subscription, and their results."""

from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from sprawl.common.model import Slots
from sprawl.delivery.rpc.messages import Form
from sprawl.errors import SprawlError, Unavailable

STALLED_CONSUMER_MESSAGE: Final = (
    "consumer disconnected: it stalled and its lease expired while the subscription was full"
)
"""The reason sent to a consumer that ``on_full: disconnect`` disconnects."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PullOptions:
    """A consumer's pull parameters. For a stream, the limits apply to all unacked messages.

    With ``is_prefetch``, a lease that expires before the consumer starts it uses no attempt.
    """

    consumer: int
    form: Form = "json"
    messages_max: int
    bytes_max: int
    lease_ns: int
    is_stream: bool = False
    is_prefetch: bool = False


@dataclass(slots=True)
class PullProgress:
    """Lets a caller stop a pull without losing the leases that a shard is granting.

    While the pull ``is_at_shards``, the caller sets ``is_abandoned`` instead of cancelling it. The
    pull then returns the shards' messages, if any, and does not continue.
    """

    is_at_shards: bool = False
    is_abandoned: bool = False


class PulledBatch(NamedTuple):
    """Encoded messages, their count, and any unreadable offset ranges skipped before them.

    ``shards`` has the node ids and slots of the other partition leaders that leased some.
    """

    data: bytes
    messages: int
    gaps: tuple[dict[str, object], ...] = ()
    shards: tuple[tuple[str | None, Slots], ...] = ()


class Outlet(Protocol):
    """Writes messages to a consumer's connection without waking its task."""

    @property
    def is_open(self) -> bool:
        """Whether the connection can accept messages now."""

    def deliver(self, batch: PulledBatch) -> None:
        """Write messages to the consumer. Called only while ``is_open``."""


class Waiter(Protocol):
    """A consumer in a subscription's wait queue.

    When the subscription dequeues it, it gets exactly one result or exception. It must resume in a
    later event loop iteration.
    """

    @property
    def pull_options(self) -> PullOptions:
        """The consumer's pull parameters."""

    @property
    def outlet(self) -> Outlet | None:
        """Where to write messages directly, or None if the consumer must be woken."""

    def set_result(self, has_turn: bool, /) -> None:
        """End the wait: True if the consumer should call ``pull``, False if draining."""

    def set_exception(self, error: SprawlError, /) -> None:
        """Fail the wait with an error that ``pull`` would raise."""


def not_leader_error() -> Unavailable:
    """Build the retryable error for a subscription whose slot this node does not serve."""
    detail = "the leader for this subscription or group is changing; retry the request"
    return Unavailable(detail, code="no_leader", retry_after_s=1)


def changed_error(name: str) -> Unavailable:
    """Build the retryable error for a request that a reconfiguration interrupted."""
    return Unavailable(
        f"subscription {name[:64]!r} has changed; retry the request", retry_after_s=1
    )
