"""The MessagePack requests between a subscription's owner and its shards, and the response.

Every request names the revision and slots it is meant for. Numbers are range-checked while
decoding. A malformed message fails the call.
"""

from collections.abc import Sequence
from typing import Annotated, Final, Literal, NamedTuple

import msgspec
from msgspec import Meta, Struct

from sprawl.common.native_types import ListedRecord
from sprawl.delivery.rpc.states import UnsettledState
from sprawl.delivery.rpc.stats import SubscriptionStats
from sprawl.limits import (
    DELAY_S_MAX,
    JOB_PROGRESS_BYTES_MAX,
    MESSAGE_LIST_PAGE_MAX,
    PULL_MESSAGES_MAX,
    REASON_LENGTH_MAX,
    SHARD_POSITIONS_MAX,
    SLOTS_COUNT,
    STATS_LEASES_MAX,
    WORKER_NAME_LENGTH_MAX,
)
from sprawl.rpc.request import (
    decode_message,
)

Verb = Literal["ack", "nack", "defer", "extend", "start", "term"]
"""Ack actions. ``defer`` is a nack that does not count as a delivery attempt, and ``start`` is an
extension that makes a prefetched lease count as one.
"""

EXTENDING_VERBS: Final = frozenset({"extend", "start"})

REPEATED_PULL: Final = "the pull was repeated"
"""With this reason, the engine extends no lease of a message that has been removed."""

Form = Literal["json", "ndjson", "sse", "ws-json"]
"""Output formats: JSON array elements, JSON lines, server-sent events or WebSocket frames."""

STARTS_BATCH_MAX: Final = 64
"""The number of subscriptions whose start positions are read together."""

DELEGATION_S: Final = 0.5
"""How long a node may serve pulls and acks after the owner has granted a ``Delegation``."""

REPORTED_WORKERS_MAX: Final = 256
"""The number of workers in one ``ReportPulls``."""

_U64 = Annotated[int, Meta(ge=0)]
_U16 = Annotated[int, Meta(ge=0, lt=2**16)]
_U32 = Annotated[int, Meta(ge=0, lt=2**32)]
_I63 = Annotated[int, Meta(ge=0, le=2**63 - 1)]

Position = tuple[tuple[_U64, _U16], _I63, Annotated[int, Meta(gt=-(2**63), le=2**63 - 1)]]
"""A seek target: (topic id, partition), next offset, and an unresolved ``ReadRequest.since_ns``."""

CursorEntry = tuple[_U64, _U16, _U32, _U64]
"""Topic id, partition, stamp and next offset."""

LeaderEnd = tuple[Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)], _U32, _I63]
"""A slot, its leader's epoch, and the sequence up to which that leader has synced."""

KeyReport = tuple[_U64, list[_U16], _I63, list[tuple[_I63, _U64]]]
"""Topic id, partitions, complete-until time, and (append time, hash) of unsettled keys."""

PartitionTotals = list[tuple[tuple[int, int], tuple[int, int, int, int]]]
"""For each (topic id, partition) that has any, its dead-lettered, lost, dropped and filtered counts."""


class Directive(Struct, frozen=True, array_like=True):
    """Cross-partition delivery constraints that a subscription's owner sends with a pull.

    ``allows_suspects`` lets this leader deliver messages that may crash their consumer.
    ``wanted_topics`` requests its unacked keys, and ``reports`` has those of the other leaders.
    ``locks_epoch`` changes when the owner may have lost requests for key locks.
    ``key_rates`` has the changed token buckets of ``max_rate_per_key``; see ``key_rates.rs``.
    ``suspends_keys`` forbids leasing, because the keys' leases on other nodes are not known.
    """

    allows_suspects: bool = True
    wanted_topics: list[_U64] = []
    reports: list[KeyReport] = []
    locks_epoch: _U64 = 0
    key_rates: bytes = b""
    suspends_keys: bool = False


class Withheld(Struct, frozen=True, array_like=True):
    """A partition leader's report on messages that it cannot deliver without coordination.

    ``has_suspects`` means that some may crash their consumer. ``fenced_topics`` have messages that
    wait for their key in other partitions. ``reports`` has the requested unacked keys.
    ``key_usage`` has the tokens of ``max_rate_per_key`` that the leader has used.
    """

    has_suspects: bool = False
    fenced_topics: list[_U64] = []
    reports: list[KeyReport] = []
    key_usage: bytes = b""


