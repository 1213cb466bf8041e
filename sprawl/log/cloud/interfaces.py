"""What the cloud tier needs of the rest of a node: its engine, its disk tier, the other nodes.

In: nothing. Out: protocols. Source: docs/design/cloud.md.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from sprawl.log.cloud.permits import Epochs, Sequences
from sprawl.log.maintenance import Lost
from sprawl.log.retention import ColdSpan, Expiring
from sprawl.log.windows import Window

Stand = tuple[int, int, int, int, int, int]
"""Slot, two epochs, the sequence behind its newest envelope, behind what is synced, behind what is committed."""

Records = Sequence[tuple[bytes, bytes | None]]
"""Keys and values of ``$sys.manifest``; without a value a key is taken back."""


class Stands(Protocol):
    """How the slots stand that other nodes hold, too."""

    def __call__(self, slots: Sequence[int] | None = None) -> Sequence[Stand]:
        """All of them, or some."""


class Engine(Expiring, Protocol):
    """What moving needs of the engine; its methods may be called on any thread."""

    def tail_lsn(self) -> int:
        """Where memory begins."""

    def shared_lsn(self) -> int:
        """Below this all replicas have what this node leads."""

    def settled_lsn(self) -> int:
        """What lies below is synced, and a majority has it where several nodes hold it; or it is void."""

    def record_manifests(
        self, slot: int, records: Sequence[tuple[bytes, bytes | None]], now_ns: int
    ) -> int:
        """Appends records of ``$sys.manifest``; the log position after them."""

    def topics_for_segment(
        self, ids: Sequence[int]
    ) -> list[tuple[int, str | None, list[tuple[int, int]]]]:
        """Names and lifetimes of topics."""

    def topic_states(self, ids: Sequence[int]) -> list[tuple[bytes, bytes]]:
        """Records of topics as they are now."""

    def export_topics(
        self, after: tuple[int, int] | None, limit: int
    ) -> list[tuple[tuple[int, int], bytes, list[tuple[int, int]]]]:
        """List one page of topic records with their partitions' offsets."""

    def is_needed(self, topic_id: int, partition: int, end: int) -> bool:
        """Whether records that end there can still be read, as far as offsets tell."""

    def is_cold(self, topic_id: int, partition: int) -> bool:
        """Whether the cloud alone has the oldest of a partition."""

    def last_expiry(self, data: bytes) -> int | None:
        """When the last record of an envelope is over; None for never."""

    def kept_until(self, since_ns: int, until_ns: int) -> int:
        """When what was appended at ``since_ns`` and expires at ``until_ns`` may go."""

    def pass_over_cold(self, spans: Sequence[ColdSpan]) -> None:
        """Raises low offsets over what lies in the cloud alone."""


class Disk(Protocol):
    """What moving needs of the disk tier."""

    @property
    def is_replica(self) -> bool:
        """Whether other nodes hold the log, too."""

    async def has_whole_index(self, window: Window) -> bool:
        """Whether the index of a window is whole; one that is not is built again."""

    def whole(self, first_lsn: int, slots: Iterable[int]) -> AbstractAsyncContextManager[None]:
        """Inside of it the window that begins there has all that it had shed of some slots. Raises Unavailable."""

    async def knows_damage(self) -> bool:
        """Whether it has met damage, since the start or before."""

    async def durable(self, end_lsn: int) -> None:
        """Returns once the disk has everything below a position."""

    async def put_states(self, states: dict[bytes, bytes], deletes: Sequence[bytes] = ()) -> None:
        """Puts named states; synced on return."""

    async def write_lows(self) -> None:
        """Makes the low offsets durable."""

    async def hand_over(self, window: Window, lost: Lost | None = None) -> None:
        """Lets the oldest window go to the cloud, and what is lost by that; nothing when it is gone already."""

    async def let_go(self) -> None:
        """Lets memory go of everything that it has now."""

    async def seal_until_now(self) -> int:
        """Has all in windows that was appended until now, once that is committed; where they end."""

    async def envelope(self, topic_id: int, partition: int, offset: int) -> bytes:
        """The batch that begins at an offset; empty where it is not there any more, or damaged."""


class Others(Protocol):
    """The other nodes of the cluster; each method raises SprawlError while one does not answer."""

    @property
    def node_id(self) -> str:
        """Of this node."""

    @property
    def cluster_id(self) -> str:
        """Of the cluster, as it was agreed on."""

    def is_elsewhere(self, slot: int) -> bool:
        """Whether this node does not lead a slot."""

    def home(self) -> tuple[str | None, int]:
        """Who leads slot 0, and under which epoch."""

    def uploads(self, node_id: str) -> Epochs:
        """The slots that a node moves to the cloud."""

    def uploaders(self) -> Sequence[str]:
        """The other nodes that move slots."""

    async def grant(self, epochs: Epochs, lasts: Sequences) -> tuple[int, Sequences]:
        """``Recorder.grant`` of the home."""

    async def announce(self, number: int, keys: Sequence[str]) -> bool:
        """``Recorder.announce`` of the home."""

    async def commit(self, number: int) -> bool:
        """``Recorder.commit`` of the home."""

    async def hurry(self, node_id: str, lasts: Sequences) -> str:
        """``CloudTier.hurry`` of another node."""

    async def sync_ownership(self, body: bytes) -> bytes:
        """Call ``Fencing.handle_sync`` on the coordinator. Empty if its version has no fencing."""

    async def sights(self, claim: str) -> Mapping[str, tuple[str, str, str, str, bool]]:
        """``Pledge.sight`` of all other members but those without a disk tier; of one that does not tell, why."""

    async def record(self, recorded: Sequence[tuple[int, Records]]) -> None:
        """Has records appended to slots that others lead; a majority has them on return."""

    async def ends(self) -> Mapping[int, int]:
        """The sequence behind what a majority has by now, of each slot that another node leads."""

    async def envelope(self, topic_id: int, partition: int, offset: int) -> bytes:
        """A batch that cannot be read here; empty where nobody can read it."""
