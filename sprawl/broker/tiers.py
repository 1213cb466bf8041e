"""The operations of the disk and cloud tiers that the broker uses."""

from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Final, NamedTuple, Protocol

from sprawl.backup.server import BackupServer
from sprawl.broker.disk_waits import FindCheckpointedKey, FindKey
from sprawl.cloud.cleanup.progress import PassProgress
from sprawl.cloud.stats import CloudStats, FlushProgress, TransactionWrites
from sprawl.common.native_types import PartitionTransaction, ReadRequest
from sprawl.log.read.lookups import LogLookups
from sprawl.log.read.page_reader import PageReader
from sprawl.log.stats import DiskStats

BlockingTransactions = Callable[[], Awaitable[Sequence[PartitionTransaction]]]
"""Returns the open transactions that keep a nearly full log from freeing space."""


class Disk(Protocol):
    """The disk tier operations that the broker uses."""

    @property
    def reader(self) -> PageReader:
        """The reader of messages that were evicted from memory."""

    @property
    def state(self) -> str:
        """The ``state`` of ``stats``, without its scan of all windows."""

    def stats(self) -> DiskStats:
        """Return the tier's current statistics without blocking."""

    async def save_start_offsets(self) -> None:
        """Persist the log start offsets that retention has raised."""

    async def evict_memory(self) -> None:
        """Evict from memory everything that is already on disk."""

    async def compact(self, timeout_s: float) -> bool:
        """Apply retention and reclaim space. Return False if still running after ``timeout_s``."""


class LogCompaction(Protocol):
    """This node's part of a full compaction; see ``sprawl.log.full_compaction``."""

    @property
    def errors(self) -> list[str]: ...
    @property
    def warnings(self) -> list[str]: ...
    @property
    def remaining_bytes(self) -> int: ...

    async def apply_retention(self) -> None:
        """Commit the log start offsets of the led partitions. Raises Unavailable to be repeated."""

    def require_replicated(self) -> None:
        """Raise Unavailable while a follower lacks an entry from before ``apply_retention`` ended."""

    async def erase(self) -> None:
        """Erase the removed messages from the disk. Raises Unavailable to be repeated."""


class CloudReads(Protocol):
    """The reader of messages in the bucket."""

    def expect_reads(self, consumer: Hashable, requests: Sequence[ReadRequest]) -> None:
        """Start prefetching for the reads that a consumer of many partitions will make next."""


class Cloud(Protocol):
    """The cloud tier operations that the broker uses."""

    @property
    def reads(self) -> CloudReads: ...

    def stats(self) -> CloudStats:
        """Return the tier's current statistics without blocking."""

    async def check_store(self) -> str:
        """Probe the object store. Return the failure reason, or an empty string if it works."""

    def track_transactions(self, writes: Callable[[], TransactionWrites]) -> None:
        """Set the function that counts what transactions have appended on this node."""

    async def reclaimable_bytes(self) -> int:
        """Estimate the bytes of removed messages in the segments of this node's slots."""

    async def fork(self) -> None:
        """Start moving the cloud tier to a new bucket prefix after it was fenced from its own."""

    async def flush_cluster(self) -> None:
        """Schedule the upload of all current messages on every leader, regardless of their age."""

    async def poll_flush(self, flush_id: str) -> FlushProgress:
        """Start uploading all current messages for a new ``flush_id``, and return the progress."""


class Tiers(NamedTuple):
    """A node's tiers below memory. ``find_key`` searches its log, also if that is in memory."""

    disk: Disk | None = None
    cloud: Cloud | None = None
    find_key: FindKey | None = None
    backups: BackupServer | None = None
    blocking_transactions: BlockingTransactions | None = None
    find_checkpointed_key: FindCheckpointedKey | None = None
    new_compaction: Callable[[], LogCompaction] | None = None
    compact_bucket: Callable[[str], Awaitable[PassProgress]] | None = None
    keys_indexed_since_ns: Callable[[], Awaitable[int]] | None = None
    bucket_warnings: Callable[[], Awaitable[list[str]]] | None = None
    lookups: LogLookups | None = None


NO_TIERS: Final = Tiers()
