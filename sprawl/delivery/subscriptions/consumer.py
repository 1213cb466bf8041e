"""The requests of a consumer to a subscription, and their results."""

from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

import orjson

from sprawl.common.model import Slots
from sprawl.delivery.rpc.messages import Form
from sprawl.errors import Timeout, Unavailable

STALLED_CONSUMER_MESSAGE: Final = (
    "consumer disconnected: it stalled and its lease expired while the subscription was full"
)
"""The reason sent to a consumer that ``on_full: disconnect`` disconnects."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PullOptions:
    """A consumer's pull parameters. For a stream, the limits apply to all unacked messages.

    With ``is_prefetch``, a lease that expires before the consumer starts it uses no attempt.
    With ``is_sqs_receive``, a FIFO queue may lease several messages of one group.
    With ``suspends_keys``, a shard leases nothing, and only reports the leases of its keys.
    """

    consumer: int
    form: Form = "json"
    messages_max: int
    bytes_max: int
    lease_ns: int
    is_stream: bool = False
    is_prefetch: bool = False
    is_sqs_receive: bool = False
    suspends_keys: bool = False


class QueueSettings(NamedTuple):
    """The settings of a subscription that its native consumer queue needs."""

    subscription: int
    topics: tuple[str, ...]
    consumers_settle: bool
    settles_on_lease: bool
    disconnects_stalled: bool
    is_fair: bool
    stores_progress: bool
    stores_leases: bool


class PullKey(NamedTuple):
    """Identifies a pull that has a ``Pull-Id``. ``credential`` is empty without authentication."""

    credential: str
    subscription_id: int
    pull_id: bytes


class PulledBatch(NamedTuple):
    """Encoded messages, their count, and any unreadable offset ranges skipped before them.

    ``shards`` has the node ids and slots of the other partition leaders that leased some.
    """

    data: bytes
    messages: int
    gaps: tuple[dict[str, object], ...] = ()
    shards: tuple[tuple[str | None, Slots], ...] = ()

    @classmethod
    def from_native(cls, batch: tuple[bytes, int, bytes]) -> PulledBatch:
        """Convert the messages, count and JSON gaps that a consumer queue returns."""
        data, messages, gaps = batch
        return cls(data, messages, tuple(orjson.loads(gaps)) if gaps else ())

    def to_native(self) -> tuple[bytes, int, bytes]:
        """Reverse ``from_native``."""
        return self.data, self.messages, orjson.dumps(self.gaps) if self.gaps else b""


class Outlet(Protocol):
    """Writes messages to a consumer's connection without waking its task."""

    @property
    def is_open(self) -> bool:
        """Whether the connection can accept messages now."""

    def deliver(self, batch: PulledBatch) -> None:
        """Write messages to the consumer. Called only while ``is_open``."""


def leader_lost() -> Timeout:
    """Return the error for a write whose outcome is unknown after a leader change or timeout."""
    detail = "the leader changed or too few replicas responded; the outcome is unknown"
    return Timeout(detail, code="leader_lost")


def not_leader_error() -> Unavailable:
    """Build the retryable error for a subscription whose slot this node does not serve."""
    detail = "the leader for this subscription or group is changing; retry the request"
    return Unavailable(detail, code="no_leader", retry_after_s=1)


def changed_error(name: str) -> Unavailable:
    """Build the retryable error for a request that a reconfiguration interrupted."""
    return Unavailable(
        f"subscription {name[:64]!r} has changed; retry the request", retry_after_s=1
    )