class Address(Struct, frozen=True, array_like=True):
    """The target of a request: a subscription id, its configuration revision and a slot bitset.

    ``wants_in_flight`` requests per-consumer in-flight counts in the response. With limits per key,
    ``key_update`` has the overrides and the other nodes' leases; see ``key_limits/exchange.rs``.
    """

    number: _U64
    revision: _U32
    slots: Annotated[bytes, Meta(max_length=SLOTS_COUNT // 8)]
    wants_in_flight: bool = False
    directive: Directive | None = None
    key_update: bytes = b""


class _Request(Struct, array_like=True):
    """A request to a shard. Tags and field order are wire format."""


class Pull(_Request, tag=1):
    """Lease the messages that are available now."""

    consumer: _U32
    form: Form
    messages_max: Annotated[int, Meta(ge=1, le=PULL_MESSAGES_MAX)]
    bytes_max: _U32
    lease_ns: _I63


class _AckFlags(_Request, kw_only=True):
    """Keyword-only fields, which are encoded after those of every subclass.

    ``is_repeated_pull`` stands for the reason ``REPEATED_PULL``, which 0.7.0 would store as an error.
    """

    is_repeated_pull: bool = False


class Acknowledge(_AckFlags, tag=2):
    """Apply an ack, nack or other action to leased messages."""

    verb: Verb
    ack_ids: Annotated[list[str], Meta(max_length=PULL_MESSAGES_MAX)]
    seconds: Annotated[float, Meta(ge=0, le=DELAY_S_MAX)] | None
    reason: Annotated[str, Meta(max_length=REASON_LENGTH_MAX)]

    def __post_init__(self) -> None:
        is_timed = self.seconds is not None
        if self.verb != "nack" and is_timed != (self.verb in {"defer", "extend", "start"}):
            raise ValueError(f"invalid ack action {self.verb} with duration {self.seconds}")


class Sent(_Request, tag=3):
    """Acknowledge all of a consumer's messages, which have been sent (``ack: auto``)."""

    consumer: _U32


class Poll(_Request, tag=4):
    """Expire overdue leases at a partition leader, and return only its delivery status."""


class GetStats(_Request, tag=5):
    """Return the subscription's backlog statistics for the receiver's partitions."""


class FlushDeadLetters(_Request, tag=6):
    """Publish the pending dead letters of the receiver's partitions."""


class Seek(_Request, tag=7):
    """Move partitions to new positions."""

    positions: Annotated[list[Position], Meta(max_length=SHARD_POSITIONS_MAX)]


class NextChunk(_Request, tag=8):
    """Fetch the next chunk of a response that was too large for one message."""

    number: _U64


class Inspect(_Request, tag=9):
    """Return the delivery state of one message, optionally once its history records are stored."""

    topic_id: _U64
    partition: _U16
    offset: _I63
    awaits_history: bool = False


class Resolve(_Request, tag=10):
    """Return the positions that a seek to ``start`` would have in the addressed slots."""

    number: _U64
    name: str
    topics: tuple[str, ...]
    dead_letter: str
    start: str | Sequence[tuple[str, _U16, _U64]]


class ReadStarts(_Request, tag=11):
    """Return the revisions and start positions of subscriptions that the receiver owns."""

    numbers: Annotated[list[_U64], Meta(max_length=STARTS_BATCH_MAX)]


class ListHolds(_Request, tag=12):
    """Return the revision of each subscription in the addressed slots that holds retention.

    Rejected if the receiver serves one of the slots, because the list could then change.
    """


class ClampOffsets(_Request, tag=13):
    """Limit each (topic, partition, offset) to the end of its partition."""

    offsets: list[tuple[str, _U32, _U64]]


class CheckCursor(_Request, tag=14):
    """Return the entries that are past messages lost in a restore, rewound to the first of those."""

    entries: list[CursorEntry]


class Cancel(Inspect, tag=15):
    """Cancel one message, and return its state afterwards."""


class AwaitDeadLetters(_Request, tag=16):
    """Wait briefly for the dead letters being stored. Sent only after ``is_storing_dead_letters``."""


class Promote(Inspect, tag=17):
    """Make a delayed or retrying message due now, and return ``promoted`` or else its state."""


class ListMessages(_Request, tag=18):
    """List unsettled messages from a (topic id, partition, offset) on, as a ``MessagePage``."""

    state: UnsettledState | None
    start: tuple[_U64, _U16, _I63]
    limit: Annotated[int, Meta(ge=1, le=MESSAGE_LIST_PAGE_MAX)]
    key: bytes | None = None
    task: str | None = None


class AcknowledgeLate(Acknowledge, tag=19):
    """Like ``Acknowledge``, and accept an expired lease whose message was not delivered again."""


class GetStatsWithLeases(GetStats, tag=20):
    """Like ``GetStats``, with up to ``leases_max`` leases of each consumer instead of one."""

    leases_max: Annotated[int, Meta(ge=0, le=STATS_LEASES_MAX)]


class PromoteRetries(_Request, tag=30):
    """Make a bounded number of retries due now, from a (topic id, partition, offset) on."""

    start: tuple[_U64, _U16, _I63]


class AcknowledgeAsFollower(Acknowledge, tag=21):
    """Like ``Acknowledge``, from an owner that can confirm the commit in the addressed slots."""

    accepts_late: bool


class CommitLeases(_Request, tag=22):
    """Make the leases so far durable. ``is_follower`` is as in ``AcknowledgeAsFollower``."""

    is_follower: bool


class Prefetch(Pull, tag=23):
    """Like ``Pull``, and mark the leases as unstarted."""


class NamedPull(Pull, tag=64):
    """Like ``Pull`` or ``Prefetch``, for a subscription whose history names the worker."""

    is_prefetch: bool
    worker: Annotated[str, Meta(max_length=WORKER_NAME_LENGTH_MAX)]


class Receive(NamedPull, tag=65):
    """Like ``NamedPull``, for a ``ReceiveMessage``. It needs ``Feature.FIFO_BATCHES``."""


class ListTotals(_Request, tag=24):
    """Return the ``PartitionTotals`` of the receiver's partitions."""


class Heartbeat(_Request, tag=26):
    """Keep the progress values of some ack ids, and return whether their jobs were cancelled.

    The jobs of the first ``started_count`` leases are running. A receiver may ignore that, because
    the worker's next extension reports it again.
    """

    leases: Annotated[
        list[tuple[str, Annotated[bytes, Meta(max_length=JOB_PROGRESS_BYTES_MAX)] | None]],
        Meta(max_length=PULL_MESSAGES_MAX),
    ]
    started_count: Annotated[int, Meta(ge=0, le=PULL_MESSAGES_MAX)] = 0


class FlushOutcomes(_Request, tag=27):
    """Store the pending history records, replies and outcomes of job batch members."""


class FindInterests(_Request, tag=40):
    """Return the interests in a topic's partitions, and count their messages below an offset, if any."""

    topic_id: _U64
    count_below: dict[_U16, _U64 | None]


class FindGroupOffsets(_Request, tag=41):
    """Return the lowest offsets of the receiver's consumer groups, in partitions by topic id."""

    partitions: dict[_U64, list[_U16]]
    groups_max: _U16


class ReportPulls(_Request, tag=50):
    """Report a node's direct pulls and acks to the owner, which returns a ``Delegation`` or None.

    - ``client_pulls``: the pulls from the node's own clients since its last report.
    - ``served_pulls``: the pulls that have leased from its shard since then.
    - ``is_withholding``: whether its shard has messages that need a ``Directive``.
    - ``updated_slots``: the slots, on any node, in which its acks may have unblocked messages.
    - ``workers``: the names and addresses of the workers that have pulled from its shard.
    """

    number: _U64
    revision: _U32
    node_id: str
    client_pulls: _U32
    served_pulls: _U32
    has_backlog: bool
    is_withholding: bool
    updated_slots: Annotated[bytes, Meta(max_length=SLOTS_COUNT // 8)]
    due_in_ns: _I63 | None
    workers: Annotated[list[tuple[str, str]], Meta(max_length=REPORTED_WORKERS_MAX)]


class ReservePullId(_Request, tag=51):
    """Have the owner refer repeats of a pull to a node. Returns False if the pull is a repeat."""

    number: _U64
    node_id: str
    credential: str
    pull_id: bytes
    consumer: _U32


class GetLeasedBatch(_Request, tag=52):
    """End a direct pull for its repeat, and return the messages that it has leased."""

    number: _U64
    credential: str
    pull_id: bytes


Query = (
    Resolve
    | ReadStarts
    | ListHolds
    | ClampOffsets
    | CheckCursor
    | FindInterests
    | FindGroupOffsets
    | ReportPulls
    | ReservePullId
    | GetLeasedBatch
)
"""A request that needs no shard and writes nothing. Its result is MessagePack in ``Response.data``."""

Request = (
    Pull
    | Prefetch
    | NamedPull
    | Receive
    | Acknowledge
    | AcknowledgeLate
    | AcknowledgeAsFollower
    | CommitLeases
    | Heartbeat
    | Sent
    | Poll
    | GetStats
    | GetStatsWithLeases
    | FlushDeadLetters
    | FlushOutcomes
    | Seek
    | NextChunk
    | Inspect
    | Cancel
    | Promote
    | PromoteRetries
    | ListMessages
    | ListTotals
    | AwaitDeadLetters
    | Query
)


class Delegation(Struct, frozen=True, array_like=True):
    """Lets a node serve pulls and acks for ``DELEGATION_S``. It is the result of ``ReportPulls``.

    - ``directive``: the node may lease only if this was sent with the owner's last pull from it.
    - ``allows_volatile_leases``: whether it may serve pulls without an id.
    - ``nodes``: the nodes that can serve its pulls while its own shard has no backlog.
    - ``redirects``: how many of its next pulls must go to nodes that are below their share.
    """

    directive: Directive
    allows_volatile_leases: bool
    nodes: list[str]
    redirects: list[tuple[str, _U16]]


class JobProgress(NamedTuple):
    """The last progress value of a running job, as JSON, and the time of its report."""

    value: bytes
    at_ns: int


class DeliveredJob(NamedTuple):
    """The fields of a leased message that outlast its removal, if its subscription has a history.

    ``publisher`` is the hash of the publisher's name or, without a ``chosen_id``, of a generated key.
    """

    append_ns: int
    chosen_id: str | None
    key: str | None
    publisher: int
    task: str | None = None


class MessageState(Struct, frozen=True, array_like=True):
    """The response to ``Inspect``, ``Cancel`` and ``Promote``.

    - ``name``: a state of ``Subscription.message_state``, ``filtered``, ``expired``, ``missing``,
      or the message's ``hidden_by``.
    - ``detail``: the consumer's last error, or the filter header that the message lacks.
    - ``origin``: the id by which its dead letters refer to the message.
    - ``has_dead_letters``: whether this leader's partitions have ever had a dead letter.
    - ``cause``: why a ``settled`` message is settled, as in ``RecordState``.
    - ``has_stored_history``: if the request ``awaits_history``, whether no record is still queued.
    - ``job``: the fields of a leased message that has been removed, if they are known.
    """

    name: str
    attempts: int = 0
    until_ns: int = 0
    blocker: str | None = None
    detail: str = ""
    origin: str = ""
    append_ns: int = 0
    has_dead_letters: bool = False
    cause: str = "unknown"
    progress: JobProgress | None = None
    leased_ns: int = 0
    has_stored_history: bool = False
    job: DeliveredJob | None = None


class MessagePage(Struct, frozen=True, array_like=True):
    """All matching messages before ``next_position``. It is MessagePack in ``Response.data``."""

    records: list[ListedRecord]
    next_position: tuple[_U64, _U16, _I63] | None
    is_complete: bool
    previews: Sequence[tuple[bytes, int] | None] = ()
    """The start and the size of each record's value."""
    progress: Sequence[JobProgress | None] = ()
    ids: Sequence[tuple[str | None, str | None] | None] = ()
    """The id that each record's publisher chose and, for a redriven copy, the original's id."""
    tasks: Sequence[str | None] = ()

    def encode(self) -> bytes:
        """Encode the page without ``RecordState.cause``, which the wire format does not have."""
        records = [(state[:-1], *rest) for state, *rest in self.records]
        columns = self.previews, self.progress, self.ids, self.tasks
        return encode((records, self.next_position, self.is_complete, *columns))


class PromotedRetries(Struct, frozen=True, array_like=True):
    """The result of ``PromoteRetries``. It is MessagePack in ``Response.data``."""

    count: int
    next_position: tuple[_U64, _U16, _I63] | None


class RejectedLetter(Struct, frozen=True, array_like=True):
    """A message whose dead letter was rejected with the error ``code``."""

    topic: str
    partition: int
    message_id: str
    code: str


class Response(Struct, array_like=True):
    """A partition leader's delivery status, followed by the result of the request.

    - ``due_in_ns``: time until the next lease or retry deadline; None if there is none.
    - ``in_flight``: (consumer, messages, bytes) in flight.
    - ``rest``: token for the next chunk of ``data``; 0 if it is complete.
    - ``leased_for_ns``: time until the last lease ends, in response to ``GetStats``.
    - ``is_storing_dead_letters``: whether messages may be unblocked as soon as that is done.
    - ``unconfirmed``: the acks are durable once the owner has confirmed the commit of these ends.
    - ``key_update``, ``served_slots``: if the request had an update, the leases of keys in these slots.
    """

    due_in_ns: int | None = None
    has_more: bool = False
    in_flight: list[tuple[int, int, int]] = []
    stalled: list[int] = []
    data: bytes = b""
    messages: int = 0
    gaps: tuple[dict[str, object], ...] = ()
    rest: int = 0
    outcome: list[str] = []
    stats: SubscriptionStats | None = None
    withheld: Withheld | None = None
    leased_for_ns: int = 0
    rejected: list[RejectedLetter] = []
    inspected: MessageState | None = None
    is_storing_dead_letters: bool = False
    unconfirmed: list[LeaderEnd] = []
    key_update: bytes = b""
    served_slots: bytes = b""


class _AddressedRequest(Struct, array_like=True, gc=False):
    address: Address
    request: Request


encode: Final = msgspec.msgpack.Encoder().encode


def decode_request(body: bytes) -> tuple[Address, Request]:
    """Decode a request and its shard address. Raises LinkBroken if it is malformed."""
    message = decode_message(body, _AddressedRequest)
    return message.address, message.request
