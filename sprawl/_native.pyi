"""Type stubs for the Python bindings of the Rust crate ``sprawl-core``.

An *envelope* is a log entry: a 64-byte header and a record batch. An *LSN* is a byte position in
the local log, and a *window* is a sealed, indexed range of it. A *tick* is one event loop
iteration, and a *mark* is the tick number that a response waits on for durability.

Every method is synchronous, returns within a millisecond, and raises errors from ``sprawl.errors``.
Times are nanoseconds since the Unix epoch.

Long tuples are named in ``sprawl.common.native_types``, unless they are created per message or per batch.
"""

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any, ClassVar, Final, Literal, Self, TypedDict, final

from sprawl.common.engine_types import Stats, StoredMessage, TopicEntry, TopicInfo, TopicSummary
from sprawl.common.native_types import (
    CloudSpan,
    CompactedPartition,
    DeliverySummary,
    Extent,
    IndexedPartition,
    JobBatchDestination,
    JobBatchSource,
    JobBatchTopic,
    KafkaPartition,
    KafkaPendingSearch,
    LastBatch,
    ListingStep,
    LogEntry,
    OversizedRequest,
    PartitionOverRetention,
    PartitionTransaction,
    PendingDeadLetter,
    ProducerState,
    ProduceVerification,
    ReadRequest,
    RecordState,
    ReplicaPosition,
    ResizedBatch,
    SettledPartition,
    TimestampScanStep,
    UploadContext,
    Worker,
)
from sprawl.security.principal import Principal

__version__: str
JOB_BOUNDS_MS: tuple[int, ...]
"""The inclusive upper bounds of the histograms of ``Subscription.take_job_stats``."""

# codec

# offset, timestamp_ms, key, value (None: null), headers, ttl_s, idempotency_key, content_type
type _Record = tuple[
    int,
    int,
    bytes | None,
    bytes | None,
    list[tuple[bytes, bytes]],
    int | None,
    str | None,
    str | None,
]

def encode_batch(
    records: Iterable[
        tuple[bytes | None, bytes | None, Sequence[tuple[bytes, bytes | None]] | None, int]
    ],
    codec: int = 0,
    producer: tuple[int, int, int] | None = None,
    *,
    is_extended: bool = False,
    inherited_headers: tuple[bytes, Sequence[bytes]] | None = None,
) -> bytes:
    """Encode (key, value, headers, timestamp_ms) tuples as one RecordBatch v2.

    Base offset and leader epoch are 0. The reserved headers 0x01 (TTL, 4 bytes), 0x02 (idempotency
    key) and 0x03 (content type) are validated. Codecs are 0 none, 1 gzip, 2 snappy, 3 lz4 and 4
    zstd; records stay uncompressed if they do not shrink or would exceed the ratio limit.
    ``producer`` is (id, epoch, first sequence). ``is_extended`` lifts the limits on keys and
    headers. With it, each record's headers can follow ``inherited_headers``: a value of
    ``abridged_headers``, and the names in it to omit.
    Raises SprawlError (``invalid_batch``, ``too_large``, ``unsupported_media_type``).
    """

def publisher_header(name: str) -> bytes:
    """Return the value of the unnamed header that names a credential as a job's publisher."""

def decode_batches(
    data: bytes,
    null_headers: dict[int, tuple[int, ...]] | None = None,
    *,
    abridged_headers: dict[int, bytes] | None = None,
) -> list[_Record]:
    """Decode concatenated batches, checking checksums and decompression limits.

    A null header value is returned as empty. ``null_headers`` receives the indexes of such headers,
    by record offset. With ``abridged_headers``, a record with very many headers keeps only its first
    and last ones, and that dictionary receives all of them, encoded. It also receives the headers of a
    record that names its publisher, because that header is not returned.

    Raises SprawlError (``invalid_batch``, ``bad_checksum``, ``too_large``,
    ``unsupported_media_type``).
    """

def verify_batches(data: bytes) -> list[tuple[int, int, int | None, bool]]:
    """Validate concatenated batches as a node does before appending them.

    Returns (length, records, smallest TTL in seconds, is compressed) for each. Raises the same
    errors as ``decode_batches``.
    """

def decode_envelopes(
    data: bytes,
) -> tuple[list[LogEntry], int]:
    """Return the complete envelopes at the start of ``data`` and the number of bytes consumed.

    Raises SprawlError (``invalid_batch``) for malformed input.
    """

def slot_of(name: str, partition: int) -> int:
    """Return the hash slot (0 to 4095) of a partition. The mapping never changes."""

def murmur2(key: bytes) -> int:
    """Compute the 32-bit Murmur2 hash with Kafka's seed."""

def topic_id_text(topic_id: int) -> str:
    """Format a topic id as 13 characters of lowercase base32."""

def topic_id_parse(text: str) -> int | None:
    """Parse the output of ``topic_id_text``, or return None if it is invalid."""

def message_id(topic_id: int, partition: int, number: int, is_delayed: bool = False) -> str:
    """Format a message id as ``{topic id}-{partition}-{offset}``, or ``…-d{number}`` if delayed."""

def parse_job_id(text: str) -> tuple[int, int, int] | None:
    """Return the topic id, partition and offset in a broker id or an SQS ``MessageId``, or None."""

def message_id_parse(text: str) -> tuple[int, int, int, bool]:
    """Parse an id into the arguments of ``message_id``.

    Raises SprawlError (``invalid_parameter``).
    """

def cursor_encode(entries: Sequence[tuple[int, int, int, int]]) -> str:
    """Encode (topic_id, partition, epoch, next offset) entries, in any order, as a cursor.

    Raises SprawlError (``too_many_partitions``, or ``invalid_cursor`` for a repeated partition).
    """

def cursor_decode(text: str) -> list[tuple[int, int, int, int]]:
    """Decode a cursor into sorted entries. Raises SprawlError (``invalid_cursor``)."""

# disk

# Read-only and contiguous. A view into LMDB's map is valid until its transaction ends: the caller
# keeps that from happening during a call, nothing is kept after it.
type _Buffer = bytes | memoryview | Slice
# base offset, window-relative LSN, bytes of envelope and batch, records, append time
type _PartitionEntry = tuple[int, int, int, int, int]

class _WindowHeader(TypedDict):
    first_lsn: int
    end_lsn: int
    batches: int
    records: int
    oldest_ns: int
    newest_ns: int
    bloom_bytes: int
    value_counts: tuple[int, int, int, int, int, int, int, int]

def encode_file_header(
    kind: int, log_id: int, number: int, salt: int, *, is_first_use: bool = False
) -> bytes:
    """Encode the first page of a log file whose extents are of the given kind.

    ``is_first_use`` declares that the file has never been recycled.
    """

def parse_file_header(page: _Buffer) -> tuple[int, int, int, int] | None:
    """Return a log file's (kind, log id, number, salt), or None if its header is corrupt."""

def encode_extent(kind: int, offset: int, lsn: int, spans: Sequence[tuple[int, int]]) -> bytes:
    """Encode a marker or an adopted extent, given each span's (kind, length). Raises ValueError."""

def parse_extent(value: _Buffer) -> Extent | None:
    """Decode an extent header, or return None if it is corrupt."""

def join_extents(
    pairs: Iterable[tuple[_Buffer, _Buffer]], end_lsn: int
) -> tuple[list[Extent], list[bytes]]:
    """Return the valid extents from ``end_lsn`` on, and the other keys, among ``log`` pairs.

    Extents that are adjacent in the log and in a file are joined, and keep the first ``value``.
    """

def extent_spans(value: _Buffer) -> list[tuple[int, int]]:
    """Return the (kind, length) of each span of an extent, or [] if its header is corrupt."""

@final
class LogFiles:
    """A folder of log files and a cache of their descriptors. I/O releases the GIL."""

    def __new__(cls, folder: os.PathLike[str] | str, open_files_max: int) -> Self: ...
    def close(self, number: int | None = None) -> None:
        """Close the cached descriptor of one file, or of all files."""

    def find_extents(self, number: int, offset: int) -> list[bytes]:
        """Return a file's valid extent headers from ``offset`` on, also those after a corrupt one."""

    def punch_holes(self, number: int, ranges: Sequence[tuple[int, int]]) -> None:
        """Deallocate page-aligned ranges of a file. Raises OSError."""

@final
class ExtentReader:
    """Reads the extents with the given ascending headers, ignoring corrupt ones.

    I/O releases the GIL and can raise OSError. Bytes that a file lacks count as lost.
    """

    STALE_REASON: ClassVar[str]
    """The reason that reads and scans give for a span whose hash cannot be confirmed."""

    def __new__(cls, files: LogFiles, values: Sequence[_Buffer]) -> Self: ...
    def read(
        self, ranges: Sequence[tuple[int, int]], *, allow_stale: bool = False
    ) -> list[bytes | tuple[int, int, int, str]]:
        """Read each (LSN, length), or return its first absent (span kind, LSN, end LSN, reason).

        With ``allow_stale``, span hashes are not verified.
        """

    def read_joined(
        self, ranges: Sequence[tuple[int, int]], yield_point: Callable[[], None] | None
    ) -> Slice:
        """Read each (LSN, length) into one buffer. Raises LogDamaged if a part is absent or stale.

        ``yield_point`` is called between reads.
        """

    def span_at(self, lsn: int) -> tuple[int, int] | None:
        """Return the LSN and end LSN of the span that covers ``lsn``."""

    def layout(self, lsn: int, end_lsn: int) -> list[tuple[int, int, int, str]]:
        """Divide a range into (span kind, LSN, end LSN, reason). All data has the kind 0."""

    def first_gap(self, lsn: int, end_lsn: int) -> tuple[int, int] | None:
        """Return the first part of a range that no extent covers."""

    def scan(
        self, lsn: int, end_lsn: int
    ) -> tuple[int, list[tuple[int, int, str, tuple[int, int, int, int] | None]]]:
        """Verify a range of whole entries, and return the bytes read and the corrupt ranges.

        Each is (LSN, end LSN, reason, the unverified topic id, partition, base and record count).
        """

    def evict_from_cache(self) -> None:
        """Drop the clean pages of the extents from the page cache."""

    def rewrite(
        self,
        target: tuple[os.PathLike[str], int, int],
        bounds: Sequence[int],
        *,
        clean: Sequence[tuple[int, int]] = ...,
        prune: Sequence[tuple[int, int]] = ...,
        refill: Sequence[tuple[int, _Buffer]] = ...,
        overwrite: Sequence[tuple[int, _Buffer]] = ...,
        copy_all: bool = False,
        allow_loss: bool = False,
    ) -> tuple[list[int], list[bytes], int]:
        """Write edited copies of the extents to the new file (path, number, salt), without syncing.

        Only extents that change are copied, unless ``copy_all``. New extents also end at the
        ``bounds``, where entries start. Returns the LSNs of the copied extents, the new headers and
        the change in pruned bytes. Raises LogDamaged if a range to refill is not pruned, or if
        data to copy is unreadable. With ``allow_loss``, such data becomes a lost span instead.
        """

@final
class ExtentWriter:
    """Appends synced extents to log files of about ``file_bytes``. Thread-safe.

    I/O releases the GIL and can raise OSError. With ``is_volatile``, nothing is synced.
    """

    def __new__(cls, file_bytes: int, *, is_volatile: bool) -> Self: ...
    @property
    def needs_file(self) -> bool:
        """Whether the writer has asked for its next file."""

    def wait_until_file_is_needed(self, timeout_s: float) -> None:
        """Block until ``needs_file``, ``interrupt_wait`` or the timeout."""

    def interrupt_wait(self) -> None:
        """End the current or next ``wait_until_file_is_needed``."""

    def set_next_file(
        self, path: os.PathLike[str], number: int, salt: int, *, is_direct: bool = False
    ) -> None:
        """Supply the next file. Its header and its name must be synced.

        With ``is_direct``, its writes bypass the page cache if the file system allows that.
        """

    def append(self, lsn: int, parts: Sequence[_Buffer]) -> bool:
        """Write and sync entries as one extent. Return False if there is no file yet."""

    def unstored(self) -> list[bytes]:
        """Return the headers of the extents that are not marked as stored, oldest first."""

    def mark_stored(self, count: int) -> None:
        """Forget the oldest ``count`` headers, which are now in LMDB."""

    def trim(self, number: int) -> int | None:
        """Truncate the active or next file after its extents. Return its size; None for others."""

    def close(self) -> None:
        """Close the files."""

@final
class CommitWriter:
    """Makes commits durable, in the journal or in a log file. I/O releases the GIL.

    The methods are thread-safe, can raise OSError, and return False if ``extents`` needs its first
    file. After any error but a full disk, every later write fails too.
    """

    def __new__(
        cls,
        journal: JournalFile,
        extents: ExtentWriter,
        salt: int,
        journal_bytes: int,
        pending_bytes_max: int,
    ) -> Self: ...
    def put(self, lsn: int, parts: Sequence[_Buffer]) -> bool:
        """Write and sync the next log bytes, and then write an end marker to the journal."""

    def flush(self) -> bool:
        """Move the journal's pending bytes to a log file."""

    def erase(self) -> bool:
        """Flush the journal and overwrite its records, with no commit in between."""

@final
class JournalFile:
    """A writer for the write-ahead journal. Writes release the GIL and can raise OSError."""

    def __new__(cls, path: os.PathLike[str] | str, *, is_volatile: bool = False) -> Self:
        """Open an existing file. With ``is_volatile``, writes skip fsync."""

    def write(self, at: int, data: _Buffer) -> None:
        """Write and fsync ``data`` at file offset ``at``."""

@final
class CommitSignal:
    """Thread-safe notifications between the event loop and the commit thread."""

    def __new__(cls) -> Self: ...
    def fileno(self) -> int:
        """Return a descriptor that becomes readable when ``take_synced`` has a result."""

    def ring(self) -> None:
        """Wake the commit thread because new data is ready."""

    def call(self) -> None:
        """Interrupt the current or next ``wait`` or ``Engine.commit_into`` for other work."""

    def wait(self, timeout_s: float) -> None:
        """Block without the GIL until ``ring``, ``call`` or the timeout. Earlier signals count."""

    def take_synced(self) -> tuple[int, int] | None:
        """Take (end LSN, mark) of the last commit synced by ``Engine.commit_into``, if any."""

    def counts(self) -> tuple[int, int, int, list[int]]:
        """Return the commit count, bytes, total ns, and a power-of-two latency histogram in ns."""

def journal_begun(salt: int, data: _Buffer, at: int) -> int | None:
    """Return the unverified LSN of the journal record at ``data[at:]``.

    Returns None for an end marker or a different salt.
    """

def journal_read(salt: int, data: _Buffer, at: int) -> tuple[int, bytes] | None:
    """Return the LSN and payload of the journal record at ``data[at:]``.

    The payload is empty if only the header is valid. Returns None if the header is invalid too.
    """

def build_window(
    first_lsn: int,
    parts: Sequence[_Buffer],
    verify: bool,
    skip: Sequence[tuple[int, int]] = ...,
) -> tuple[_WindowHeader, list[tuple[bytes, Slice]]]:
    """Build a window's header and its index pairs, sorted by key.

    ``parts`` holds the whole window: 1 to ``WINDOW_BYTES_MAX`` bytes ending on an envelope
    boundary. ``skip`` lists ascending corrupt LSN ranges, which need filler bytes but are not read.
    ``verify`` checks checksums. Releases the GIL from 64 KiB. Raises LogDamaged for a corrupt
    envelope or out-of-order offsets or sequences.
    """

def index_without_slots(
    index: Sequence[tuple[_Buffer, _Buffer]], slots: bytes
) -> tuple[_WindowHeader, list[tuple[bytes, Slice]]] | None:
    """Filter a complete window index by a slot bitmap. Returns None if nothing changes."""

def dedup_without_partitions(
    values: Sequence[_Buffer], partitions: Sequence[tuple[int, int]]
) -> list[bytes | None]:
    """Filter values of index sections 6 and 7. A value with no entries left becomes None."""

def seal_window(
    first_lsn: int, parts: Sequence[_Buffer], keyed: _Buffer
) -> tuple[_WindowHeader, list[tuple[bytes, Slice]]]:
    """Index the output of ``LogStorage.window`` like ``build_window``, without verifying it."""

@final
class KeyQuery:
    """The entries that a search wants from the key index, which is section 6."""

    @staticmethod
    def messages(id: str) -> KeyQuery:
        """Find the messages that have this idempotency key or ``sprawl-job-id`` header."""

    @staticmethod
    def job_records(id: str) -> KeyQuery:
        """Find those messages, and the job's dead letters, redriven copies and history records."""

    @staticmethod
    def history_of_key(key: bytes, start: tuple[int, int, int], count_max: int) -> KeyQuery:
        """Find the history records with a message key, from ``start`` to its partition's end."""

    def since(self, since_ns: int) -> KeyQuery:
        """Find only the records that were appended at this time or later."""

    @property
    def since_ns(self) -> int:
        """The earliest append time of a match."""

    @property
    def first(self) -> bytes:
        """The first possible match, encoded like the suffix of an index key."""

    @property
    def last(self) -> bytes:
        """The last possible match, in the same encoding."""

    @property
    def count_max(self) -> int:
        """The number of matches after which the search of one window may stop."""

    def find_in(self, value: _Buffer) -> tuple[list[tuple[int, int, int]], bool]:
        """Return a value's matches, and whether the next one may have more. Raises LogDamaged."""

type _Tally = tuple[int, int, int, int, tuple[int, int, int]]

@final
class FailureCounter:
    """Counts the failures of tasks in the key index, by task and by group of errors."""

    def query(self, task: str | None, since_ns: int) -> KeyQuery:
        """Return a query whose matches are added to this counter, instead of being returned."""

    @property
    def is_full(self) -> bool:
        """Whether ``FAILURE_GROUPS_MAX`` has kept a task or an error from being counted."""

    def top(
        self, tasks_max: int, errors_max: int
    ) -> tuple[list[tuple[int, _Tally, list[tuple[int, _Tally]]]], int]:
        """Return the hash, total and errors of the most failed tasks, and the number of the others."""

@final
class UnindexedKeys:
    """Some batches whose keys are in no window index yet."""

    @property
    def first_lsn(self) -> int: ...
    def find(self, query: KeyQuery) -> list[tuple[int, int, int]]:
        """Return the (topic id, partition, offset) of the matches. Releases the GIL."""

def may_be_generated_key(key: str) -> bool:
    """Return whether an idempotency key has a form that some client generates for one call."""

def key_hash(key: str) -> bytes:
    """Return the 16-byte hash by which index section 6 sorts an idempotency key."""

def without_lookup_ids(value: _Buffer) -> bytes | None:
    """Return a value of a key index with only its idempotency keys, if any. Raises LogDamaged."""

def key_hash_range(value: _Buffer) -> tuple[int, int]:
    """Return the first and last key hash in a value of a key index. Raises LogDamaged."""

def find_key_entries(value: _Buffer, hash: bytes) -> tuple[list[tuple[int, int, int]], bool]:
    """Find an idempotency key hash in a value of index section 6.

    Pass the value with the greatest key <= (window, 6, hash), or the section's first. Returns
    (topic id, partition, offset) tuples and whether the next value may have more. Raises
    LogDamaged.
    """

def window_header(value: _Buffer) -> _WindowHeader:
    """Parse the window header stored under key (window, 0). Raises LogDamaged."""

def check_index_value(key: _Buffer, value: _Buffer) -> None:
    """Raise LogDamaged unless an index value is valid and matches its key."""

def locate_bloom_block(topic_id: int, partition: int, bloom_bytes: int) -> tuple[int, int] | None:
    """Return the (value ordinal, body offset) of a partition's Bloom filter block.

    Returns None for an empty filter, which means that the window has no batches.
    """

def bloom_admits(value: _Buffer, topic_id: int, partition: int, bloom_bytes: int) -> bool:
    """Return whether a window may contain a partition. There are no false negatives.

    Pass the value that ``locate_bloom_block`` selects. Raises LogDamaged.
    """

def find_entries(
    value: _Buffer, topic_id: int, partition: int, offset: int, bytes_max: int
) -> tuple[list[_PartitionEntry], bool]:
    """Return a partition's index entries from the batch that contains or follows ``offset``.

    Pass the value with the greatest key <= (window, 1, topic id, partition, offset), or the first
    of section 1. Stops before exceeding ``bytes_max``, but always includes the first match. The
    flag says whether the next value may have more. Raises LogDamaged.
    """

def all_entries(value: _Buffer) -> list[tuple[int, int, int, int, int, int]]:
    """List the batches in a partition index value. Raises LogDamaged.

    Each is (topic id, partition, base offset, records, window-relative LSN, bytes).
    """

def entries_of_slots(
    value: _Buffer, slots: bytes
) -> list[tuple[int, int, int, int, int, int, int]]:
    """List the batches of an index value that are in the ``slots`` bitmap. Raises LogDamaged.

    Each is (window-relative LSN, bytes, slot, topic id, partition, base offset, records).
    """

def last_entries(value: _Buffer) -> list[LastBatch]:
    """Return each partition's last batch in an index value. Raises LogDamaged.

    The final partition may continue in the next value.
    """

def find_sequences(
    value: _Buffer, slot: int, sequence: int, count_max: int
) -> tuple[list[tuple[int, int, int]], bool]:
    """Return up to ``count_max`` batches of a slot, starting at ``sequence``.

    Each is (sequence, window-relative LSN, epoch). ``value`` and the flag work as in
    ``find_entries``, but for section 2.
    """

def last_sequences(value: _Buffer) -> list[tuple[int, int, int]]:
    """Return (slot, sequence, epoch) for each slot's last batch in a slot index value."""

@final
class SummaryBuilder:
    """Summarizes the indexes of up to 64 consecutive windows."""

    def __new__(cls) -> Self: ...
    def add_window(self, index: Sequence[tuple[_Buffer, _Buffer]]) -> None:
        """Add the complete index of the next window, in key order. Raises LogDamaged."""

    def directory(self) -> bytes:
        """Encode which windows have each partition and slot."""

    def topics(self) -> list[tuple[bytes, bytes]]:
        """Return the topic records, in log order."""

    def totals(self) -> tuple[bytes, bytes, bytes] | None:
        """Encode the arguments of ``restore_summary``, or return None if they are too large."""

def restore_summary(engine: Engine, runs: bytes, ttls: bytes, sequences: bytes) -> None:
    """Do the work of ``restore_batches`` and ``restore_sequences`` for all summarized windows."""

def retained_run_bytes(engine: Engine, runs: bytes) -> int:
    """Return the size of a summary's runs that no log start offset has entered."""

def has_trimmed_run(runs: bytes, start_offsets: bytes) -> bool:
    """Return whether an offset is inside a run, given sorted ``>QHQ`` rows by topic and partition."""

def find_in_directory(directory: bytes, topic_id: int, partition: int) -> tuple[int | None, int]:
    """Return a partition's first offset, and a bit for each of its windows. Topic 0 has the slots."""

def windows_of_slots(directory: bytes, slots: Sequence[int]) -> int:
    """Return a bit for each window with entries or topic records of ``slots``."""

def record_kinds() -> list[tuple[str, bytes, int, str, str]]:
    """Return the name, code, key length, scope and deletion rule of each record kind."""

def state_entries(value: _Buffer) -> list[tuple[bytes, bytes | None]]:
    """Decode a value of the state section into sorted (key, state) pairs. Raises LogDamaged.

    A state of None is a tombstone.
    """

def state_pack(states: Sequence[tuple[_Buffer, _Buffer | None]]) -> list[Slice]:
    """Encode the latest state of each key into values of the state section, sorted by key.

    Raises LogDamaged for an empty key, a key over ``KEY_BYTES_MAX``, or a state over
    ``PROGRESS_BYTES_MAX``.
    """

@final
class TtlIndex:
    """The TTLs of on-disk records, by partition and offset."""

    def __new__(cls, values: Sequence[_Buffer]) -> TtlIndex:
        """Load TTL index values (section 5).

        Releases the GIL from 64 KiB. Raises LogDamaged.
        """

# routing

# leader (member index or None), epoch, replicas (indexes), bits of the replicas in sync
type _SlotEntry = tuple[int | None, int, list[int], int]
# topic index, slot of partition 0, leader
type _Route = tuple[int, int, int]

@final
class SlotTable:
    """The immutable leader, replicas and epoch of each of the 4096 slots."""

    def __new__(
        cls, members: Sequence[str], entries: Sequence[_SlotEntry], table_epoch: int
    ) -> SlotTable:
        """Build a table from one entry per slot. Raises ValueError for a bad slot or member."""

    @staticmethod
    def single(member: str, epoch: int) -> SlotTable:
        """Build a single-node table. ``epoch`` is both the slot epoch and the table epoch."""

    @staticmethod
    def decode(data: bytes) -> SlotTable:
        """Parse the output of ``encode``. Raises ValueError if it is invalid."""

    def encode(self) -> bytes:
        """Serialize the table with a checksum."""

    def leader(self, slot: int) -> int | None:
        """Return the leader's member index, or None. Raises IndexError for an invalid slot."""

    def leader_id(self, slot: int) -> str | None:
        """Return the leader's node id, or None. Raises IndexError for an invalid slot."""

    def epoch(self, slot: int) -> int:
        """Return the slot's leader epoch. Raises IndexError for an invalid slot."""

    def replicas(self, slot: int) -> list[int]:
        """Return the replicas' member indexes. Raises IndexError for an invalid slot."""

    def entries(self) -> list[_SlotEntry]:
        """Return all entries in slot order."""

    def groups(self) -> list[tuple[_SlotEntry, list[int]]]:
        """Group slots with identical entries, ordered by each group's first slot."""

    def without_leaders(self, slots: Sequence[int]) -> SlotTable:
        """Return a copy in which ``slots`` have no leader. Raises IndexError for a bad slot."""

    def member(self, node_id: str) -> int | None:
        """Return a node's member index, or None if it is not in the table."""

    @property
    def members(self) -> list[str]:
        """The node ids, by member index."""

    @property
    def table_epoch(self) -> int:
        """The table's version, which increases with each change."""

    def __eq__(self, other: object, /) -> bool: ...
    __hash__: ClassVar[None]  # type: ignore[assignment]

type _SlotEnd = tuple[int, int, list[tuple[int, int]], list[int]]
type _PartitionOffsets = tuple[int, int, int, int]

@final
class SlotSnapshots:
    """Exports and installs slot snapshots. Slots given as bytes are a little-endian bitmap."""

    def sealed_ends(self, slots: Sequence[int]) -> list[_SlotEnd]:
        """Return (slot, next sequence, epoch history, internal offsets) as of the sealed log."""

    def partition_offsets(self, partitions: Sequence[tuple[int, int]]) -> list[_PartitionOffsets]:
        """Return (topic id, partition, start offset, offset after recovery) of known partitions."""

    def committed_end(self, topic_id: int, partition: int) -> int:
        """Return a partition's committed end offset, or 0 if its topic is unknown."""

    def written_partitions(self, slots: bytes) -> tuple[list[tuple[int, int]], int]:
        """Return the sorted partitions that were ever written, and their local size in bytes."""

    def filter_dedup(self, value: bytes, slots: bytes) -> bytes | None:
        """Reduce a value of index section 6 or 7 to ``slots``, or return None if nothing is left."""

    @staticmethod
    def is_intact(entry: bytes) -> bool:
        """Return whether ``entry`` is one log entry with a valid checksum."""

    def reserve_sequences(self, slots: Sequence[int]) -> list[int]:
        """Use up sequence 0 of ``slots`` and of slots with topics or offsets. Return the changed ones."""

    def reset_follower(self, peer: int, slots: Sequence[int]) -> None:
        """Forget what a follower has acknowledged, because it is replacing the slots."""

    def is_installing(self, slot: int) -> bool:
        """Return whether a snapshot is replacing the slot."""

    def absent_slots(self, slots: Sequence[int]) -> list[int]:
        """Return those of ``slots`` that this node does not store, or is still installing."""

    def set_installing(self, slots: Sequence[int], is_installing: bool) -> None:
        """Start or end an installation. The slots must be neither led nor followed meanwhile."""

    def level_slots(self, slots: Sequence[int]) -> list[int]:
        """Select the slots in which this follower has reached and synced its leader's log end."""

    def commit_installed(self, slots: Sequence[int]) -> None:
        """Commit the snapshot entries that recovery has replayed."""

    def install_downtime(self, spans: Sequence[tuple[int, int]]) -> None:
        """Add the source's downtime intervals."""

    def install_starts(self, partitions: Sequence[_PartitionOffsets]) -> None:
        """Adopt the log start offsets that are beyond all local data."""

    def install_entries(self, entries: bytes) -> bool:
        """Append and commit entries. Return False if memory is full; repeat the call later."""

    def install_end(self, end: _SlotEnd) -> None:
        """Set where a slot continues after its snapshot, whose entries must be sealed."""

    def resume_partition(self, topic_id: int, number: int, offset: int) -> int | None:
        """Continue a partition at ``offset`` or later. Return its slot if that skips offsets."""

@final
class Link:
    """An established peer link: framing, flow control, encryption and heartbeats, without I/O.

    ``channel_max`` is the highest channel that the peer knows. Sending raises TooLarge for a body
    above ``LINK_BODY_BYTES_MAX``.
    """

    def __new__(
        cls,
        encryption_key: bytes,
        decryption_key: bytes,
        channel_max: int = ...,
        key_records_max: int = ...,
    ) -> Link: ...
    @property
    def unsent_bytes(self) -> int:
        """The queued bytes that ``take`` has not returned yet."""

    def credit(self, channel: int) -> int:
        """Return a channel's flow-control credit in bytes. If positive, one body may exceed it."""

    def send(self, channel: int, body: bytes) -> bool:
        """Queue a one-way message. Return False if the channel has no flow-control credit."""

    def request(self, channel: int, body: bytes) -> int:
        """Queue a request and return its id, or 0 without credit or with too many pending."""

    def respond(self, request_id: int, body: bytes, *, is_error: bool = False) -> None:
        """Queue the only response to a request. After TooLarge the request is still pending."""

    def receive(
        self,
        buffer: bytearray,
        start: int,
        end: int,
        dispatcher: Dispatcher | None = None,
        peer: int = 0,
        now_ns: int = 0,
    ) -> tuple[int, int, list[tuple[int, int, int, bytes]]]:
        """Decrypt the complete records of ``buffer[start:end]`` in place.

        Return the bytes consumed, the flags that sprawl/_hot/link.pyx names, and (kind, channel,
        id, body) of each message, request and response that ``dispatcher`` did not handle. Raises
        LinkBroken, after which the connection must be closed.
        """

    def take(self, bulk_bytes: int) -> bytes:
        """Encrypt and return all urgent frames, then bulk records until they reach ``bulk_bytes``."""

    def ping(self) -> None:
        """Queue a ping."""

    def take_activity(self) -> int:
        """Return and reset the flags that sprawl/cluster/links/heartbeats.py names."""

@final
class Dispatcher:
    """Passes received replication messages to a log, and sends those that it has for its peers."""

    @property
    def is_accepting(self) -> bool:
        """Whether this node handles messages about log entries. Otherwise they are dropped."""

    def set_status(
        self, *, is_active: bool, is_participating: bool, is_pair: bool, has_single_leader: bool
    ) -> None:
        """Update the facts about this node and the slot table."""

    def connect(self, peer: int) -> None:
        """Start sending to a peer."""

    def attach_link(self, peer: int, link: Link, write: Callable[[], None]) -> None:
        """Queue a peer's messages on ``link`` and then call ``write``, until ``disconnect``."""

    def disconnect(self, peer: int) -> None:
        """Stop sending to a peer."""

    def receive(self, peer: int, message: _Buffer, now_ns: int) -> bool:
        """Handle an append, fetch request, ack or commit. Raises InvalidRequest if it is malformed.

        Return True if there are events, truncated entries or committed subscription records to
        handle before any other input.
        """

    def take_events(self) -> tuple[list[int], bool, list[tuple[int, int, str, bool]]]:
        """Take the leaders to fetch from again, whether memory was full, and the rejected appends.

        Each of those is (peer, slot, reason, whether committed entries diverge).
        """

    def take_progress(self) -> list[int] | None:
        """Take the partitions to wake, or None if no message was handled since the last call."""

    def can_defer_flush(self) -> bool:
        """Return whether a flush for new entries or acks can wait for the running fsync to end."""

    def needs_full_flush(self) -> bool:
        """Return whether metadata is pending or a peer is throttled, which ``flush`` does not handle."""

    def take_acked(self) -> set[int]:
        """Take the followers that have sent an ack since the last call."""

    def tick(self) -> None:
        """Make the next flush send all commit positions. Call ten times per second."""

    def set_throttled(self, peers: Sequence[int]) -> None:
        """Set the peers whose entries pause after each large message."""

    def resume_throttled(self) -> None:
        """Let each paused peer receive entries again."""

    def flush(
        self,
        send_commits: bool,
        credit: Callable[[int, int], int],
        send: Callable[[int, int, bytes], None],
    ) -> tuple[bool, bool, bool, list[tuple[int, tuple[int, int, int]]]]:
        """Send pending acks, entries and commit positions within each peer's credit.

        ``credit(peer, channel)`` and ``send(peer, channel, body)`` serve peers without an attached
        link. Return whether more can be sent at once, whether commit positions were deferred,
        whether a throttled peer was paused, and (peer, range) of the entries to read from disk.
        """

@final
class Replicas:
    """The replication state machine of an engine's log. The caller chooses the peer numbers.

    Install a slot table in the engine before assigning roles at its epochs. Messages are described
    in docs/design/protocols.md.
    """

    copies: int
    """Write only: the replication factor reported in receipts."""

    common_feature_level: int
    """Write only: the highest feature level that every member supports."""

    takes_quorum: bool
    """Write only: whether level ``quorum`` is enabled. Until then it acts as ``quorum-disk``."""

    @property
    def is_volatile(self) -> bool:
        """Whether the log is written without fsync."""

    @property
    def misses_quorum(self) -> bool:
        """Whether a client requested ``quorum`` before it was enabled."""

    @property
    def awaited_bytes(self) -> int:
        """Bytes that are not committed, in slots that have a leader."""

    def lead(
        self, slots: Sequence[tuple[int, int]], peers: Sequence[tuple[int, bool]], now_ns: int
    ) -> None:
        """Become the leader of the given (slot, epoch) pairs.

        ``peers`` lists each follower and whether it counts toward the quorum.
        """

    def follow(self, slots: Sequence[tuple[int, int]], leader: int, now_ns: int) -> None:
        """Follow peer ``leader`` for the given (slot, epoch) pairs."""

    def unassign(self, slots: Sequence[tuple[int, int]], now_ns: int) -> None:
        """Stop storing these (slot, epoch) pairs, and truncate their uncommitted entries."""

    def stores(self, slot: int) -> bool:
        """Return whether this node is a replica or a learner of a slot."""

    def isolate(self, slots: Sequence[int]) -> None:
        """Set the led slots without a quorum, and abandon the responses that wait for them."""

    def set_lost_slots(self, slots: Sequence[int], at_ns: int) -> None:
        """Make ``lead`` skip the offsets that these slots may have assigned before ``at_ns``."""

    def expect_offset_reuse(self, now_ns: int) -> None:
        """Record that committed messages may be lost, so that readers check older cursors."""

    def caught_up(self, peer: int, slots: Sequence[int], entries_max: int) -> list[int]:
        """Return led slots in which ``peer`` lacks at most ``entries_max`` entries in total."""

    def rest(self, slots: Sequence[tuple[int, int]], now_ns: int) -> None:
        """Mark the given (slot, epoch) pairs as leaderless, which stops all writes to them."""

    def replay(self, bytes: _Buffer, was_clean: bool) -> None:
        """Replay the unindexed log tail at startup.

        Unless ``was_clean``, the slots are possibly incomplete. Raises LogDamaged, or NotFound if a
        topic record is missing.
        """

    def build_position_report(self, peer: int) -> bytes | None:
        """Build a position report for the slots that ``peer`` leads but is not streaming yet."""

    def feed(self, peer: int, bytes_max: int) -> bytes | None:
        """Build the next data message of about ``bytes_max`` bytes for a follower, if any."""

    def feed_stored(
        self, peer: int, want: tuple[int, int, int], envelopes: _Buffer, next: int
    ) -> bytes | None:
        """Build a message from the envelopes read for ``want``, and resume at sequence ``next``.

        Returns None if the follower no longer needs them.
        """

    def set_dropping(self, slots: Sequence[int]) -> None:
        """Set the slots that fetch and accept no entries, because their drop is in progress."""

    def prepare_drop(self, slots: Sequence[int]) -> None:
        """Truncate the slots' uncommitted entries. Raises Unavailable if one is led or followed."""

    def drop_slots(self, slots: Sequence[int]) -> list[tuple[int, int]]:
        """Run ``prepare_drop``, then reset the slots in memory. Their topics are kept.

        Returns their partitions as (topic id, number).
        """

    def unblock_sealing(self) -> bool:
        """Re-append all uncommitted entries. Returns False if they cannot be moved yet."""

    @property
    def snapshots(self) -> SlotSnapshots:
        """The snapshot operations of the same log."""

    def refetch(self, slots: Sequence[int]) -> None:
        """Include followed slots in position reports again, until their leader resumes them."""

    def lose_peer(self, peer: int) -> None:
        """Reset replication with a peer after messages may have been lost."""

    def positions(self, slots: Sequence[int] | None = None) -> list[ReplicaPosition]:
        """Return this node's log position in ``slots``, or in all replicated slots."""

    def slots_awaiting_commit(self) -> list[tuple[int, int]]:
        """Return (slot, high watermark) of the slots that have synced entries beyond it."""

    def possibly_incomplete_slots(self) -> list[int]:
        """Return the slots in which a crash may have lost data that this node acknowledged."""

    def count_possible_losses(self, count: int) -> None:
        """Count slots whose new leader may lack records acknowledged at ``quorum``."""

    def new_dispatcher(self) -> Dispatcher:
        """Create the dispatcher of this log's replication traffic."""

    def leaders_not_streaming(self) -> set[int]:
        """Return the peers for which ``build_position_report`` may return a message."""

    def follower_lag(self) -> dict[int, int]:
        """Return ``peer_lag`` for each peer for which it is not 0."""

    def peer_lag(self, peer: int) -> int:
        """Return the number of envelopes that ``peer`` has not synced in the slots led here."""

    def is_peer_behind(self, peer: int, slots: Sequence[int]) -> bool:
        """Return True unless this node leads all ``slots`` and ``peer`` has fully synced them."""

    def unconfirmed(self) -> list[int]:
        """Return the led slots where no majority has yet synced all data from earlier epochs."""

    def lacking(self) -> int | None:
        """Return the number of committed envelopes that this node lacks as a follower.

        Returns None if a leader has not started streaming.
        """

    def unsettled(self) -> list[int]:
        """Return the led slots that still have uncommitted envelopes from earlier epochs."""

    def abandon_responses(self, slots: Sequence[int]) -> None:
        """Abandon the responses waiting on slots that lost their leader. See ``void_mark``."""

    def void_mark(self) -> int | None:
        """Return the oldest tick with a truncated or abandoned write, if any.

        The caller must fail the responses from that tick onward, then call ``clear_void_mark``.
        """

    def clear_void_mark(self) -> None:
        """Unblock later responses after those from ``void_mark`` onward have been failed."""

    def take_subscription_records(self) -> list[tuple[bytes, bytes | None]]:
        """Take the ``$sys.subscriptions`` records committed since the last call.

        A value of None is a tombstone. Progress is included only if there may be retention holds.
        """

    def unsealed_subscriptions(self) -> list[tuple[bytes, bytes | None]] | None:
        """Return the latest committed subscription record per key in the unsealed log.

        Returns None until all slots are replicated.
        """

    def unsealed_in(
        self, slots: Sequence[int], kinds: Sequence[bytes]
    ) -> list[tuple[bytes, bytes | None]]:
        """Return ``unsealed_subscriptions`` records of ``slots`` with a key type in ``kinds``."""

    def has_metadata(self, slot: int) -> bool:
        """Return whether a slot's topics and subscription configs are current on this node."""

    def has_all_metadata(self) -> bool:
        """Return whether ``has_metadata`` holds for every slot."""

    def build_metadata_request(self, peer: int, slots: Sequence[int], retry: bool) -> bytes | None:
        """Subscribe to a leader's ``slots``. ``retry`` repeats requests without a response."""

    def build_topic_request(self, peer: int) -> bytes | None:
        """Ask a leader for the topics that already blocked its batches at the previous call."""

    def take_metadata_requests_due(self) -> bool:
        """Return whether a topic is missing, or a subscription was cancelled since the last call."""

    def poll_metadata(self) -> tuple[list[int], list[int]]:
        """Return the peers with queued updates, and the leaders to fetch rejected batches from."""

    def feed_metadata(self, peer: int, bytes_max: int) -> bytes | None:
        """Return the next message of metadata updates for a subscriber, if any."""

    def handle_metadata(self, peer: int, message: _Buffer, now_ns: int) -> bytes | None:
        """Handle a metadata message and return its response, if any. Raises InvalidRequest."""

    def lose_metadata_peer(self, peer: int) -> None:
        """End the metadata subscriptions to and from a peer whose link was lost."""

    def export_metadata(self, slot: int) -> bytes:
        """Encode a stored slot's committed metadata for a snapshot."""

    def import_metadata(self, bytes: _Buffer) -> bool:
        """Apply exported metadata unless it is outdated. Return False to be called again later."""

    def learn_topic(self, key: _Buffer, value: _Buffer) -> None:
        """Store a peer's topic record if it adds partitions."""

    def append_local_records(
        self, slot: int, records: Sequence[tuple[bytes, bytes | None]]
    ) -> None:
        """Append subscription records without replicating them. Metadata keys are skipped."""

    def await_retention_holds(self) -> None:
        """Suspend retention until the retention holds are reloaded, as ``replay`` does."""

    def mark_holds_loaded(self) -> None:
        """Resume retention once all retention holds are registered."""

    def uncommitted_ends(self, slots: bytes) -> list[tuple[int, int, int]]:
        """Return (slot, epoch, end) of the slots in a bitset that have uncommitted entries.

        Returns none unless this node leads them all, and one follower completes their quorums.
        """

    def has_synced_as_leader(self, ends: Sequence[tuple[int, int, int]]) -> bool:
        """Return whether this node has synced up to these ends, and still leads in their epochs."""

    def can_confirm_commits(self, slots: bytes) -> bool:
        """Return whether this node is an assigned, in-sync follower of the slots in a bitset."""

    def confirm_commit(
        self, ends: Sequence[tuple[int, int, int]]
    ) -> Literal["unknown", "awaits_leader", "awaits_fsync", "committed"]:
        """Return what this replica knows about the commit of ends that their leader has synced."""

    @property
    def is_in_sync(self) -> bool:
        """Whether all replicated slots have reached their last reported high watermark."""

    is_caught_up: bool
    """Whether the log is unreplicated or ``is_in_sync``."""

@final
class RouteCache:
    """A bounded cache from topic name to route, as used by the native append path."""

    def __new__(cls, routes: int = ...) -> RouteCache:
        """Create a cache. ``routes`` defaults to ROUTES_COUNT_MAX; more raises ValueError."""

    def get(self, name: bytes, name_hash: int, table_epoch: int) -> _Route | None:
        """Look up a route for this epoch and count a hit or miss. ``name_hash`` is XXH3-64."""

    def put(self, name: bytes, name_hash: int, table_epoch: int, route: _Route) -> None:
        """Insert or replace a route, evicting another if necessary."""

    def remove(self, name: bytes, name_hash: int) -> bool:
        """Remove a name's route and return whether it existed."""

    def invalidate(self, topic: int) -> int:
        """Scan the cache, remove all routes to a topic index, and return their number."""

    def __len__(self) -> int: ...
    @property
    def capacity(self) -> int:
        """The maximum number of routes."""

    @property
    def hits(self) -> int:
        """The total number of cache hits."""

    @property
    def misses(self) -> int:
        """The total number of cache misses."""

@final
class HashRing:
    """Deterministic slot placement by consistent hashing with bounded loads."""

    def __new__(cls, members: Sequence[tuple[str, int]]) -> HashRing:
        """Build a ring from (id, weight) pairs. Raises ValueError.

        Weights are 1 to 4096, where 128 is an ordinary machine.
        """

    def placement_across(
        self, replicas: int, domains: Sequence[tuple[int, int]], *, epsilon_permille: int
    ) -> list[list[int]]:
        """Like ``placement``, but in distinct zones and then hosts, given for each member."""
    def placement(self, replicas: int, *, epsilon_permille: int) -> list[list[int]]:
        """Return each slot's member indexes, preferred leader first.

        No member gets more than ceil((1 + ε) × its fair share). Releases the GIL. Raises ValueError
        unless ``replicas`` is 1 to 7 and ε is at most 10,000 ‰.
        """

@final
class TopicTrie:
    """Topic patterns → subscriber ids (unsigned 64 bits)."""

    def __new__(cls) -> TopicTrie: ...
    def insert(self, items: Sequence[tuple[str, int]]) -> int:
        """Add (pattern, id) pairs and return how many were new. ValueError adds nothing."""

    def remove(self, items: Sequence[tuple[str, int]]) -> int:
        """Remove (pattern, id) pairs and return how many existed."""

    def matches(self, topics: Sequence[str]) -> list[list[int]]:
        """Return the sorted matching ids for each topic. An invalid name matches nothing."""

    def __len__(self) -> int: ...
    @property
    def node_count(self) -> int:
        """The number of trie nodes, including the root."""

def valid_pattern(pattern: str) -> bool:
    """Return whether a topic pattern is syntactically valid."""

def pattern_matches(pattern: str, topic: str) -> bool:
    """Return whether ``pattern`` matches ``topic``. False if either is invalid."""

# engine

# A step's argument: a request, a reader, a split publish, or (node id, bytes) to forward.
type _Payload = Request | Reader | Split | tuple[str, bytes] | None
# Response bytes; (responses, step, payload, deadline); True if responses are waiting for
# durability; or None if more input is needed.
type _Step = bytes | tuple[bytes | None, int, _Payload, int] | Literal[True] | None

@final
class Engine:
    """One node's log and the state its HTTP edge shares; times are ns since the Unix epoch.

    Its own methods serve requests and ticks. The other operations are grouped by subject.
    """

    activity: Final[LogActivity]
    clock: Final[LogClock]
    dead_letters: Final[DeadLetterSources]
    dedup: Final[LogDedup]
    holds: Final[LogHolds]
    jobs: Final[LogJobs]
    mirrors: Final[LogMirrors]
    partitions: Final[LogPartitions]
    quotas: Final[LogQuotas]
    recovery: Final[LogRecovery]
    replicas: Final[Replicas]
    retention: Final[LogRetention]
    settled: Final[LogSettled]
    snapshots: Final[SlotSnapshots]
    storage: Final[LogStorage]
    throttle: Final[LogThrottle]
    timestamps: Final[LogTimestamps]
    topics: Final[LogTopics]
    transactions: Final[LogTransactions]
    windows: Final[LogWindows]

    is_draining: bool
    """Write only: reject publishes because the node is draining."""

    no_quorum: str | None
    """Write only: the detail with which to reject publishes as ``no_quorum``, or None."""

    shows_committed: bool
    """Write only: whether to serve reads of leaderless slots from locally committed data."""

    is_replaceable: bool
    """Write only: whether peers can elect a leader alone, so ``no_quorum`` rejects reads too."""

    levels: list[str]
    """The durability levels offered here, weakest first."""

    has_all_metadata: bool
    """Whether this node knows the committed topics and subscriptions of every slot."""

    leads_all: bool
    """Whether this node leads every slot."""

    def __new__(
        cls,
        *,
        memory_bytes_max: int,
        chunk_bytes: int,
        dedup_keys_max: int,
        topics_max: int,
        seed: int,
        node_id: str,
        auto_create: bool = True,
        delete_grace_s: int = 86400,
        disk_lsn: int | None = None,
        is_volatile: bool = False,
        is_in_memory: bool = False,
        publish_rate_per_address: int = 0,
        publish_rate_per_topic: int = 0,
    ) -> Engine:
        """Create an engine. ``disk_lsn`` enables the disk tier and is where the log resumes.

        Rates are in messages per second, with 0 for no limit.
        """

    def connection(self, number: int, is_hot: bool, address: str = "", hops: int = 0) -> Connection:
        """Create the state for a new connection. Without ``is_hot``, Python handles all requests.

        Requests count against the rate limit of ``address`` and have been forwarded ``hops`` times.
        """

    @property
    def slots_changes(self) -> int:
        """The number of routing changes since startup."""

    def set_slots(self, table: SlotTable) -> None:
        """Install a slot table. Requests for other leaders are passed to the driver to forward."""

    def set_delivering(self, slots: Sequence[int], by_name: bool) -> None:
        """Set the slots whose subscriptions and groups this node serves.

        Requests for its other led slots wait. Unless ``by_name``, all go to the coordinator.
        """

    def set_allowed_hosts(self, patterns: Sequence[str]) -> None:
        """Set the names that pass ``Connection.check_hosts``. A leading ``*`` matches any prefix."""

    def set_trusted_proxies(self, networks: Sequence[tuple[str, int]]) -> None:
        """Set the address and prefix length of each network of trusted reverse proxies."""

    def set_cors_origins(self, origins: Sequence[str]) -> None:
        """Accept publishes from pages of these origins."""

    def decline_offers(self, name: str, now_ns: int) -> None:
        """Forward a subscription's pulls and acks without passing them to Python, for up to 1 s."""

    def set_read_latencies(self, nodes: Sequence[tuple[str, int]]) -> None:
        """Set the peers eligible for replica reads, each with its expected response time in ns."""

    def reader(
        self, topic: str, query: bytes, form: str, last_event_id: str | None, now_ns: int
    ) -> Reader:
        """Create a reader for a topic or pattern. Raises SprawlError for an invalid request."""

    def is_dirty(self) -> bool:
        """Return whether ``end_tick`` has work to do."""

    def add_unsent(self, bytes: int) -> None:
        """Adjust the count of unsent bytes in large responses. Negative when clients read them."""

    def extend_tick(self) -> bool:
        """Keep the tick open for more publishes. Return False if ``end_tick`` must be called now."""

    def has_commit_in_flight(self) -> bool:
        """Return whether a tick has ended that is not yet synced and committed."""

    def end_tick(self, now_ns: int, may_defer: bool = False) -> tuple[list[int], list[int], bool]:
        """Seal pending batches and end the tick.

        Returns the partitions to wake, the new topics, and whether a commit is ready. Durable
        records become visible later, in ``synced``. With ``may_defer``, appends that nothing waits
        for are left to a later commit, and ``is_dirty`` stays true.
        """

    def topic_names(self, topics: list[int]) -> list[str]:
        """Return the names for topic indexes from ``end_tick``."""

    def local_mark(self) -> int:
        """Like ``mark``, for a caller that waits only for the local fsync."""

    def mark(self) -> int:
        """Return the mark that covers everything appended so far, or 0 without a disk tier."""

    def take_commit(self, bytes_max: int) -> tuple[int, list[Slice], int, int] | None:
        """Take the next group commit as (first LSN, bytes, end LSN, mark), or None.

        It has at least one tick, even above ``bytes_max``. Called by the commit thread.
        """

    def commit_into(
        self, writer: CommitWriter, signal: CommitSignal, bytes_max: int, timeout_s: float
    ) -> tuple[tuple[int, list[Slice], int, int], tuple[int, str] | None] | None:
        """Write commits without the GIL, reporting each fsync through ``signal``.

        Returns None on ``signal.call`` or when idle after ``timeout_s``. Otherwise returns a commit
        that was taken but not written, with its (errno, message), or None if it needs a log file.
        """

    @property
    def synced_mark(self) -> int:
        """The latest tick that is fsynced locally and on a majority of replicas."""

    @property
    def replicated_mark(self) -> int:
        """The latest ``quorum`` mark that a majority has in memory.

        These marks sort above all others. The value advances only while responses are waiting.
        """

    def has_reached(self, mark: int) -> bool:
        """Return whether a response waiting on ``mark`` can be sent."""

    def synced(self, end_lsn: int, mark: int) -> list[int]:
        """Record that a commit is fsynced, and return the partitions whose readers should wake."""

    def take_continuation_lookups(self) -> list[ContinuationLookup]:
        """Take the requested lookups of continued messages. Each must be finished."""

    def has_key_lookups(self) -> bool:
        """Return whether a lookup or check of idempotency keys is requested or in progress."""

    def has_remote_requests(self) -> bool:
        """Return whether readers have queued requests for the leaders of remote partitions."""

    def head_lsn(self) -> int:
        """Return the LSN of the next byte to be appended."""

    def record_manifests(
        self, slot: int, records: Sequence[tuple[bytes, bytes | None]], now_ns: int
    ) -> int:
        """Append one batch to a slot's ``$sys.manifest`` and return its end LSN.

        A value of None is a tombstone. The records bypass the disk limit. Raises InvalidRequest
        without a disk tier, or for no records, an 8-byte key (reserved for topics), a value over
        ``TOPIC_STATE_BYTES_MAX``, or a batch over 1 MiB.
        """

    def record_subscriptions(
        self, slot: int, records: Sequence[tuple[bytes, bytes | None]], now_ns: int
    ) -> int:
        """Append to ``$sys.subscriptions`` like ``record_manifests``, splitting large batches."""

    def sweep(self, now_ns: int) -> bool:
        """Apply TTLs and retention, and purge deleted topics.

        Call this once a second, and again at once if it returns True.
        """

    def watch(self, handle: int, waits: bool) -> None:
        """Register (``waits``) or unregister a reader waiting on a partition."""

    def publish_json(
        self, topic: str, line: bytes, now_ns: int, address: str | None = None, publisher: str = ""
    ) -> tuple[bytes, int]:
        """Publish one NDJSON line and return a JSON receipt or error, with its mark.

        A mark of 0 means that the response can be sent immediately.
        """

    def publish_record(self, topic: str, batch: bytes, now_ns: int) -> tuple[bytes, int]:
        """Publish a one-record batch of the node's own. The result is as for ``publish_json``."""

    def is_history_topic(self, name: str) -> bool:
        """Return whether a live topic is a job history, which only the broker writes to."""

    def has_history_owner(self, topic: str) -> bool:
        """Return whether a subscription writes its history to this topic name."""

    def add_history_owner(self, topic: str) -> None:
        """Reserve a topic name for a subscription's history, so that no publish creates it."""

    def remove_history_owner(self, topic: str) -> None:
        """Undo one call of ``add_history_owner``."""

    def reject_history_topic(self, name: str, location: str) -> None:
        """Raise InvalidRequest if a topic is a history, or would be created as one."""

    def abandoned_histories(self) -> list[str]:
        """Return the histories without a writer whose first partition is led here and empty."""

    def publish_records(
        self, topic: str, batch: bytes, now_ns: int
    ) -> tuple[list[tuple[str, str, bool, list[int]]], int]:
        """Publish the node's own records, and deduplicate each by its idempotency key.

        Returns the (code, detail, is retryable, record indexes) of each error, and the mark at
        which the other records are durable. Raises if the batch or the topic is unusable.
        """

    @property
    def is_throttling(self) -> bool:
        """Whether publishes are throttled because the disk is filling."""

    def ask_quorum(self) -> bool:
        """Return whether ``quorum`` is enabled. If it is not, set ``Replicas.misses_quorum``."""

    def topic_id_and_partitions(self, name: str) -> tuple[int, int] | None:
        """Return a topic's id and partition count in constant time, or None if it does not exist."""

    def purged_below(self, partition_id: tuple[int, int]) -> int | None:
        """Return the offset below which a partition is purged, or None if its topic is unknown."""

    def history_topics(self) -> list[str]:
        """Return the live topics that may have this cluster's history records."""

    def find_purged_history(
        self,
        partition_id: tuple[int, int],
        batches: bytes,
        offsets: tuple[int, int],
        gone_topic_ids: Sequence[int],
        gone_before_ms: int,
    ) -> tuple[list[tuple[int, int]], int | None, bool]:
        """Search the ``offsets`` of a history's batches for the records of purged jobs.

        Returns their ranges, the offset of the first other record, and whether a record names a
        topic that is unknown, but may be new. An unknown topic counts as purged if it is in
        ``gone_topic_ids``, or its record is older than ``gone_before_ms``.
        """

    def led_slots(self) -> list[int]:
        """Return the slots that this node serves as leader, in ascending order."""

    def unused_slots(self, slots: Sequence[int]) -> list[int]:
        """Return those of ``slots`` that have no partition of a live topic, except redrive topics."""

    def leads_slot(self, slot: int) -> bool:
        """Return whether ``led_slots`` includes a slot."""

    def leads_topic(self, name: str) -> bool:
        """Return whether this node leads all of a topic's partitions, or would create the topic."""

    def complete_publishes(self, count: int, started_ns: int, now_ns: int) -> None:
        """Record the latency of ``publish_json`` calls that had to wait for a commit."""

    def stats(self) -> Stats:
        """Return the engine's counters and gauges."""

@final
class LogTopics:
    """Creates, describes, lists and deletes topics."""

    def put(self, name: str, config: dict[str, object]) -> Literal["created", "updated", "same"]:
        """Create or update a topic. Raises InvalidRequest, Conflict or RateLimited.

        ``config`` has the fields of ``PUT /v1/topics/{topic}``, with 0 for unlimited. Omitted ones
        keep their value. Its member ``tagged`` sets tagged settings by name, or removes them (None).
        """

    def check_put(self, name: str, config: dict[str, object]) -> None:
        """Raise as ``put`` would, and change nothing."""

    def get(self, name: str) -> TopicInfo | None:
        """Return a topic's configuration and partitions, or None if it does not exist."""

    def entry(self, name: str) -> tuple[str, str, int, int, int | None] | None:
        """Return the fields of a topic's ``TopicEntry``, or None."""

    def entries(
        self, after: tuple[int, int] | None, limit: int
    ) -> tuple[list[tuple[str, str, int, int, int | None]], tuple[int, int] | None]:
        """Like ``page``, but return each ``entry``, and omit redrive topics."""

    def page(
        self,
        prefix: str | tuple[str, ...],
        after: tuple[int, int] | None,
        limit: int,
        *,
        deleted: bool = False,
        search: str = "",
    ) -> tuple[list[TopicSummary], tuple[int, int] | None]:
        """Return a page of topics in creation order, and the next ``after`` or None at the end.

        ``after`` is a (creation time, id) pair. Names must contain ``search``, ignoring case. Any
        page may be short.
        """

    def delete(self, name: str, now_ns: int) -> bool:
        """Soft-delete a topic. Return False if it does not exist."""

    def plan_undelete(self, name: str, topic_id: str | None, *, rename: bool) -> tuple[str, int]:
        """Return the name and partition count that ``undelete`` would restore, or raise."""

    def undelete(self, name: str, topic_id: str | None = None, *, rename: bool = False) -> str:
        """Restore a deleted topic and return its name. Raises NotFound or Conflict."""

    def purge(self, name: str, offsets: Sequence[int]) -> None:
        """Remove a topic's messages below ``offsets``, which is indexed by partition."""

    def purge_deleted(self, name: str, topic_id: str | None) -> TopicInfo:
        """Purge the deleted topics with this name, or only ``topic_id``. Return the newest."""

    def states(self, ids: Sequence[int]) -> list[tuple[bytes, bytes]]:
        """Return the encoded ``$sys.topics`` key and value of each known topic."""

    def export(
        self, after: tuple[int, int] | None, limit: int
    ) -> list[tuple[tuple[int, int], bytes, list[tuple[int, int]]]]:
        """List topics in creation order, including deleted ones that are not yet purged.

        Each entry has the creation time and id (pass the last as ``after``), the topic's record,
        and the start and end offset of each partition.
        """

    def for_segment(
        self, ids: Sequence[int]
    ) -> list[tuple[int, str | None, list[tuple[int, int]]]]:
        """Return topic metadata for ``build_segments``. Unknown or purged topics have no name."""

    def segment_retention(self, topic_id: int) -> tuple[int, list[int]] | None:
        """Return a topic's retention class, and the offset below which each partition is removed.

        Topics with similar retention have the same class. Return None for an unknown topic.
        """

    def is_known(self, topic_id: int) -> bool:
        """Return whether a topic exists, or is deleted but not yet purged."""

    def set_defaults(self, retention_age_s: int, retention_bytes: int) -> None:
        """Set the retention of new topics, except for compacted and private ones. 0 is unlimited."""

    def deleted_with(self, name: str, setting: str) -> list[int]:
        """Return the ids of the deleted topics called ``name`` that have a tagged setting."""

    def take_auto_created(self) -> list[tuple[str, str]]:
        """Return (topic, user or "") for those that publishes have created here since the last call."""

    def take_partitioner_mismatches(self) -> list[tuple[str, str, int, int, int | None]]:
        """Take the topic, partitioner, chosen and expected partition of misplaced Kafka keys.

        The last field is the topic's earlier partition count, if that explains the choice.
        """

    def may_have_compacted(self, topic_id: int) -> bool:
        """Return whether compaction may have removed records from a topic."""

    def known_count(self) -> int:
        """Return the number of topics, including deleted ones that are not purged yet."""

    def longest_ttl_history(self) -> tuple[int, str] | None:
        """Return the length of the longest TTL history and its topic, or None if there is none."""

@final
class LogMirrors:
    """The topics that were created as mirrors."""

    def get(self, name: str) -> tuple[str, int, int, str, str] | None:
        """Return a mirror's name, id, partition count, source cluster id and source topic id.

        Returns None for an unknown, ordinary or promoted topic.
        """

    def active(self) -> list[tuple[str, int, int, str, str]]:
        """Return every ``get``, in any order."""

    def promoted(self) -> list[tuple[str, str, str]]:
        """Return the name, source cluster id and source topic id of each promoted topic.

        Deleted topics are included until they are purged.
        """

    def active_ids(self) -> list[int]:
        """Return the ids of the mirrors that were not promoted, including deleted ones."""

@final
class LogQuotas:
    """The partition and storage quotas of users."""

    def put(
        self,
        user: str,
        patterns: Sequence[str],
        partitions: int,
        stored_bytes: int,
    ) -> None:
        """Set a user's quota on the topics that match ``patterns``. A limit of 0 is unlimited."""

    def remove(self, user: str) -> None:
        """Remove a user's quota."""

    def usage(self, user: str) -> tuple[int, int] | None:
        """Return the partitions and stored bytes that count against a user's quota."""

    def fullest(self, count: int) -> tuple[list[str], list[str]]:
        """Return up to ``count`` users closest to their partition limit, and to their storage limit."""

    def take_creations(self) -> list[tuple[str, int]]:
        """Return the topics, with their partition counts, that publishes newly wait to create."""

    def resolve_creation(self, topic: str, rejection: str | None) -> None:
        """Let the waiting publishes create a topic, or fail them with the detail ``rejection``."""

    def end_creation(self, topic: str) -> None:
        """Forget the result of ``resolve_creation``."""

    def measure_bytes(self, is_full: bool) -> dict[str, int]:
        """Return the bytes in led partitions by user: all if ``is_full``, else the changed ones."""

    def set_remote_bytes(self, by_user: dict[str, int], is_full: bool) -> None:
        """Set the bytes in partitions that other nodes lead. ``is_full`` resets all other users."""

    def charged_topics(self, topic: str) -> str:
        """Return a topic's setting ``$charged_topics``, or an empty string."""

    def limits_partitions(self, topic: str) -> bool:
        """Return True if a partition quota covers the topic name."""

    def admit_partitions(self, topic: str, count: int, reserved: Sequence[tuple[str, int]]) -> None:
        """Raise RateLimited unless a topic may have ``count`` partitions besides those reserved."""

@final
class DeadLetterSources:
    """The source topics that decide who may access a dead-letter topic."""

    def protect(self) -> None:
        """Make access to a dead-letter topic depend on its sources."""

    def add_sources(self, topic: str, sources: Sequence[str]) -> None:
        """Register the topics and patterns of the subscription whose dead letters ``topic`` gets."""

    def remove_sources(self, topic: str, sources: Sequence[str]) -> None:
        """Undo one call of ``add_sources``."""

    def take_awaited_sources(self) -> list[tuple[str, list[str]]]:
        """Return the mirror topics whose imports wait for new sources to be stored, with those."""

    def sources(self, topic: str) -> list[str]:
        """Return the registered and stored sources, or the matches of a pattern such as ``*.dead``."""

    def stored_sources(self, topic: str) -> list[str]:
        """Return the sources in the record of a live topic."""

@final
class LogPartitions:
    """The offsets and messages of the local partitions."""

    def bounds(self, partition_id: tuple[int, int]) -> tuple[int, int, int] | None:
        """Return a partition's log start offset, last stable offset and visible end, if it exists."""

    def limits(self, partition_id: tuple[int, int]) -> tuple[int, int, int, int] | None:
        """Describe the limits that this node applies to a partition, ignoring delays and failures.

        Returns the count limit, the size limit, the append time for the age limit (each 0 without
        that limit), and the offset from which no limit applies.
        """

    def offset_of_newest(
        self, partition_id: tuple[int, int], count: int, jumps: Sequence[tuple[int, int]]
    ) -> int:
        """Return the highest offset that ``count`` records follow outside ``jumps``, or the start."""

    def batch_sizes(
        self, partition_id: tuple[int, int], offset: int, count_max: int
    ) -> list[tuple[int, int, int]] | None:
        """Return the end, size and append time of the next batches, or None if they were evicted."""

    def count_messages(
        self, partition_id: tuple[int, int], ranges: Sequence[tuple[int, int]], cloud_error: int
    ) -> tuple[int, int]:
        """Return a lower and an upper bound for the visible messages in sorted, disjoint ranges.

        ``cloud_error`` bounds the error of the cloud tier's total; see ``estimated_cloud_start``.
        """

    def estimated_cloud_start(self, partition_id: tuple[int, int]) -> int | None:
        """Return the log start offset if it may be inside a cloud segment that has empty offsets."""

    def is_needed(self, topic_id: int, partition: int, end: int) -> bool:
        """Return whether offset ``end`` is past the start offset of a known partition."""

    def has_cloud_prefix(self, topic_id: int, partition: int) -> bool:
        """Return whether a partition has retained offsets that are only in the cloud."""

    def message(
        self,
        topic_id: str,
        partition: int,
        offset: int,
        page: Page | None = None,
        *,
        with_headers: bool = True,
    ) -> StoredMessage | ReadRequest | Literal["hidden"] | None:
        """Return a message, or a page request if it was evicted; call again with that ``page``.

        Returns None if there is no such message, and ``hidden`` for a transaction marker or a
        removed aborted record. Raises Expired if it is no longer retained.
        """

    def message_by_key(self, key: str) -> tuple[str, int, int] | None:
        """Return the (topic id, partition, offset) of an unexpired idempotency key, or None."""

    def uploaded_ranges(self, until_ns: int) -> list[tuple[str, tuple[int, int], int, int]]:
        """List the led partitions that have messages from ``until_ns`` or earlier in the cloud tier.

        Each has its topic's name, its topic id and number, and its first and end offset in that tier.
        """

def publisher_hash(name: bytes) -> int:
    """Return the number that stands for a credential's name, or for a generated key."""

def ended_job_ids(batches: bytes, wanted: dict[Any, Any]) -> list[str]:
    """Return the keys of ``wanted`` that are ids of jobs with a final record in a history's batches."""

@final
class JobIndexPart:
    """Entries for ``LogJobs.add_older``. ``add`` and ``sort`` may run on any thread."""

    @property
    def is_full(self) -> bool: ...
    def add(self, value: _Buffer) -> None:
        """Add a value of a key index. Raises LogDamaged."""

    def sort(self) -> None: ...

@final
class JobSearch:
    """A search for the records of the jobs with an id, in this node's replicas."""

    def run(self, page: Page | None = None) -> ReadRequest | None:
        """Continue the search. Return the page that it needs next, or None once it has finished."""

    def prefer_publisher(self, publisher: int) -> None:
        """Continue past the jobs of all publishers but the one with this hash."""

    @property
    def has_uncommitted(self) -> bool:
        """Whether it has passed over a match that this node has not committed yet."""

    @property
    def removed(self) -> list[tuple[str, str]]:
        """The broker id and the topic of the newest matches that may be removed messages."""

    def take_records[T](self, cls: Callable[..., T], /) -> list[T]:
        """Return the records, as ``cls`` builds them from the fields of a ``JobRecord``."""

@final
class LogJobs:
    """The index of job ids in memory. See ``native/storage/src/log/job_index/mod.rs``."""

    def start_index(self) -> int:
        """Start an empty index, and return its generation."""

    def clear_index(self) -> None: ...
    def update_index(self, until_lsn: int = ...) -> bool:
        """Add some of the unsealed batches. Return True if none are left below ``until_lsn``."""

    @property
    def first_lsn(self) -> int | None:
        """The log position from which the index has every id, or None if it is not started."""

    @property
    def entries_count(self) -> int: ...
    def add_sealed(self, end_lsn: int, value: _Buffer) -> None:
        """Add a value of the key index of the window that is being sealed."""

    def new_part(self) -> JobIndexPart: ...
    def add_older(self, generation: int, first_lsn: int, part: JobIndexPart) -> bool:
        """Extend the index back to ``first_lsn``. Return False if it is full or was cleared."""

    def search(
        self, id: str, patterns: Sequence[str] | None, places: Sequence[tuple[int, int, int]]
    ) -> JobSearch:
        """Prepare a search in the index and at ``places``, for the jobs of matching topics."""

    def failure_counter(self, partition_ids: list[tuple[int, int]]) -> FailureCounter:
        """Return a counter for the records that these partitions of histories have now."""

    def record_generated_keys(self) -> None:
        """Let history records have the hash of a generated key, with which a publisher proves its job."""

@final
class LogDedup:
    """Idempotency keys and job ids."""

    def index_keys(self, source: int, value: _Buffer, now_ns: int) -> None:
        """Keep only fingerprints of the unexpired keys in a stored index value. Raises LogDamaged.

        A ``KeySearch`` names the index by ``source``. In recovery, record all downtime first.
        """

    def without_expired_keys(self, value: _Buffer, now_ns: int) -> bytes | None:
        """Return an index value with only the keys that have a fingerprint. Raises LogDamaged."""

    def set_key_index_bytes_max(self, bytes_max: int) -> None:
        """Limit the disk space for the index entries of unexpired idempotency keys."""

    def awaits_key_lookup(self, topic: str, key: str, now_ns: int) -> bool:
        """Return whether a publish with this key must wait for a disk lookup, and request it."""

    def release_key(self, position: tuple[int, int, int], append_ns: int, now_ns: int) -> None:
        """Let the next publish with a message's idempotency key store a new message.

        ``position`` is its topic id, partition and offset. Raises Unavailable on a follower.
        """

    def are_keys_released(self, first: tuple[int, int, int], count: int) -> bool:
        """Return whether ``release_key`` was called for ``count`` messages, starting at ``first``."""

    def begin_key_search(self, now_ns: int) -> KeySearch | None:
        """Take the requested lookups. Return None if there are none or a search is in progress."""

    def finish_key_search(self, search: KeySearch, now_ns: int) -> None:
        """Make the results of a search available to publishes."""

    def begin_job_id_reload(self, now_ns: int) -> JobIdReload | None:
        """Select a group of job ids that is mostly settled. Only one reload may run at a time."""

    def finish_job_id_reload(self, reload: JobIdReload) -> None:
        """Replace the group with the ids of its unsettled jobs, once all its sources are read."""

    def enable_key_checks(self) -> None:
        """Keep job ids beyond their window, and request key checks, which the caller must run."""

    def begin_key_checks(self) -> list[tuple[int, tuple[int, int], int, bytes]]:
        """Take the requested checks: a round, a partition, its last layout change and key hashes."""

    def finish_key_check(
        self,
        check: tuple[int, tuple[int, int], int, bytes],
        found: Sequence[tuple[int, int, int, int, bool]] | None,
        is_drained: bool,
        now_ns: int,
    ) -> None:
        """Make the result of a check available to publishes. None means that it failed."""

    def begin_replace_checks(self) -> list[ReplaceCheck]:
        """Take the requested checks of replacements. Each must be finished once."""

    def finish_replace_check(
        self, check: ReplaceCheck, denied: Sequence[int] | None, now_ns: int
    ) -> None:
        """Make the denied offsets available to publishes. None means that the check failed."""

    def find_keys(
        self, partition: tuple[int, int], changed_ns: int, keys: bytes, now_ns: int
    ) -> tuple[list[tuple[tuple[int, int, int, int, bool], bool]], bool] | None:
        """Serve a check as the leader, or return None until a disk lookup ends. Raises Unavailable.

        Returns each match with whether it may be a job, and whether the partition is drained.
        """

    @staticmethod
    def job_hash(id: bytes) -> bytes:
        """Return the hash by which requests to other partitions name a job."""

    def take_remote_replacements(
        self,
    ) -> list[
        tuple[
            Literal["withdraw_moved", "withdraw_copies", "find_replacement"],
            tuple[int, int],
            tuple[bytes, bytes],
            tuple[tuple[int, int], int],
            tuple[int, tuple[tuple[int, int], int], int] | None,
        ]
    ]:
        """Take the requests to other partitions: an action, a partition, a job, a record, a waiter."""

    def find_replacements(
        self,
        partition: tuple[int, int],
        copies_topic_id: int,
        jobs: Sequence[tuple[tuple[bytes, bytes], tuple[tuple[int, int], int]]],
        now_ns: int,
    ) -> list[bool] | None:
        """Return whether each original is replaced, or None until a disk lookup ends."""

    def withdraw_moved(
        self,
        partition: tuple[int, int],
        jobs: Sequence[tuple[tuple[bytes, bytes], tuple[tuple[int, int], int]]],
        now_ns: int,
    ) -> list[list[int]] | None:
        """Mark each job's messages as replaced. Return them, or None until a disk lookup ends."""

    def withdraw(self, partition: tuple[int, int], offsets: Sequence[int]) -> list[int]:
        """Mark messages as replaced, and return those that are stored. Raises Unavailable."""

    def forget_copies_topic(self, partition: tuple[int, int], topic_id: int) -> None:
        """Stop sending a partition's replacements to a redrive topic."""

    def partitions_with_job_ids(self, count_max: int) -> list[tuple[tuple[int, int], int]]:
        """Return the next partitions to report on, each with the offset to list ranges from."""

    def report_settled(
        self,
        partition: tuple[int, int],
        report: tuple[int, Sequence[tuple[int, int]], int | None, bool] | None,
        now_ns: int,
    ) -> None:
        """Let the engine forget the ids of settled jobs. None means no subscription.

        A report has the fields of ``SettledRanges``.
        """

    def job_ids_checkpoint(
        self, now_ns: int
    ) -> tuple[int, int, list[tuple[tuple[int, int], int]]] | None:
        """Return the arguments for ``restore_job_ids``, or None if no job ids are kept."""

    def restore_job_ids(
        self,
        since_ns: int,
        listed_before_ns: int,
        partitions: Sequence[tuple[tuple[int, int], int]],
    ) -> None:
        """Select the job ids that ``index_keys`` loads in recovery, and enable key checks."""

    def unindexed(self, query: KeyQuery, below_lsn: int) -> UnindexedKeys | None:
        """Return the newest unindexed batches below ``below_lsn`` that may match, if any."""

    def remembered_since(self, now_ns: int) -> int:
        """Return the earliest append time still within any topic's deduplication window."""

@final
class LogHolds:
    """The delayed and failed messages that suspend a partition's retention limits."""

    def delay_hold(self, partition_id: tuple[int, int]) -> int | None:
        """Return the offset from which delayed messages suspend a partition's limits, if any."""

    def first_delay_from(self, partition_id: tuple[int, int], offset: int) -> int | None:
        """Return what ``delay_hold`` becomes once the messages below ``offset`` are settled."""

    def failure_hold(self, partition_id: tuple[int, int]) -> int | None:
        """Return the offset from which failed messages suspend a partition's limits, if any."""

    def hold_failed(self, partition_id: tuple[int, int], offset: int, due_ns: int) -> None:
        """Suspend a led partition's limits from ``offset``, until ten minutes after ``due_ns``."""

    def set_since(self, since_ns: int) -> None:
        """Make the limits wait for ``backfill`` at messages from before a time. 0 means none."""

    def partitions_to_backfill(self) -> list[tuple[int, int]]:
        """List the led partitions whose limits wait for ``backfill``."""

    def backfill(self, partition_id: tuple[int, int], page: Page | None) -> bool | ReadRequest:
        """Hold the delayed messages among a partition's next old batches.

        Returns whether another call can continue, or the request for the ``page`` that it needs.
        """

    def partitions_held_by_delays(self, count_max: int) -> list[tuple[int, int]]:
        """List the led partitions whose limits stop at a delay hold, among the next ``count_max``."""

    def release(
        self, partition_id: tuple[int, int], delay_offset: int, failure_offset: int
    ) -> None:
        """Release each kind of hold below its offset. The progress that allows it must be durable."""

@final
class LogRetention:
    """Applies TTLs and retention limits to the disk and cloud tiers."""

    def expire(self) -> bool:
        """Run one bounded TTL pass. Return True if a backlog remains, which pauses ``overdue``."""

    def has_ttls(self) -> bool:
        """Return whether a stored message, or a deleted topic of a cluster, has yet to expire."""

    def take_expired_in_downtime(self) -> list[tuple[str, int]]:
        """Return how many messages of each topic have expired in downtime since the last call."""

    def recheck(self) -> None:
        """Make the next ``Engine.sweep`` check every topic that has retention settings."""

    def limit_histories(self, bytes_max: int, before_ns: int) -> None:
        """Limit the local size of all job histories, and evict their older records on disk.

        ``overdue`` returns the partitions whose excess has left memory.
        """

    def history_evictions(self) -> tuple[int, int]:
        """Return the number of records that those limits have removed, and the time of the last."""

    def overdue(self, count_max: int) -> list[PartitionOverRetention]:
        """Return partitions whose disk or cloud data exceeds retention, in round-robin order."""

    def retire(
        self,
        partition_id: tuple[int, int],
        batches: Sequence[tuple[int, int, int, int]],
        ttl_index: TtlIndex,
    ) -> int:
        """Apply retention to the disk batches of ``partition_id``, a (topic id, partition) pair.

        ``batches`` follow the start offset, as (base offset, records, length, append time). One
        call handles a bounded number. Returns how many it removed, or 0 if the caller should stop.
        """

    def retire_cloud(self, spans: Sequence[CloudSpan]) -> bool:
        """Apply retention to one partition's cloud ranges. Return True if more may follow."""

    def skip_cloud_ranges(self, spans: Sequence[CloudSpan]) -> None:
        """Advance start offsets past whole cloud ranges, even if they are still readable."""

    def discard(
        self,
        partition_id: tuple[int, int],
        batches: Sequence[tuple[int, int, int, int]],
        ttl_index: TtlIndex,
    ) -> None:
        """Advance the start offset past ``batches``, regardless of the topic's retention."""

    def stored_expiry(
        self, partition_id: tuple[int, int], batch: tuple[int, int, int, int], ttl_index: TtlIndex
    ) -> int | None:
        """Compute ``last_expiry`` for a batch from its index entries alone."""

    def last_expiry(self, bytes: _Buffer) -> int | None:
        """Return when all records of an envelope can be deleted, or None for never.

        This is the last expiry plus known downtime. Raises LogDamaged.
        """

    def take_oldest_lookups(
        self, is_cloud: bool, count_max: int
    ) -> list[tuple[int, int, int, int]]:
        """Dequeue partitions whose oldest-record time in a tier is stale, oldest first.

        Each is (topic id, partition, from, end). The caller must search those offsets.
        """

    def requeue_oldest_lookup(self, topic_id: int, partition: int, is_cloud: bool) -> None:
        """Requeue a partition whose oldest-record lookup did not finish."""

    def find_on_disk(
        self,
        partition_id: tuple[int, int],
        batches: Sequence[tuple[int, int, int, int]],
        ttl_index: TtlIndex,
    ) -> bool:
        """Search the next disk batches for a partition's oldest readable record.

        Returns False if the search must continue. The arguments are as for ``retire``.
        """

    def find_in_cloud(self, page: Page) -> bool:
        """Search a cloud page for the oldest readable record. Return False to continue."""

    def find_cut(
        self,
        partition_id: tuple[int, int],
        limits: tuple[int, int, bool, int, bool],
        at_ns: int,
        cloud_error: int,
        *,
        spans: Sequence[CloudSpan] = ...,
        stored: tuple[Sequence[tuple[int, int, int, int]], TtlIndex] | None = None,
    ) -> tuple[int, int, Literal["cloud", "disk"] | None, int, int, int] | None:
        """Find the log start offset that one limit calls for at a time, if nothing is held.

        ``limits`` has the age, the size, whether that is a minimum, the count, and whether that includes
        unstable records. Returns the bounds of the offset, the tier whose data from the lower bound on
        would narrow them, the cutoff time, and the excess records and bytes. ``spans`` or ``stored`` has
        that data.
        """

    def defers_record_time(self, partition_id: tuple[int, int], age_s: int, at_ns: int) -> bool:
        """Return whether a mirror or its promotion suspends an age limit by record time."""

@final
class LogSettled:
    """Acknowledged retention: the offsets that no consumer needs, and their batches on disk."""

    def remove(self, partition_id: tuple[int, int], ranges: Sequence[tuple[int, int]]) -> None:
        """Record that no consumer needs these offsets of a led partition. Holds do not apply.

        Does nothing without a disk tier or while the partition's previous
        ranges are not committed. Known ranges cost no write.
        """

    def has_unrecorded_offsets(
        self, partition_id: tuple[int, int], ranges: Sequence[tuple[int, int]]
    ) -> bool:
        """Return whether ``ranges`` would add to a partition's settled ranges."""

    def is_replaced(self, partition_id: tuple[int, int], offset: int) -> bool:
        """Return whether a later publish has replaced a message of a local partition."""

    def version(self) -> int:
        """Return a number that changes with the settled ranges, or 0 if there are none."""

    def partitions(self) -> list[SettledPartition]:
        """List the stored partitions that have settled ranges."""

    def count(self, partition_id: tuple[int, int], first: int, end: int) -> int:
        """Count a partition's settled offsets within ``[first, end)``."""

    def ranges(self, partition_id: tuple[int, int], first: int, end: int) -> list[tuple[int, int]]:
        """Return a partition's settled ranges within the offsets ``[first, end)``."""

    def measure(self, value: _Buffer, ttl_index: TtlIndex) -> tuple[int, int, int, int]:
        """Estimate the live bytes, the settled bytes and the total size of an index value's batches.

        Also returns the part of the live bytes that is in partly settled batches. Raises LogDamaged.
        """

    def batches(
        self, value: _Buffer, ttl_index: TtlIndex, only_evicted: bool
    ) -> list[tuple[tuple[int, int, int, int, int, int], int, list[tuple[int, int]]]]:
        """List the batches of an index value that have settled records.

        Each is an entry of ``all_entries``, the estimated gain, and the offsets to remove. The gain
        is the batch's length only if no record stays. Raises LogDamaged.
        """

    def has_acknowledged_topic(self, pattern: str) -> bool:
        """Return whether a name or pattern matches a topic with acknowledged retention."""

    def has_topic_without_acknowledged_retention(self, pattern: str) -> bool:
        """Check the first 1,000 matching topics. Dead-letter and redrive topics do not count."""

    def acknowledged_partitions(self) -> list[tuple[int, str, list[tuple[int, int]]]]:
        """List the non-empty partitions with acknowledged retention that this node leads.

        Each entry is a topic id, the topic's name, and (partition, log start offset) pairs.
        A call covers the topics that have changed since the last one, and a few others in turn.
        """

    def revisit_acknowledged(self, topic_id: int) -> None:
        """Have ``acknowledged_partitions`` list a topic again, in turn with the others that wait."""

    def remove_acknowledged(
        self, partition_id: tuple[int, int], offset: int, ranges: Sequence[tuple[int, int]] = ...
    ) -> None:
        """Raise the log start offset of a partition that ``acknowledged_partitions`` lists.

        Also passes ``ranges`` to ``remove``.
        """

@final
class LogWindows:
    """Measures, cleans, compacts and deletes sealed windows, one index value at a time."""

    def move_to_cloud(
        self, value: _Buffer, ttl_index: TtlIndex, oldest_ns: int, start: int
    ) -> int | None:
        """Move one step of an index value's batches from the disk totals to the cloud totals.

        Starts at entry ``start`` and returns the next start, or None when done. The window must be
        the oldest and below ``LogStorage.tail_lsn``. ``oldest_ns`` is the oldest append time remaining on
        disk. Raises LogDamaged.
        """

    def discard_value(
        self, value: _Buffer, ttl_index: TtlIndex, oldest_ns: int, start: int
    ) -> int | None:
        """Advance start offsets past an index value's batches, regardless of retention.

        Works in steps like ``move_to_cloud``. Raises LogDamaged.
        """

    def may_discard(self, value: _Buffer) -> bool:
        """Return whether every batch in an index value can be dropped to free space."""

    def has_only_local_history(self, value: _Buffer) -> bool:
        """Return whether an index value retains only job histories without uploaded records."""

    def discardable_ranges(
        self, value: _Buffer
    ) -> tuple[list[tuple[tuple[int, int], int, int]], int]:
        """Find the retained batches of an index value that can be dropped to free space.

        Returns each partition with its start offset and the end of those batches, and their size.
        """

    def first_needed(
        self, value: _Buffer, start: int
    ) -> tuple[int, tuple[int, int, int], int, int] | None:
        """Find the first batch from entry ``start`` that extends past its log start offset.

        Returns its index, (topic id, partition, end offset), window-relative LSN and length.
        """

    def kept_ranges(self, value: _Buffer) -> tuple[list[tuple[int, int]], int]:
        """Return the batches of an index value that cleaning must keep, and the size of all.

        Each is (window-relative LSN, length). Batches past the start offset are kept, as are
        ``$sys.topics`` and ``$sys.manifest``. Raises LogDamaged.
        """

    def live_bytes(self, value: _Buffer, ttl_index: TtlIndex, start: int) -> tuple[int, int | None]:
        """Return the bytes of an index value's batches that cannot be deleted, and the next start.

        Works in steps like ``move_to_cloud``. Raises LogDamaged.
        """

    def skip_expired_batches(self, value: _Buffer, ttl_index: TtlIndex, start: int) -> int | None:
        """Advance start offsets past the fully expired leading batches of an index value.

        Applies only to disk-only data. Works in steps like ``move_to_cloud``. Raises LogDamaged.
        """

    def erasable_records(
        self, value: _Buffer, ttl_index: TtlIndex, start: int
    ) -> tuple[list[tuple[int, int, list[tuple[int, int]]]], int | None]:
        """List an index value's retained batches that have removed records, and the next ``start``.

        Each is (its number in the value, the log start offset, its expired offset ranges).
        """

    def compacted_partitions(self, now_ns: int) -> list[CompactedPartition]:
        """Return the partitions of topics that have, or once had, a compacting policy."""

    def recount_stored(
        self,
        resized: Sequence[ResizedBatch],
        before: TtlIndex,
        after: TtlIndex,
    ) -> None:
        """Update the disk totals after compaction."""

    def due_expiries(
        self, ahead_ns: int, count_max: int
    ) -> list[tuple[tuple[int, int, int], tuple[int, int]]]:
        """List the deferred cloud ranges that may expire within ``ahead_ns``, earliest first.

        Each is ((slot, topic id, partition), (first offset, end offset)).
        """

    def schedule_deferred(
        self,
        partition: tuple[int, int],
        offsets: tuple[int, int],
        manifest: SegmentManifest | None,
        due_ns: int | None,
    ) -> None:
        """Schedule the expiries in the first manifest of deferred ``offsets``, unless they changed.

        The remaining offsets expire from ``due_ns`` on. None means that they have no records.
        """

    def recount_cloud(
        self,
        partition: tuple[int, int],
        offsets: tuple[int, int],
        totals: Sequence[tuple[int, int, int]],
    ) -> bool:
        """Lower a partition's cloud totals to the (expiry time, records, bytes) in ``totals``.

        Return False, without a change, if its cloud-only range is no longer ``offsets``.
        """

@final
class LogStorage:
    """Sealing, eviction from the memory tier, and the limits of the disk tier."""

    def window(self, bytes_min: int) -> tuple[int, list[Slice], int, bytes] | None:
        """Return the next window to seal, or None if it is smaller than ``bytes_min``.

        The result is (first LSN, bytes, end LSN, positions of keyed batches), for ``seal_window``.
        """

    def window_sealed(self, end_lsn: int) -> None:
        """Record that the log is indexed up to ``end_lsn``, which allows its eviction."""

    def end_chunk(self) -> None:
        """Seal the active memory chunk so that it can be evicted before it fills."""

    def age_out(self, before_ns: int, end_lsn: int) -> bool:
        """Run one step of evicting indexed chunks older than ``before_ns``.

        Returns True if another step is needed. Pass the initial ``Engine.head_lsn`` as ``end_lsn`` to
        every step, so that newer appends do not seal chunks early.
        """

    def tail_lsn(self) -> int:
        """Return the LSN of the oldest byte in memory."""

    def shared_lsn(self) -> int:
        """Return the LSN below which all followers have synced, or 0 if one lags beyond memory."""

    def memory_times(self) -> tuple[int, int] | None:
        """Return the append times of the first and last batch in memory, or None if it is empty."""

    def oldest_unsealed_ns(self, slots: Sequence[int]) -> int | None:
        """Return the oldest append time among the messages of ``slots`` that are not sealed."""

    def set_disk_full(self, is_full: bool) -> None:
        """Set whether the disk is full, which rejects publishes at level ``disk``."""

    def set_disk_limit_lsns(self, new_lsn: int, old_lsn: int, reserve_lsn: int) -> None:
        """Set the LSNs from which to reject ``discard=new``, ``discard=old`` and reserve publishes."""

    def set_outcome_limits(
        self, history_lsn: int, waiting_lsn: int, waiting_bytes: tuple[int, int]
    ) -> None:
        """Set the LSN from which to reject history records, and the budget of waiting outcomes.

        The budget is the space up to that LSN, raised or lowered to the range ``waiting_bytes``. It
        never exceeds the space up to ``waiting_lsn``.
        """

    def dropped_outcomes(self) -> tuple[int, int, int]:
        """Return the numbers of dropped history records and replies, and the time of the last."""

    def take_start_offsets(self, count_max: int) -> list[tuple[int, int, int]]:
        """Take changed log start offsets to persist, as (topic id, partition, offset)."""

    def take_forgotten(self) -> list[int]:
        """Return the ids of topics purged since the last call."""

@final
class LogClock:
    """The log's time, and the downtime that does not count towards retention."""

    def set_lead(self, lead_ns: int) -> None:
        """Set how far node time is ahead of the wall clock, which delivery times follow.

        The value is negative if node time is behind.
        """

    def add_downtime(self, start_ns: int, end_ns: int) -> None:
        """Record the latest downtime interval, which does not count toward data removal."""

    def newest_ns(self) -> int:
        """Return the latest time that the log has seen, locally or from a leader."""

    def downtime(self) -> list[tuple[int, int]]:
        """Return the downtime intervals, oldest first."""

    def kept_until(self, since_ns: int, until_ns: int) -> int:
        """Return the deadline ``until_ns``, extended by the downtime since ``since_ns``."""

@final
class LogThrottle:
    """Slows publishes down while the disk is filling."""

    def grant(self, size: int, bytes_per_s: int) -> bool:
        """Let the throttle admit ``size`` more bytes. A rate of 0 ends the throttling.

        Returns whether a publish was waiting.
        """

    def take_admitted_bytes(self) -> int:
        """Return the size of the publishes that the throttle has admitted since the last call."""

    def queue_transaction(
        self, ticket: tuple[int, int] | None, size: int, now_ns: int
    ) -> tuple[tuple[int, int] | None, int]:
        """Queue an append at the throttle. Return a ticket and a delay in ns, 0 once admitted.

        After the delay, call it again with the ticket.
        """

@final
class LogActivity:
    """The write rates of topics and slots, and the publish latency."""

    def topic_traffic(self, now_ns: int) -> list[tuple[str | None, int, int]]:
        """Return the messages and bytes published per topic. None stands for all other topics."""

    def busiest(
        self, since: int, looks_max: int, count_max: int, watched: Sequence[str]
    ) -> tuple[list[tuple[str, int]], int]:
        """Return the busiest topics since LSN ``since`` with record counts, and the next LSN.

        The ``watched`` topics led by this node come first. Counts are extrapolated from the first
        ``looks_max`` batches.
        """

    def take_work(
        self, count_max: int, record_bytes: int
    ) -> tuple[list[tuple[int, int, int]], list[tuple[int, int, int]], tuple[int, int]]:
        """Return and reset the append counts: led slots, followed slots, and the led total.

        Each list has up to ``count_max`` (slot, records, bytes) tuples, busiest first. For ranking,
        ``record_bytes`` bytes weigh as much as one record.
        """

    def publish_latency(self) -> tuple[list[int], int]:
        """Return the log2 bucket counts and the sum of publish durations, in nanoseconds."""

# Topic id, leader epoch and end offset of a partition.
type _VerificationGuard = tuple[int, int, int]
# A partition's state record, and further records of aborted ranges with their first offsets.
type _TransactionCheckpoint = tuple[bytes, list[tuple[int, bytes]]]

@final
class LogTransactions:
    """Transactional writes, and the transaction state of the local partitions.

    Except for the ``restore`` methods and ``mark_aborted_missing``, one that takes an unknown
    partition raises NotFound. After a write, end the tick and wait for the returned mark, unless it
    is 0.
    """

    def verification_guard(
        self, topic_id: int, partition: int, producer_id: int, producer_epoch: int
    ) -> _VerificationGuard | None:
        """Return the guard to take before asking the coordinator, or None if already open."""

    def append(
        self,
        topic_id: int,
        partition: int,
        batch: _Buffer,
        guard: _VerificationGuard | None,
        now_ns: int,
        address: str | None = None,
    ) -> tuple[int, int, bool, int]:
        """Append a batch to its producer's transaction. Raises SprawlError.

        Return its offset, its append time in ms, whether it is a duplicate, and the mark.
        """

    def write_marker(
        self,
        topic_id: int,
        partition: int,
        producer_id: int,
        producer_epoch: int,
        coordinator_epoch: int,
        is_commit: bool,
        is_epoch_bumped: bool,
        now_ns: int,
    ) -> tuple[int, int]:
        """End a transaction. Return the marker's offset and the mark. Raises SprawlError."""

    def last_stable_offset(self, topic_id: int, partition: int) -> int:
        """Return the offset below which every record is committed or aborted."""

    def hidden_count(self, topic_id: int, partition: int, start: int, end: int) -> int:
        """Count the markers and aborted records in a range. Old offsets are estimated."""

    def aborted_ranges(
        self, topic_id: int, partition: int, start: int, end: int
    ) -> list[tuple[int, int]]:
        """Return the parts of a range whose locally stored records were aborted."""

    def producers(self, topic_id: int, partition: int) -> list[ProducerState]:
        """List a partition's producers."""

    def discarded_transactions(self) -> list[tuple[int, int, int, int]]:
        """List the transactions that this node has aborted because a marker may have been lost.

        Each is (topic id, partition, first offset, end offset).
        """

    def note_discarded(self, transactions: Sequence[tuple[int, int, int, int]]) -> None:
        """Add those that recovery has aborted to ``discarded_transactions``."""

    def open_transactions(self, led_only: bool = True) -> list[PartitionTransaction]:
        """List the open transactions, oldest first."""

    def is_stable(self, partition_index_value: _Buffer) -> bool:
        """Return whether all batches of a section 1 value are below their last stable offset."""

    def restore_state(self, topic_id: int, partition: int, value: _Buffer) -> None:
        """Replace a partition's transaction state with a checkpoint. Raises LogDamaged."""

    def update_state(self, topic_id: int, partition: int, value: _Buffer) -> None:
        """Like ``restore_state``, but keep the partition's aborted ranges."""

    def restore_aborted(self, topic_id: int, partition: int, value: _Buffer) -> None:
        """Add checkpointed aborted ranges, after ``restore_state``. Raises LogDamaged."""

    def mark_aborted_missing(self, topic_id: int, partition: int, start: int, end: int) -> None:
        """Stop subtracting a range without local batches from the message count."""

    def forget_removed_aborts(self) -> list[tuple[int, int, int, list[tuple[int, int]]]]:
        """Forget the aborted batches that had already left the local log at the previous call.

        Return their slots, topic ids, partitions and offset ranges.
        """

    @staticmethod
    def parse(
        body: bytes,
    ) -> list[tuple[str, int | None, bytes | None, int, bytes, int]]:
        """Validate the body of ``POST /v1/transactions``. Raises InvalidRequest or TooLarge.

        Returns each message's topic, partition, key, content hash, JSON text and full hash.
        """

    def check_messages(
        self, topic: str, messages: Sequence[tuple[int, bytes]], now_ns: int
    ) -> None:
        """Raise if the node accepts no publishes, or the topic would reject an (index, JSON text)."""

    def admit(self, topic: str, address: str, now_ns: int) -> None:
        """Raise RateLimited if the topic or the client is above its publish rate."""

    def append_messages(
        self,
        topic: str,
        partition: int,
        messages: Sequence[tuple[int, bytes | str]],
        producer: tuple[int, int, int],
        guard: tuple[int, int, int] | None,
        address: str,
        now_ns: int,
        publisher: str = "",
    ) -> tuple[bytes, int]:
        """Append messages as one transactional batch. Return the first one's JSON receipt and a mark.

        ``producer`` is (id, epoch, sequence). The rate limits are charged but not checked.
        """

    def blocks_memory_tier(self, topic_id: int, partition: int, first_offset: int) -> bool:
        """Return whether an open transaction is partly evicted, or pins a nearly full memory tier."""

    def aborted_batches(self, value: _Buffer) -> list[tuple[int, int, int, int]]:
        """Return the aborted (topic id, partition, start, end) ranges of a partition index value.

        In partitions with transactions, this includes all batches below the log start offset.
        """

@final
class TransactionIndex:
    """The transactional batches and markers of some windows, by partition."""

    def __new__(cls, values: Sequence[_Buffer]) -> TransactionIndex:
        """Load values of section 8, in log order. Raises LogDamaged."""

    def partitions(self) -> list[tuple[int, int, int]]:
        """Return the slot, topic id and number of each partition."""

    def apply(
        self, partition: tuple[int, int, int], state: _Buffer | None
    ) -> _TransactionCheckpoint:
        """Apply a partition's entries to its stored state record. Raises LogDamaged."""

    def apply_over_losses(
        self, partition: tuple[int, int, int], state: _Buffer | None, loss_ends: Sequence[int]
    ) -> tuple[_TransactionCheckpoint, list[tuple[int, int]]]:
        """Like ``apply``, but abort what is open at the offsets ``loss_ends``, and list its ranges."""

def abort_open_transactions(state: _Buffer) -> _TransactionCheckpoint:
    """Abort the open transactions of a stored state record. Raises LogDamaged."""

def skip_offsets(
    state: _Buffer | None, end: int, age_ns: int, is_reported: bool
) -> tuple[bytes, int]:
    """Hide the offsets after ``end`` that a partition of this age may have assigned.

    Return its new state record and its next offset. With ``is_reported``, readers get a gap.
    """

def hide_offsets(state: _Buffer | None, ranges: Sequence[tuple[int, int]]) -> bytes:
    """Add ranges to the hidden offsets of a state record. Raises LogDamaged."""

def summarize_hidden_offsets(state: _Buffer, end: int | None = None) -> bytes:
    """Reduce a state record to at most 256 spans of hidden offsets. Raises LogDamaged.

    With ``end``, the result is the state of a partition that ends at this offset.
    """

def aborted_ranges_without(
    values: Sequence[_Buffer], forgotten: Sequence[tuple[int, int]]
) -> list[bytes | None]:
    """Remove ascending offset ranges from records of aborted ranges. An emptied one is None."""

@final
class JobIdReload:
    """Selects the ids of unsettled jobs from the indexes on disk. Any one thread may use it."""

    def sources(self) -> list[int]:
        """Return the indexes to read."""

    def read(self, source: int, value: _Buffer) -> None:
        """Collect the ids from an index value. Raises LogDamaged."""

@final
class KeySearch:
    """Idempotency keys to find in the indexes on disk. Any one thread may use it."""

    def sources(self) -> list[int]:
        """Return the indexes to search."""

    def wants(self, source: int, first: int, last: int) -> bool:
        """Return whether a key hash from ``first`` to ``last`` is wanted from ``source``."""

    def read(self, source: int, value: _Buffer) -> tuple[int, int]:
        """Search an index value, and return its first and last key hash. Raises LogDamaged."""

    def fail(self, source: int) -> None:
        """Record that ``source`` cannot be read, so that publishes of its keys are rejected."""

@final
class LogRecovery:
    """Rebuilds an engine's state from indexes, checkpoints and manifests."""

    def set_cloud(self, is_on: bool) -> None:
        """Set whether to report a cloud tier even while it is empty."""

    def restore_cloud(
        self, manifest_part: _Buffer, partition_id: tuple[int, int], end_lsn: int
    ) -> None:
        """Recover a partition's cloud totals from a manifest part. Raises LogDamaged.

        Call this in offset order, after topics and start offsets and before disk batches. Repeated
        ranges, removed offsets and unknown topics are ignored. ``end_lsn`` is an upper bound on the
        data's original LSNs.
        """

    def restore_cloud_totals(
        self,
        partition_id: tuple[int, int],
        offsets: tuple[int, int],
        totals: tuple[int, int],
        times_ns: tuple[int, int],
        end_lsn: int,
        due_ns: int,
    ) -> None:
        """Recover several ranges at once, like ``restore_cloud``.

        The pairs are (first, end), (records, log bytes) and (oldest, newest). ``due_ns`` is 0 if the
        ranges have no TTL. Otherwise it is a lower bound of their expiries, which are deferred.
        """

    def restore_topics(self, value: _Buffer) -> None:
        """Recover the topic records in a value of the state section. Raises LogDamaged."""

    def restore_batches(self, first_lsn: int, value: _Buffer, ttl_index: TtlIndex) -> None:
        """Recover offsets and totals from a partition index value. Raises LogDamaged."""

    def restore_sequences(self, value: _Buffer) -> None:
        """Recover sequences and epochs from a slot index value. Raises LogDamaged."""

    def restore_producers(self, first_lsn: int, value: _Buffer) -> None:
        """Recover producer sequences from an index value. Raises LogDamaged.

        Call this after ``finish_restore``, oldest window first.
        """

    def exempt_from_restore_jump(self, created_ns: int) -> None:
        """Keep a bucket restore's offset jump from applying to topics created after this time."""

    def restore_floors(self, floors: Sequence[tuple[int, int]]) -> None:
        """Skip no offsets for the crashes and corruption below each (slot, floor)."""

    def finish_restore(
        self, unclean: Sequence[tuple[int, int]], corrupt_lsns: Sequence[int]
    ) -> int | None:
        """Finish recovery and return the id of a topic with batches but no record, if any.

        ``unclean`` lists (log end LSN, count) for unclean shutdowns, and ``corrupt_lsns`` the ends
        of corrupt ranges. Affected partitions skip offsets to avoid reusing them.
        """

    def restore_metadata(self, key: _Buffer, value: _Buffer) -> None:
        """Restore a checkpointed ``$sys.subscriptions`` record for the metadata broadcast."""

    def restore_topic(self, key: _Buffer, state: _Buffer) -> None:
        """Recover a topic from its ``$sys.topics`` record. Raises LogDamaged."""

    def restore_start_offset(self, topic_id: int, partition: int, start_offset: int) -> None:
        """Recover a partition's persisted log start offset."""

    def restore_sequence(self, slot: int, sequence: int, epoch: int) -> None:
        """Recover a slot's last sequence in deleted windows. Epoch 0 means unknown."""

@final
class Connection:
    """The HTTP state machine of one connection, driven by ``sprawl/_hot/protocol.pyx``."""

    held: int
    inside: int
    is_proxied: bool
    """Whether forwarded requests are awaiting responses from another node."""

    is_streaming: bool
    """Whether the current forwarded response is an unbounded stream."""

    is_consuming: bool
    """Whether that stream delivers a subscription's messages."""

    awaits_receipt: bool
    """Whether the oldest forwarded request is a write, which has a deadline."""

    awaits_retry: bool
    """Whether the next request is blocked until ``release`` retries it."""

    is_between_requests: bool
    """Whether no request that has passed the access checks is in progress."""

    def receive_from(self, shared: bytearray, count: int, now_ns: int) -> _Step:
        """Process ``shared[:count]`` like ``receive``."""

    def request_buffer(self) -> memoryview | None:
        """Return the buffer for the rest of a large request, if the socket should be read into it.

        The view is valid only until the next call on this connection.
        """

    def request_buffer_updated(self, count: int) -> None:
        """Store the ``count`` bytes that were read into that view, without processing them."""

    def trust_proxy(self, address: str) -> None:
        """Use the ``X-Forwarded-For`` header of each request. ``address`` is the peer's."""

    def check_hosts(self, is_local: bool) -> None:
        """Reject requests with an unknown ``Host``: all if ``is_local``, else those with ``Origin``."""

    def require_login(self) -> None:
        """Enable access checks, and authenticate the credential of the next request."""

    def accept_login(self, grant: Grant, is_forwarded: bool) -> None:
        """Apply ``grant`` to requests with the last credential, or to all if ``is_forwarded``."""

    def replace_grant(self, grant: Grant) -> None:
        """Apply ``grant`` to the current request, and authenticate the next one again."""

    def open_requests(self) -> tuple[list[tuple[str, bool, bool]], bool]:
        """Return the reads and streams that may be in progress, and whether other requests may be.

        Each has a topic or a URL path, whether it reads, and whether it publishes.
        """

    def reject_login(self, closes: bool) -> None:
        """Treat the request as anonymous, or with ``closes`` deny it and close the connection."""

    def charge_read(self, size: int, now_ns: int) -> int:
        """Charge output that follows a read. Return how long to pause a stream, in ns."""

    def end_metered_read(self) -> None:
        """Stop charging output to the read quota if no response is outstanding."""

    def charge_upload(self, size: int, now_ns: int) -> int:
        """Charge the input of a streaming publish. Return how long to stop reading, in ns."""

    def receive(self, data: bytes, now_ns: int) -> _Step:
        """Process client bytes and return responses and the next action for the event loop."""

    def answered(self, data: bytes, now_ns: int) -> _Step:
        """Process response bytes from another node and resume the requests queued behind them."""

    def lost(self, unseen: int, now_ns: int) -> _Step:
        """Handle an upstream disconnect. The last ``unseen`` request bytes never reached it."""

    def release(self, now_ns: int) -> _Step:
        """Return the responses that have become durable, and resume parsing."""

    def resume(self, now_ns: int) -> _Step:
        """Continue with the next request after the event loop has sent a response."""

    def forward_request(self, request: bytes, node_id: str | None, now_ns: int) -> _Step:
        """Replace a request that ``has_remote_owner``, and forward it to a node or else the owner."""

    def time_out(self, now_ns: int) -> bytes | None:
        """End the connection with a 408 because its request did not arrive in time."""

    def awaits_aborted_slot(self) -> bool:
        """Return whether a held response may depend on a truncated or abandoned entry."""

    def give_up(self, now_ns: int) -> bytes | None:
        """End the connection with a 504 after a durability timeout. The outcome is unknown."""

    def part(self) -> bytes | None:
        """Return the final bytes at shutdown, which report the progress of an NDJSON publish."""

    def forget(self) -> None:
        """Release the buffers of a closed connection."""

    def take_rest(self) -> bytes:
        """Take the bytes received after an upgrade request."""

@final
class Request:
    """A complete, limited and de-chunked request; header names in lower case."""

    method: str
    path: str
    query: bytes
    headers: list[tuple[bytes, bytes]]
    body: bytes
    http_version: str
    keep_alive: bool
    consumer_call: tuple[str, str] | None
    """The subscription and verb, if this is a plain JSON consumer request."""

    has_remote_owner: bool
    """Whether it is a pull or ack that the caller must serve or pass to ``forward_request``."""

    is_sqs: bool
    """Whether it is a request of the SQS API."""

@final
class SqsQueue:
    """The attributes of an SQS queue that the actions on messages depend on."""

    def __new__(
        cls,
        *,
        is_fifo: bool,
        delay_s: int,
        wait_s: int,
        message_bytes_max: int,
        deduplicates_content: bool,
        deduplicates_by_group: bool,
        has_reversible_ids: bool,
    ) -> Self: ...

@final
class SqsGateway:
    """Makes ``connection`` serve the SQS API, and translates its requests and responses.

    The requests that it writes have the secret ``host``. Request ids start at ``random``.
    """

    def __new__(cls, connection: Connection, host: str, random: int) -> Self: ...
    def translate(
        self, request: Request, find_queue: Callable[[str], SqsQueue | None], now_ns: int
    ) -> bool | tuple[str, bytes]:
        """Replace an action on messages with requests of the HTTP API, and return True.

        The caller then resumes the connection. Returns False for any other action. For an invalid
        request, returns the queue that it has looked up, if any, and the response.
        """
    def encode_result(self, request: Request, body: bytes, now_ns: int) -> bytes:
        """Return the HTTP response with this JSON body."""
    def encode_error(self, request: Request, name: str, message: str, now_ns: int) -> bytes:
        """Return the HTTP response for the error with this name in the service model."""
    def rewrite(self, data: bytes, now_ns: int) -> bytes | None:
        """Return the SQS responses that the server's output completes, or None if it is malformed."""

def sqs_region(request: Request) -> str:
    """Return the region for which an SQS request was signed, or ``us-east-1``."""

def plan_sqs_moves(pull: bytes) -> list[tuple[str, str, str, bytes]]:
    """Convert the response to a move task's pull.

    Returns each message's id, its ack id, the queue whose dead letter it is (or an empty string),
    and its JSON for a publish.
    """

@final
class Split:
    """A publish split into one request per leader, whose responses are merged."""

    closes: bool
    """Whether to close the connection after the response."""

    is_done: bool
    """Whether the merged response is ready."""

    def take_requests(self) -> list[tuple[str, bytes]]:
        """Take the (node id, request) pairs. Their list indexes are the ``share`` numbers."""

    def answered(self, share: int, data: bytes) -> bool:
        """Process response bytes for one sub-request and return whether it is complete."""

    def lost(self, share: int, unseen: int) -> None:
        """Fail a sub-request after a disconnect. Its last ``unseen`` bytes were not delivered."""

    def answer(self) -> bytes:
        """Return the merged response. Call this once, when ``is_done``."""

@final
class CorsFilter:
    """Adds CORS headers to the responses of one client connection."""

    def __new__(cls, origins: Sequence[str]) -> Self: ...
    def observe(self, data: bytes) -> None:
        """Record the requests in ``data`` before the server receives them."""
    def rewrite(self, data: bytes) -> bytes:
        """Return response bytes with the headers added."""

@final
class Credit:
    """A consumer's flow-control credit in messages and bytes.

    Grants accumulate. After the first grant, a unit that was never granted is unlimited.
    """

    def __new__(cls) -> Credit:
        """Start with no credit."""

    def grant(self, *, messages: int | None = None, bytes: int | None = None) -> None:
        """Add credit."""

    def spend(self, messages: int, bytes: int) -> None:
        """Deduct sent messages and bytes."""

    def left(self) -> tuple[int, int]:
        """Return the message and byte balances. If both are positive, a message may be sent."""

@final
class Reader:
    """A log reader that returns messages already encoded in one response format."""

    @property
    def remote_wants(self) -> list[ReadRequest]:
        """The pages or time lookups to request from other nodes. Empty if ``want`` is local."""

    @property
    def wait_until_ns(self) -> int:
        """The deadline of a long poll, in node time."""

    def feed_remote(self, pages: Sequence[Page]) -> None:
        """Supply the pages that other nodes returned."""

    def feed_offset(self, key: tuple[int, int], offset: int, last_stable: int) -> None:
        """Supply the result of a time lookup, and the partition's last stable offset."""

    cursor: str
    ended: bool
    ending: bytes | None
    handles: list[int]
    heartbeat: bytes | None
    awaited: list[str]
    """The pattern or name of topics that may be added to this read later."""

    keep_alive: bool
    messages: int
    more: bool
    want: ReadRequest | None
    """The page that must be loaded from disk or cloud before the next pull, if any."""

    def feed(self, page: Page) -> None:
        """Supply the page requested by ``want``."""

    def pull(self, bytes_max: int, messages_max: int, now_ns: int) -> bytes | None:
        """Return the next encoded messages, at least one if any is available."""

    def stream(self, bytes_max: int, now_ns: int) -> bytes | tuple[bytes, Slice, bytes] | None:
        """Return the next framed bytes of an HTTP stream. Write a tuple's parts in order."""

    def answer(self, now_ns: int, is_due: bool) -> bytes | None:
        """Return the full response to a non-streaming read, or None if empty and not yet due.

        After None, ``more`` says whether to keep scanning or to wait for a publish.
        """

    def refuse(self, now_ns: int) -> bytes:
        """Return a 503 response because the disk or cloud tier is temporarily unreadable."""

    def live_size(self) -> tuple[int, int]:
        """Return the number of topics and of partitions that it reads, without deleted ones."""

    def cursor_heartbeat(self) -> bytes | None:
        """Encode the cursor again. Return None without ``cursors=true``, or if the node may be stale."""

    def label(self) -> None:
        """Add the labels with which a proxy tracks the position of a forwarded stream."""

    @property
    def label_bytes(self) -> int:
        """The size of the labels in the last pull."""

    def adopt(self, topics: list[int]) -> list[int]:
        """Add new topics that match, and return all partition handles if any were added.

        The reader has ``ended`` if this exceeds the limits of one read.
        """

@final
class PartitionStats:
    """Backlog and lag of a subscription in one partition. Times are in Unix nanoseconds."""

    topic: str
    topic_id: int
    partition: int
    floor: int
    """All messages below this offset are settled."""

    end: int
    """Offset after the last visible message."""

    behind: int
    """Number of messages at or above the floor, settled or not."""

    backlog: int
    """Number of unsettled messages."""

    in_flight: int
    """Number of messages leased to consumers."""

    is_counted: bool
    """Whether ``backlog`` includes all messages blocked by key order."""

    delayed: int
    """Number of scanned records that were published with a delay and are not released yet."""
    waiting: int
    """Number of messages awaiting redelivery."""

    held: int
    """Number of messages blocked by an earlier message with the same key."""

    dead: int
    """Number of messages waiting to be dead-lettered."""

    bytes: int
    """Backlog size, estimated from the mean message size."""

    oldest_ns: int | None
    """Append time of the oldest unsettled message, or None."""

    is_dated: bool
    """Whether ``oldest_ns`` is exact. Outside the memory tier it can be a lower bound."""

    until_ns: int | None
    """When TTL or age-based retention removes that message; None if never."""

type _AckVerb = Literal["ack", "nack", "defer", "extend", "start", "term"]
type _EncodedAcks = tuple[_AckVerb, list[str], float | None, str, bool]

@final
class AckRequest:
    """An action on leased messages, with their ack ids and outputs."""

    def __new__(
        cls,
        verb: _AckVerb,
        ack_ids: Sequence[str],
        seconds: float | None = None,
        reason: str = "",
        accepts_late: bool = False,
    ) -> AckRequest: ...
    @staticmethod
    def decode(
        verb: _AckVerb,
        acks: Sequence[str],
        seconds: float | None = None,
        reason: str = "",
        accepts_late: bool = False,
    ) -> AckRequest: ...
    def encode(self) -> _EncodedAcks: ...
    verb: _AckVerb
    accepts_late: bool
    may_reply: bool
    def forbid_replies(self) -> None: ...
    def ignore_start(self) -> None: ...
    def select(self, indexes: Sequence[int], reason: str) -> AckRequest: ...

@final
class ForwardedAcks:
    """The results of an ack request, and its ids whose result was ``elsewhere``.

    Slots are little-endian bitsets.
    """

    def __new__(
        cls, subscription: Subscription, request: AckRequest, results: list[str]
    ) -> ForwardedAcks: ...
    slots: bytes
    is_located: bool
    """Whether the slot of every id is known."""
    has_local: bool
    """Whether this node has decided the result of any id itself."""
    has_applied_any: bool
    def locate(self, subscription: Subscription, default_slot: int | None) -> None:
        """Look up the unknown slots again."""

    def encode(self, slots: bytes) -> _EncodedAcks: ...
    def complete(self, slots: bytes, results: list[str]) -> None:
        """Store a leader's results for ``encode(slots)``."""

    def results(self) -> list[str]:
        """Return the result of each id. One that no leader knows is ``stale``."""

type _DeadLetterOrigin = tuple[str, int, str]
"""The topic, partition and id of a dead message."""

@final
class DeadLetterBatch:
    """Dead letters for one partition of the dead-letter topic, as a record batch."""

    partition: int
    data: bytes
    def __len__(self) -> int: ...
    def settle(
        self,
        subscription: Subscription,
        conflicts: list[int],
        failed: list[int],
    ) -> int:
        """Settle the messages except those at the indexes ``failed``, and return their number.

        ``conflicts`` has the indexes of the dead letters that got ``idempotency_conflict``.
        """

    def origins(self, subscription: Subscription, indexes: list[int]) -> list[_DeadLetterOrigin]:
        """Describe the first message of each source partition among those at ``indexes``."""

@final
class DeadLetterStep:
    """The result of ``DeadLetterCopier.step``."""

    batches: list[DeadLetterBatch]
    want: ReadRequest | None
    """The page to feed before the next step."""
    settled_count: int
    """The number of messages that were settled without a dead letter, as lost or dropped."""
    looped: _DeadLetterOrigin | None
    """The first message that was dropped to end a dead-letter loop."""
    oversized: list[tuple[_DeadLetterOrigin, str, str]]
    """The messages whose dead letters do not fit a batch, with an error code and detail."""

@final
class PendingOutcomes:
    """The oldest outcomes of one destination. They are kept until ``remove_outcomes``."""

    is_full: bool
    """Whether more may be waiting."""
    def __len__(self) -> int: ...
    def history_batches(
        self, subscription: Subscription, name: str, topic: str
    ) -> list[tuple[int, bytes]]:
        """Return the history records of the subscription ``name``, by partition of ``topic``."""

    def member_reports(self, subscription_id: int) -> list[tuple[int, bytes]]:
        """Return the encoded outcomes of the members of job batches, by their job batch's slot."""

    def replies(self) -> list[tuple[str, str, bytes]]:
        """Return the topic, the reply id and the reply of each request."""

@final
class DeadLetterCopier:
    """Builds the dead letters of one subscription in log order. It tries each message once."""

    def __new__(cls, name: str, dead_letter_topic: str) -> DeadLetterCopier: ...
    queued_count: int
    listed_count: int
    def list_dead(self, subscription: Subscription, count_max: int) -> None:
        """List dead messages, and queue those that the last listing did not have."""

    def step(self, subscription: Subscription) -> DeadLetterStep:
        """Build about 1 MiB of dead letters."""

    def feed(self, page: Page | None) -> bool:
        """Accept the wanted page. If it is unusable, skip that tier's messages and return False."""

@final
class AckSeal:
    """Signs and verifies ack ids for all subscriptions on a node."""

    def __new__(cls, keys: Sequence[tuple[int, bytes]]) -> AckSeal:
        """Take at least one key as (number, 16 bytes). The last one signs."""

    def use(self, keys: Sequence[tuple[int, bytes]]) -> None:
        """Replace the keys. Ack ids signed with other keys become ``stale``."""

@final
class SlotSet:
    """An immutable set of slots that many subscriptions can share."""

    def __new__(cls, bits: bytes) -> Self:
        """Create the set from a 512-byte little-endian bitset."""

@final
class Subscription:
    """Delivers each record of its topics until it is settled. Times are in Unix nanoseconds."""

    awaited: list[str]
    """The subscribed topic names and patterns."""

    slots: list[int]
    """Slots of the partitions served here, in ascending order."""

    has_remote: bool
    """Whether other nodes serve some of its partitions."""

    remote_slots: bytes
    """Slots of the remote partitions, as a little-endian bitset."""

    dropped: int
    """Number of unsettled records displaced by newer ones."""

    filtered: int
    """Number of records that a filter rejected."""

    blocked: int
    """Times a pull stopped at a partition's in-flight limit since this object was created."""

    due_ns: int
    """When ``ConsumerQueues.expire`` should next run."""

    handles: list[int]
    has_page: bool
    """Whether a page, single records or their positions are cached."""

    in_flight_count: int
    """Number of records leased to consumers."""

    dead_count: int
    """Total number of dead-lettered records."""

    partitions_count: int
    lost: int
    """Number of unsettled records lost to retention or corruption."""

    want: ReadRequest | RecordRead | None
    """The disk read that the next pull needs, if any."""

    has_ready: bool
    """Whether a local partition has changed since a pull last found it exhausted."""

    has_unscanned: bool
    """Whether ``scan_ahead`` has work to do."""

    def __new__(
        cls,
        engine: Engine,
        id: int,
        topics: Sequence[str],
        *,
        slot: int | None,
        consumers_settle: bool,
        dead_letter: str,
        ack_seal: AckSeal,
        in_flight_max: int,
        by_key: bool,
        retry_ns: Sequence[int],
        attempts_max: int,
        drops_oldest: bool,
        headers: Sequence[tuple[str, str]],
        is_fair: bool = False,
        in_flight_per_key_max: int = 0,
        key_interval_ns: int = 0,
        revision: int = 0,
        redrive_topic: str | None = None,
        has_history: bool = False,
        is_sqs_queue: bool = False,
    ) -> Subscription:
        """Create a subscription positioned at the first record of every matching topic.

        - ``slot``: where its records are stored; None for the legacy layout in slot 0.
        - ``revision``: if nonzero, it is a shard. It has no partitions until ``serve``, and writes
          progress to each partition's slot.
        - ``consumers_settle``: whether to persist leases for the next leader.
        - ``dead_letter``: the dead-letter topic, which wildcards never match.
        - ``attempts_max``: 0 means unlimited.
        - ``key_interval_ns``: the inverse of ``max_rate_per_key``; 0 means unlimited.
        - ``drops_oldest``: at ``in_flight_max``, a new record displaces the oldest open one.
        """

    def set_delay(self, delay_ns: int) -> None:
        """Set how long after its append any record is first deliverable. Call it before any pull."""

    def seek(self, start: str, now_ns: int) -> None:
        """Move all partitions, or those in a cursor, to a read's ``from`` position.

        Outstanding ack ids become stale. Raises SprawlError (``invalid_parameter``,
        ``invalid_cursor``, ``offset_out_of_range``) without changing anything.
        """

    def hold(self) -> None:
        """Stop retention from deleting unsettled records. Call once, after restoring progress.

        The hold covers whole partitions until ``advance_hold``.
        """

    def advance_hold(self) -> bool:
        """Raise the retention hold towards durable progress. Returns True if work remains."""

    def release_hold(self) -> None:
        """Remove the retention hold, if any."""

    def seek_in(self, offsets: Sequence[tuple[str, int, int]]) -> None:
        """Move each listed (topic, partition) to an offset.

        Raises SprawlError (``invalid_member``, ``offset_out_of_range``).
        """

    def serve(
        self, slots: SlotSet, states: Sequence[tuple[tuple[int, int], bytes, bytes | None]]
    ) -> list[tuple[int, int]]:
        """Restrict a shard to the partitions in ``slots``, dropping unwritten state of others.

        New partitions resume from ``states``: (topic id, partition), progress, and leases if they
        remain valid. Returns the partitions whose progress is invalid; see ``restore``. Raises
        ValueError for an unsharded subscription.
        """

    def serves(self, partition_id: tuple[int, int]) -> bool:
        """Return True if the (topic id, partition) is served here."""

    def snapshot(self) -> list[tuple[int, tuple[int, int], bytes, bytes]]:
        """Return the slot, (topic id, partition), progress and leases of each local partition."""

    def write_starts(self, revision: int, besides: Subscription | None, now_ns: int) -> None:
        """Append start positions to the owner's slot for partitions that ``besides`` lacks."""

    def take_remote_updates(self) -> bytes:
        """Return a bitset of slots that became remote or gained records since the last call."""

    def in_flight_by_consumer(self) -> list[tuple[int, int, int]]:
        """Return (consumer, messages, bytes) for each consumer with messages in flight."""

    def seek_positions(self) -> list[tuple[int, tuple[tuple[int, int], int, int]]]:
        """Return the slot and (partition, next offset, start time) of each unwritten seek."""

    def seek_to(self, positions: Sequence[tuple[tuple[int, int], int, int]]) -> None:
        """Apply positions from ``seek_positions`` to the local partitions."""

    @property
    def fenced_topics(self) -> list[int]:
        """Ids of the topics whose ``key_reports`` are needed, including one for ``key_locks``."""

    def key_reports(
        self, topic_ids: Sequence[int], keys_max: int, now_ns: int
    ) -> list[tuple[int, list[int], int, list[tuple[int, int]]]]:
        """Report at most ``keys_max`` unsettled keys in the local partitions of grown topics."""

    def key_locks(self) -> list[tuple[int, list[int], int, list[tuple[int, int]]]]:
        """Report the owner's key locks, or a shard's requests for locks, if there are any.

        Each must add this to its key reports in every pull between them.
        """

    def coordinate(
        self,
        allows_suspects: bool,
        reports: Sequence[tuple[int, list[int], int, list[tuple[int, int]]]],
        is_owner: bool,
        locks_epoch: int,
    ) -> None:
        """Set whether this node may deliver suspects, and the key reports of the other nodes."""

    @property
    def has_key_limits(self) -> bool:
        """Whether any key has a limit or is paused."""

    @property
    def limits_key_leases(self) -> bool:
        """Whether any key has a limit on its leases."""

    def set_key_override(self, key: bytes, settings: tuple[int | None, int | None, bool]) -> None:
        """Set a key's limit of leases, the time between its deliveries, and whether it is paused.

        None stands for the subscription's limit, and 0 for none. It needs fair delivery.
        """

    def load_key_overrides(
        self, overrides: Sequence[tuple[bytes, tuple[int | None, int | None, bool]]]
    ) -> None:
        """Replace all overrides, and forget the leases of other nodes."""

    def key_update_for(self, peer: str, now_ns: int) -> bytes:
        """Encode the overrides and leases that a node lacks. A shard calls the owner ``""``."""

    def apply_key_update(self, peer: str, update: bytes) -> bool | None:
        """Apply a node's update, and return whether all its leases are known; None if it is outdated."""

    def forget_key_leases(self, peer: str) -> None:
        """Forget the leases of a node that no longer leads a partition."""

    def suspend_keys(self, is_suspended: bool) -> None:
        """Stop or resume leasing, if any key has a limit on its leases."""

    def withheld_count(self, first: int, end: int, now_ns: int) -> tuple[int, int]:
        """Count the due messages that key order, a key's limits or its pause withhold.

        Covers the partitions with indexes from ``first`` up to ``end``. Also returns the keys visited.
        """

    def take_key_usage(self) -> bytes:
        """On a shard, take the tokens of ``max_rate_per_key`` that were used since the last call."""

    def add_key_usage(self, usage: bytes, now_ns: int) -> None:
        """On the owner, charge the result of a shard's ``take_key_usage``."""

    def key_rate_updates(self, version: int) -> tuple[bytes, int]:
        """On the owner, return the token buckets that changed after ``version``, and the next one."""

    def apply_key_rate_updates(self, updates: bytes, now_ns: int) -> None:
        """On a shard, apply the result of the owner's ``key_rate_updates``."""

    @property
    def has_suspects(self) -> bool:
        """Whether a message waits to make its last attempt in isolation, or is making it."""

    @property
    def leased_until_ns(self) -> int:
        """When the last lease ends; 0 if there is none. Visits every partition."""

    def take_freed(self) -> bool:
        """Return True if acknowledgements since the last call may have unblocked records."""

    def reads(self, topic: str, partition: int) -> bool:
        """Return True if the subscription includes the partition, on any node."""

    def cursor(self, topic: str, partition: int) -> int | None:
        """Return a partition's first unsettled offset, or None if it is not served here."""

    def states(self) -> list[tuple[int, int, bytes]]:
        """Return (topic id, partition, progress) for every partition, as input for ``restore``."""

    def restore(self, topic_id: int, partition: int, state: bytes) -> bool:
        """Restore a partition's persisted progress, even if its topic is not known here yet.

        Unsubscribed partitions are ignored. Returns False if the progress is invalid. The partition
        then delivers nothing and writes no progress until a seek.
        """

    def inherit(self, topic_id: int, partition: int, state: bytes, leases: bytes) -> bool:
        """Like ``restore``, but keep leases valid. ``leases`` is the lease record, or empty."""

    def follow(self, topic_id: int, partition: int, state: bytes) -> bool:
        """Move the retention hold to committed progress. If that is invalid, hold all and return False."""

    def mark_all_dirty(self) -> None:
        """Make the next progress write write every partition."""

    def mark_dirty(self, partition_id: tuple[int, int]) -> None:
        """Make the next progress write write this partition."""

    def kept_from(self, partition_id: tuple[int, int]) -> int | None:
        """Return the first offset that is still needed, or None if the partition is remote."""

    def take_failures(self, now_ns: int) -> list[tuple[tuple[int, int], int, int]]:
        """List the partitions with dead messages or new retries, with a first offset and a due time."""

    def first_failure(self, partition_id: tuple[int, int]) -> int | None:
        """Return a lower bound for a local partition's unsettled messages that have failed, if any."""

    def count_attempted(
        self, partition_id: tuple[int, int], start: int, end: int, attempts_max: int
    ) -> tuple[int, int, int]:
        """Return the leases in a range of a local partition, and the bounds of its other failed messages.

        Unless ``attempts_max`` is 0, those are only the ones that this limit would dead-letter.
        """

    def promoted_count(self, partition_id: tuple[int, int], start: int) -> int:
        """Return an upper bound for a local partition's promoted messages from an offset on."""

    def kept_from_without(self, partition_id: tuple[int, int], cancelled: int) -> int | None:
        """Return what ``kept_from`` becomes once a message is cancelled, and a pull has passed it."""

    def last_retry_ns(self, partition_id: tuple[int, int], now_ns: int) -> int:
        """Return an upper bound for the due times of a local partition's retries, or ``now_ns``."""

    def waiting_destinations(self) -> list[str]:
        """Return the names of the queues whose outcomes the caller must store or resolve."""

    def pending_outcomes(self, destination: str, count_max: int = ...) -> PendingOutcomes:
        """Return about 1 MiB of a destination's oldest outcomes, and at most ``count_max``."""

    def awaits_history(self, position: tuple[int, int, int]) -> bool:
        """Return whether a history record of a message is still queued."""

    def delivered_job(
        self, position: tuple[int, int, int]
    ) -> tuple[int, str | None, str | None, int, str | None] | None:
        """Return the fields of a ``DeliveredJob``, if a delivery has copied them for the history."""

    def remove_outcomes(self, pending: PendingOutcomes) -> None:
        """Remove outcomes that their destination has stored."""

    def count_rejected_history(self, pending: PendingOutcomes, count: int) -> None:
        """Count some of these outcomes as dropped from the history."""

    def resolve_outcomes(self, page: Page | None) -> tuple[int, ReadRequest | None]:
        """Route outcomes whose messages are in memory or in ``page``.

        Returns their number, and the page that the others need.
        """

    def store_history_with_progress(self, name: str, topic: str) -> None:
        """Without replicas, append the history in the commits of the progress until that fails."""

    history_dropped: int
    def take_history_dropped(self) -> int:
        """Return the number of history records that were dropped since the last call."""

    def set_over_limit(self, partition_id: tuple[int, int], end: int, now_ns: int) -> None:
        """Dead-letter instead of retrying below ``end`` for 3 s, if attempts are unlimited."""

    def dead_letter_keys(self, request: AckRequest, attempts_max: int) -> list[tuple[int, str]]:
        """Return the index of each id of a last attempt, and the idempotency key of its dead letter."""

    def partition_totals(self) -> list[tuple[tuple[int, int], tuple[int, int, int, int]]]:
        """Return the dead-lettered, lost, dropped and filtered counts of local partitions with any."""

    def mark_start_positions(self) -> None:
        """Mark the current position of each partition as its start position, after the first seek."""

    def start_position(self, partition_id: tuple[int, int]) -> int | None:
        """Return the offset at which it started to read a partition, or None if that is remote."""

    @staticmethod
    def unmatched_ranges(
        workers: Sequence[Subscription],
        partition_id: tuple[int, int],
        first: int,
        end: int,
        count_max: int,
    ) -> tuple[list[tuple[int, int]], int | None]:
        """Return the offset ranges that each of the distinct ``workers`` has filtered out.

        That includes the offsets before a start position. After about ``count_max`` ranges or a
        million offsets, it also returns the offset at which to continue.
        """

    def backlog_in(self, partition_id: tuple[int, int]) -> tuple[int, bool] | None:
        """Return a local partition's unsettled messages, and whether that count is exact."""

    def settled_ranges(
        self, partition_id: tuple[int, int], first: int, count_max: int
    ) -> tuple[list[tuple[int, int]], int | None]:
        """Return the settled offset ranges at or above ``first``, and where to continue, if needed.

        It visits about ``count_max`` unsettled messages per state. A remote partition has none.
        """

    def classify_ranges(
        self,
        partition_id: tuple[int, int],
        ranges: Sequence[tuple[int, int]],
        first: int,
        page: Page | None,
        now_ns: int,
    ) -> tuple[list[tuple[int, int]], list[tuple[int, int]], int | None, ReadRequest | None] | None:
        """Find the waiting and the settled messages in ``ranges``, in steps like ``cancel_ranges``.

        Returns both, where the next step starts and the page that it needs. A leased message is in
        neither, and no message counts as settled until restored progress is replayed.
        """

    def cancel_ranges(
        self,
        partition_id: tuple[int, int],
        ranges: Sequence[tuple[int, int]],
        first: int,
        page: Page | None,
        now_ns: int,
    ) -> tuple[list[tuple[int, int]], int | None, ReadRequest | None, bool] | None:
        """Take a step in cancelling the messages in ``ranges``, from the offset ``first`` on.

        Returns those that it has settled, where to continue, the page that the next step needs, and
        whether the limit of cancellations is reached. Returns None unless the partition is local.
        """

    def unreported_ranges(
        self, partition_id: tuple[int, int], first: int
    ) -> tuple[list[tuple[int, int]], int | None] | None:
        """Like ``settled_ranges``, without the offsets whose outcomes a job batch will still get.

        Returns None unless the partition is local.
        """

    def locate_unsettled(
        self, partition_id: tuple[int, int], page: Page | None
    ) -> tuple[Literal["done", "reading", "waiting", "invalid"], ReadRequest | None]:
        """Take a step in finding the unsettled messages that the progress knows only by a range.

        Until it is done, ``settled_ranges`` omits those ranges. Also returns the page that the next
        step needs, if any. The search waits for a commit, a seek by time, or a replay of old progress.
        """

    @staticmethod
    def unrecorded_ranges(
        workers: Sequence[Subscription],
        others: Sequence[Subscription],
        partition_id: tuple[int, int],
        first: int,
        end: int,
    ) -> tuple[list[tuple[int, int]], int | None]:
        """Return the ranges that all have settled and a worker has received, except recorded ones.

        After about 65,536 unsettled messages or 8,192 ranges, it also returns the offset at which to
        continue. Each subscription must be passed only once.
        """

    def cancel(
        self,
        partition_id: tuple[int, int],
        offset: int,
        key: bytes | None,
        due_ns: int | None,
        now_ns: int,
    ) -> Literal["cancelled", "uncertain", "stopping", "settled", "limit"] | None:
        """Cancel a message. Returns None if its partition is remote.

        A ``stopping`` message stays leased until its attempt ends.
        ``uncertain`` means that it is cancelled, but a consumer may have it; see ``mark_recovered``.
        After a restore, the caller must first check the earlier offsets of ``message_state``.
        """

    def heartbeat(
        self, leases: Sequence[tuple[str, bytes | None]], started_count: int, now_ns: int
    ) -> list[str]:
        """Keep the progress value of each ack id, and return ``ok``, ``cancelled`` or a rejection.

        The first ``started_count`` leases, and those with a value, count as attempts from now on.
        The result for a partition of another node is ``elsewhere``.
        """

    def ack_positions(self, ack_ids: Sequence[str]) -> list[tuple[int, int, int] | None]:
        """Return the message that each ack id names, or None if its signature is invalid."""

    def serve_heartbeat(self, request: Request, is_paused: bool, now_ns: int) -> bytes | None:
        """Return the HTTP response to a plain ``:heartbeat`` of local leases, or else None."""

    def job_progress(self, position: tuple[int, int, int]) -> tuple[bytes, int] | None:
        """Return the last progress value of a leased message as JSON, and its time."""

    def mark_recovered(
        self, now_ns: int, until_ns: int, partition_ids: Sequence[tuple[int, int]] | None = None
    ) -> None:
        """Note that these partitions, or else all, were restored after a crash or failover.

        Until ``until_ns``, a consumer may have a lease that was never stored.
        """

    def park_dead(self, is_parked: bool) -> bool:
        """Set whether dead messages are exempt from the in-flight limit. Return True on a change."""

    def prolong_leases(self, until_ns: int) -> None:
        """Make the leases that were just inherited last until ``until_ns`` at least."""

    def set_seeks(self, seeks: int) -> None:
        """Set the 24-bit seek count of all partitions, before any delivery."""

    def is_ahead(self, topic_id: int, partition: int, offset: int) -> bool:
        """Return True if the offset is not yet visible in this node's replica."""

    def adopt(self, topics: list[int]) -> list[int]:
        """Add matching new topics from their first record, and return their partition handles."""

    def feed(self, result: Page | LoadedRecords) -> None:
        """Supply what was read for ``want``."""

    def release_page(self) -> None:
        """Drop the cached page and records. The next pull requests them again if needed."""

    def scan_ahead(self, now_ns: int) -> None:
        """With fair delivery, continue the search for new keys within one scan budget."""

    def due_count(self, first: int, count: int, now_ns: int) -> int:
        """Count the unsettled messages that are due, in ``count`` partitions from index ``first``.

        Unread messages count as due until ``measure_lag`` has examined them.
        """

    def credit(self, consumer: int, messages_max: int, bytes_max: int) -> tuple[int, int]:
        """Return the messages and bytes that a consumer may still receive under these limits."""

    def ack_all(self, consumer: int) -> None:
        """Acknowledge every record leased to a consumer."""

    def follow_clock(self) -> None:
        """Update ``due_ns`` after ``LogClock.set_lead``."""

    def dead(self, count_max: int) -> list[PendingDeadLetter]:
        """Return up to ``count_max`` records that are waiting to be dead-lettered."""

    def message_state(
        self,
        position: tuple[int, int, int],
        key: bytes | None,
        due_ns: int | None,
        now_ns: int,
    ) -> tuple[RecordState, list[int]] | None:
        """Return a message's delivery state, or None if its partition is not served here.

        Its name is ``unread``, ``full`` (unread, and the partition is at its limit), ``ready``,
        ``leased``, ``delayed``, ``retry``, ``held``, ``fenced``, ``suspect``, ``dead``, ``settled``,
        ``cancelled``, ``stopping`` (cancelled and still leased), ``retry_limit`` (unread, behind too
        many retries), ``checking`` (for a replacement in another partition), ``predecessor``,
        ``invalid_progress``, or with fair delivery ``turn``, ``key_limit``, ``key_rate`` or
        ``key_paused``.

        The list has the earlier offsets that may block it, whose keys are unknown after a restore.
        """

    def list_messages(
        self,
        wanted: tuple[str | None, bytes | None, str | None],
        start: tuple[int, int, int],
        count_max: int,
        page: Page | None,
        now_ns: int,
    ) -> ListingStep:
        """List the unsettled messages with a (state, key, task) from ``start`` on, in one step."""

    def locate_delays(self, page: Page | None) -> tuple[bool, ReadRequest | None]:
        """Search for restored delayed messages. Return whether that is done, and a needed page."""

    def summarize(
        self,
        partitions: tuple[int, int],
        consumers_max: int,
        leases_max: int,
        now_ns: int,
    ) -> DeliverySummary:
        """Count the unsettled messages by state, in a half-open range of partition indexes."""

    def promote(
        self, partition_id: tuple[int, int], offset: int, due_ns: int | None, now_ns: int
    ) -> bool:
        """Make a delayed or retrying message due now. Return False if it is neither."""

    def may_lease_replaced(
        self, partition_id: tuple[int, int], jobs: Sequence[tuple[bytes, Sequence[int]]]
    ) -> list[bool]:
        """Return for each job, given with its withdrawn offsets, whether an old message can run."""

    def clear_remote_step(
        self, position: tuple[tuple[int, int], int], step: int, now_ns: int
    ) -> bool:
        """Let a message proceed that waits for another partition. Return True if it is ready."""

    def promote_retries(
        self, start: tuple[int, int, int], now_ns: int
    ) -> tuple[int, tuple[int, int, int] | None]:
        """Make some retries due now. Return their number, and the next ``start`` or None."""

    has_pending_progress: bool
    """Whether restored progress is waiting for topics that are not known here yet."""

    def erase_purged(self, first: int) -> tuple[int | None, bool]:
        """Forget the errors and queued history of purged jobs, from the partition index ``first`` on.

        The next write of the progress replaces its pages. Returns the index at which to continue,
        and whether a purged job still has an outcome for another destination.
        """

    def drop_pending_progress(self) -> None:
        """Discard progress for unknown topics. The next progress write has the tombstones."""

    def forget(self, now_ns: int) -> None:
        """Append tombstones for all persisted progress. Does nothing without a disk tier."""

    def partition_stats(self, first: int, count: int) -> list[PartitionStats]:
        """Return stats for ``count`` partitions from index ``first``, skipping deleted topics."""

    def backlog(self, first: int, count: int) -> int:
        """Return the number of unsettled messages in ``count`` partitions from index ``first``."""

    def settle_removed(self, first: int, end: int) -> bool:
        """Settle the removed messages that can be found without a scan. Return True if any were.

        Covers the partitions with indexes from ``first`` up to ``end``.
        """

    def reconcile(self, first: int, end: int, now_ns: int) -> tuple[bool, bool]:
        """Like ``settle_removed``, but also scan up to each partition's first deliverable message.

        Returns whether progress changed, and whether the scan budget ran out. May set ``want``.
        """

    def needs_reload(self, first: int, end: int, now_ns: int) -> bool:
        """Return whether ``reconcile`` must reread restored delayed messages that are due soon."""

    def measure_lag(self, first: int, cost_max: int) -> tuple[int, int, int, int]:
        """Measure partitions from index ``first``, at the cost of about ``cost_max`` visits.

        Returns their backlog, its earliest due time (2**63 - 1 if none), the next index and the cost.
        """

    def filter_results(self, first: int, count: int) -> tuple[bool, int]:
        """Return whether the current filter has matched in some partitions, and its rejections."""

    def take_job_stats(self) -> tuple[int, tuple[list[int], int], tuple[list[int], int]] | None:
        """Return the failed attempts, waiting times and durations since the last call, if any.

        A histogram is a count for each of ``JOB_BOUNDS_MS``, one for the rest, and the sum in ns.
        """

    def take_task_stats(
        self,
    ) -> list[tuple[str, list[int], tuple[list[int], int], bool, bool, bool]]:
        """Return the fields of a ``TaskCounts`` for each task that was active since the last call."""

    def take_counts(self) -> list[int]:
        """Return the counter increments since the last call.

        The order is delivered, acked, nacked, expired, dead, lost, dropped, blocked pulls,
        filtered, redelivered.
        """

@final
class RecordRead:
    """A subscription's request for single records, by their positions in the log."""

    def ranges(self) -> list[tuple[int, int]]:
        """Return ascending ``(lsn, length)`` ranges that contain the records."""

    def load(self, reader: ExtentReader | None) -> LoadedRecords:
        """Read and verify the records without the GIL. Without a reader, all count as absent."""

@final
class LoadedRecords:
    """The result of a ``RecordRead``, for ``Subscription.feed``."""

@final
class ReadPlan:
    """Selects the batches of many partitions for one disk read, in log order."""

    def __new__(cls, wants: Sequence[ReadRequest], page_bytes_max: int, bytes_max: int) -> ReadPlan:
        """Create an empty plan. Its first batch may exceed both limits."""

    def next_seek(self) -> ReadRequest | None:
        """Return the first partition that has no batch yet, unless the plan is full."""

    def seek(self, base: int, end: int, lsn: int, length: int) -> bool:
        """Add that partition's first batch. Return False if it lacks the offset or does not fit."""

    def add_window(
        self, first_lsn: int, end_lsn: int, items: Sequence[tuple[_Buffer, _Buffer]]
    ) -> bool:
        """Add batches from a window's partition index. Return whether to add the next window.

        Raises LogDamaged.
        """

    def ranges(self, gap_bytes_max: int) -> list[tuple[int, int]]:
        """Return the ascending positions and lengths of the batches, joined across small gaps."""

@final
class PageSet:
    """The verified pages of a ``ReadPlan``. They share one buffer."""

    @property
    def memory_bytes(self) -> int:
        """The memory that it keeps allocated."""

    def pages(self) -> list[Page]:
        """Return the page of each partition that has batches."""

@final
class PageLoader:
    """Reads pages from the log files into pooled buffers, without the GIL."""

    def __new__(cls, buffer_bytes: int, pool_bytes_max: int) -> PageLoader:
        """Create a loader that pools buffers whose sizes are multiples of ``buffer_bytes``."""

    def load(
        self,
        want: ReadRequest,
        end: int,
        entries: Sequence[tuple[int, int]],
        base_offsets: Sequence[int],
        reader: ExtentReader,
        *,
        is_direct: bool = False,
    ) -> Page | None:
        """Read and verify the log entries at ``entries``, given as position and length.

        With ``is_direct``, uncached entries bypass the page cache where the system allows it.

        Return None if any is absent or corrupt, or has another length or base offset. Raises OSError.
        """

    def load_plan(
        self, plan: ReadPlan, reader: ExtentReader, *, is_direct: bool = False
    ) -> PageSet | None:
        """Like ``load``, for all pages of a plan."""

    @staticmethod
    def prefetch(ranges: Sequence[tuple[int, int]], reader: ExtentReader) -> None:
        """Start reading log ranges, given as position and length, into the page cache."""

    def release_buffers(self) -> None:
        """Empty the pool. A buffer that a page uses is freed with the page."""

@final
class Page:
    """Verified batches of one partition that were read from disk or from the cloud."""

    end: int
    """Offset after what the page covers."""

    is_cold: bool
    """Whether it came from the cloud."""

    def __new__(
        cls,
        want: ReadRequest,
        end: int,
        parts: Sequence[_Buffer],
        gaps: Sequence[tuple[int, int]],
        *,
        is_cold: bool = False,
        cached_end: int = 0,
    ) -> Page:
        """Build a page from ordered envelopes, covering the requested offset up to ``end``.

        Readers stay on the partition up to ``cached_end``, the end of what was downloaded.
        ``gaps`` lists corrupt offset ranges. Releases the GIL. Raises ValueError for corrupt bytes,
        another partition's data or offsets that do not ascend.
        """

    @property
    def size_bytes(self) -> int:
        """The size of its log entries."""

    @property
    def memory_bytes(self) -> int:
        """The memory that it keeps allocated."""

    @property
    def first_record(self) -> int:
        """The first offset that has a record or is corrupt, or ``end``."""

    @property
    def newest_ns(self) -> int:
        """The append time of its last batch, or 0."""

    def find(self, query: KeyQuery) -> list[int]:
        """Return the offsets of the records that match a query. Releases the GIL."""

    def export(self) -> tuple[bytes, int, list[tuple[int, int]]]:
        """Return the envelopes, end and gaps from which a peer can build the same page."""

type _PartitionKey = tuple[int, int]
type _Offsets = tuple[int, int, int, int, int, int, int, int]

@final
class RemoteReads:
    """Reads between nodes. A key is a topic id and a partition number."""

    def __new__(cls, engine: Engine) -> RemoteReads: ...
    def enable(self, now_ns: int) -> None:
        """Make readers depend on ``apply`` for the partitions that this node does not lead."""

    def take_requests(self) -> tuple[int, list[_PartitionKey], list[_PartitionKey], bool] | None:
        """Return a round number, the partitions to refresh in it, and those to start watching.

        The last item is whether the round needs a leadership check.
        """

    def complete_leadership_check(self, round_number: int, has_quorum: bool) -> None:
        """Record the result of a round's Raft barrier."""

    def knows_topic(self, name: str) -> bool:
        """Like ``knows_topics``, but only for the slot that stores this topic's record."""

    def knows_topics(self) -> bool:
        """Return whether this node has the topic records of every slot that has a leader."""

    def renew_watches(self) -> list[_PartitionKey]:
        """Drop unused offsets, and return the remote partitions that have waiting readers."""

    def apply(self, key: _PartitionKey, offsets: _Offsets | None, round_number: int = 0) -> None:
        """Record a remote partition's offsets, or with None that it is unreachable."""

    def wake(self, key: _PartitionKey) -> None:
        """Wake a partition's readers at the end of this tick."""

    def route(self, key: _PartitionKey) -> tuple[int, str | None] | None:
        """Return a partition's slot and leader, or None if the partition is unknown."""

    def replicas(self, slot: int) -> list[str]:
        """Return the nodes assigned to a slot."""

    def handle(self, key: _PartitionKey) -> int | None:
        """Return a partition's handle if its local replica is readable."""

    def offsets(self, key: _PartitionKey, slot: int) -> _Offsets | None:
        """Return the local offsets if they are current; all 0 for a led but unknown partition."""

    def skip_around(self, key: _PartitionKey, offset: int) -> int | None:
        """Return the start of the offsets that a restore has skipped, if ``offset`` is inside them."""

    def offset_at(
        self, key: _PartitionKey, ns: int, searched_end: int | None
    ) -> int | ReadRequest | None:
        """Return the first offset appended at or after ``ns``, or the page to search first.

        ``searched_end`` is the end of such a page that had no match.
        """

    def read(
        self, key: _PartitionKey, offset: int, records: int, bytes_max: int
    ) -> tuple[bytes, int, list[tuple[int, int]]] | ReadRequest | None:
        """Return an exported page of committed records, a page to load, or None if out of range."""

    def committed(self, page: Page) -> Page | None:
        """Limit a page that was just loaded to committed records. None if its slot has left."""

    def count_committed(self, key: _PartitionKey, offset: int) -> int | None:
        """Estimate the messages from ``offset`` to the last stable offset."""

    def have_ttls(self, keys: Sequence[_PartitionKey]) -> list[bool]:
        """Return whether each local partition has messages that will expire."""

    def describe(self, keys: Sequence[_PartitionKey]) -> list[dict[str, object] | None]:
        """Describe each readable local partition as ``LogTopics.get`` does."""

@final
class Slice:
    """A read-only buffer over bytes of the memory ring; keeps them alive."""

    def __buffer__(self, flags: int, /) -> memoryview: ...
    def __len__(self) -> int: ...

type _Cover = tuple[int, int, int, int]

def bundle_progress(record: bytes, pages: dict[int, bytes]) -> bytes:
    """Join a progress record with the stored pages of its partition, by number, for a restore.

    The progress from ``states`` and ``snapshot`` is already complete.
    """

def progress_kept_from(progress: bytes) -> int:
    """Return the first offset that stored progress may not have settled, or 0 if it is invalid.

    The progress needs no pages.
    """

def progress_lacks_pages(progress: bytes) -> bool:
    """Return True if progress names a page that is not bundled with it."""

def progress_page_numbers(progress: bytes) -> list[int]:
    """Return the numbers of the stored pages that belong to bundled progress."""

def set_time_slice(duration_ns: int) -> bool:
    """Request a time slice for this thread, or the default with 0. Return False if that fails.

    Since Linux 6.12, a thread with a shorter slice can preempt it. Its CPU share is unchanged.
    """

def are_buffers_equal(left: _Buffer, right: _Buffer) -> bool:
    """Compare read-only buffers with memcmp. On memoryviews, ``==`` compares item by item."""

def crc32c(data: _Buffer, yield_point: Callable[[], None] | None = None) -> int:
    """Return the CRC-32C of a read-only buffer."""

def build_segments(
    parts: Sequence[_Buffer],
    topics: Sequence[tuple[int, str | None, Sequence[tuple[int, int]]]],
    context: UploadContext = ...,
    yield_point: Callable[[], None] | None = None,
) -> tuple[list[_Cover], list[tuple[bytes, Slice]]]:
    """Convert a window to Parquet and return its coverage and (manifest, file) pairs.

    ``parts`` holds envelopes in log order. ``topics`` must list each topic as (id, name, TTL
    history); a name of None omits its records. Coverage is (slot, highest epoch, first sequence,
    last sequence), inclusive, and applies once all segments are durable. Markers get no rows.
    ``yield_point`` is called between chunks of work.

    The output is deterministic. Releases the GIL from 64 KiB. Raises LogDamaged for a corrupt
    envelope, an unlisted topic or out-of-order offsets.
    """

@final
class SegmentMerge:
    """The plan for merging consecutive builds into the build ``name``. Raises LogDamaged.

    ``classes`` has the retention class of each topic id, and ``file_bytes`` is the size of an output.
    """

    def __new__(
        cls,
        inputs: Sequence[SegmentManifest],
        topics: Sequence[tuple[int, str | None, Sequence[tuple[int, int]]]],
        classes: dict[int, int],
        name: str,
        first_part: int,
        covers: Sequence[tuple[int, int, int, int]],
        file_bytes: int,
    ) -> SegmentMerge: ...
    @property
    def outputs_count(self) -> int: ...
    def downloads(self, output: int) -> list[tuple[int, int, int]]:
        """Return the (input index, position, length) of each byte range that an output needs."""
    def write(
        self, output: int, data: Sequence[bytes], yield_point: Callable[[], None] | None = None
    ) -> tuple[bytes, Slice]:
        """Return an output's manifest and file, given the bytes of its ``downloads``."""

@final
class JobBatchSubmission:
    """A parsed job batch that is not stored yet. ``run`` is a random 64-bit number.

    The constructor raises InvalidRequest or TooLarge.
    """

    def __new__(
        cls, batch_id: str, run: int, author: str, body: bytes, now_ns: int
    ) -> JobBatchSubmission: ...
    @property
    def run(self) -> int: ...
    @property
    def topics(self) -> list[str]:
        """The topics of all members and final jobs."""

    @property
    def size_bytes(self) -> int:
        """An estimate of its memory in the table."""

    def sources(self) -> list[tuple[str, list[str]]]:
        """Return the name of each subscription, and the topics that it must read."""

    def set_subscription_ids(self, ids: Sequence[int]) -> None:
        """Set the ids of the subscriptions, in the order of ``sources``."""

    def assign_members(self, layouts: dict[str, JobBatchTopic]) -> list[JobBatchDestination]:
        """Group the members by partition. Call it once. Raises InvalidRequest."""

    def assign_final_jobs(self, layouts: dict[str, JobBatchTopic]) -> list[JobBatchDestination]:
        """Like ``assign_members``, for the final jobs with the longest possible headers."""

    def locate(self, location: str, is_final_job: bool) -> str:
        """Convert an error's pointer into a transaction's messages to one into the submission."""

@final
class FinalJobs:
    """The due final jobs of one submission."""

    @property
    def run(self) -> int: ...
    @property
    def author(self) -> str: ...
    @property
    def topics(self) -> list[str]: ...
    def assign(self, layouts: dict[str, JobBatchTopic]) -> list[JobBatchDestination]:
        """Group the jobs by partition. Call it once. Raises InvalidRequest."""

@final
class JobBatchTable:
    """The job batches of the slots that a node serves; see ``native/delivery/src/job_batches/table.rs``.

    After a change, append the ``unwritten`` records and handle ``take_events``.
    """

    def __new__(cls) -> JobBatchTable: ...
    @staticmethod
    def slot_of(batch_id: str) -> int:
        """Return the slot that stores a job batch, which may be a nested one."""

    @staticmethod
    def transaction_id_in_slot(prefix: str, slot: int) -> str:
        """Return a transactional id with this prefix that the leader of ``slot`` coordinates."""

    @staticmethod
    def encode_reports(
        members: Sequence[tuple[bytes, str]], subscription_id: int, state: str
    ) -> list[tuple[int, bytes]]:
        """Encode reports by slot, from each member's header and the id of its original message."""

    def load(
        self,
        slot: int,
        records: Sequence[tuple[bytes, bytes]],
        is_committed: Callable[[str], bool],
        now_ns: int,
    ) -> list[bytes]:
        """Load a slot's records, and return one key of each job batch that is invalid."""

    def unload(self, slots: set[int]) -> None: ...
    def unwritten(self) -> list[tuple[int, list[tuple[bytes, bytes | None]]]]:
        """Return each slot that has changes, and the records to append to it in order."""

    def mark_written(self, slot: int) -> None: ...
    def take_events(self) -> list[tuple[str, bool, bool]]:
        """Return the id of each changed submission, whether it has work, and whether it became held."""

    def compare(self, submission: JobBatchSubmission) -> Literal["none", "duplicate", "different"]:
        """Compare a submission with the stored one that has its id."""

    def submit(
        self,
        submission: JobBatchSubmission,
        transaction: str | None,
        base_offsets: Sequence[int],
        now_ns: int,
    ) -> None:
        """Add a submission whose members a transaction has appended. It is hidden until that commits."""

    def final_jobs(self, batch_id: str) -> FinalJobs | None: ...
    def begin_final_jobs(
        self, jobs: FinalJobs, transaction: str, base_offsets: Sequence[int], now_ns: int
    ) -> bool:
        """Record where a transaction has appended final jobs. Return False unless all are still due."""

    def end_transaction(self, run: int, transaction: str, is_committed: bool, now_ns: int) -> None:
        """Apply the outcome of a transaction, if the submission ``run`` waits for it."""

    def apply_reports(self, reports: bytes, now_ns: int) -> bool:
        """Apply encoded outcomes. Return False if one of them matches no member."""

    def cancelled_among(self, reports: bytes) -> list[str]:
        """Return the message ids in those reports that match members of cancelled job batches."""

    def take_copies_to_cancel(self, batch_id: str) -> list[tuple[str, int]]:
        """Return the names and ids of the subscriptions that must cancel redriven copies, once."""

    def retry_copies(self, batch_id: str) -> None:
        """Make ``take_copies_to_cancel`` return a submission's subscriptions again."""

    @property
    def is_watching(self) -> bool:
        """Whether ``watched`` would return any source."""

    def watched(self) -> list[tuple[JobBatchSource, str, str, int]]:
        """Return each source that may have pending members, its two names, and their first offset."""

    def pending_in(
        self, source: JobBatchSource, ranges: Sequence[tuple[int, int]]
    ) -> list[tuple[int, int]]:
        """Return the parts of these offset ranges that have pending members."""

    def set_states(
        self, source: JobBatchSource, ranges: Sequence[tuple[int, int]], state: str, now_ns: int
    ) -> None:
        """Raise the state of the members at these offsets."""

    def cancellations(
        self, batch_id: str
    ) -> list[tuple[JobBatchSource, str, list[tuple[int, int]]]]:
        """Return the source, the topic and the offset ranges of a submission's members to cancel."""

    def cancel(self, batch_id: str, now_ns: int) -> None: ...
    def resume(self, batch_id: str, now_ns: int) -> None: ...
    def delete(self, batch_id: str) -> bool:
        """Delete a submission that has ended. Return False for any other job batch."""

    def delete_expired(self, now_ns: int, disk_bytes_max: int) -> int | None:
        """Delete some expired submissions, and return when the next one expires."""

    def set_error(self, batch_id: str, error: str | None) -> None: ...
    def status(self, batch_id: str) -> bytes | None:
        """Return the JSON of a ``JobBatchStatus``."""

    def page(
        self, prefix: str, after: str, state: str | None, limit: int
    ) -> tuple[bytes, str | None]:
        """Return a JSON array of submissions in id order, and the last id examined if more follow."""

    def counts(self) -> tuple[int, int]:
        """Count the open submissions, and the held ones among them."""

    def open_bytes(self, author: str) -> tuple[int, int]:
        """Return the memory of all open submissions, and of those of one author."""

@final
class JobIdIndex:
    """Collects job ids on any thread."""

    def __new__(cls) -> JobIdIndex: ...
    def __len__(self) -> int: ...
    def add(self, page: bytes) -> None:
        """Add the job ids in a result of ``SegmentManifest.page``. Raises LogDamaged."""

    def take_values(self) -> list[bytes]:
        """Remove the ids, and return them as sorted values of index section 6."""

@final
class ReplacedJobs:
    """Finds the replaced messages in results of ``SegmentManifest.page``, on any thread."""

    def __new__(cls) -> ReplacedJobs: ...
    def add_replacements(self, page: bytes) -> None:
        """Add a page in the first pass. Raises LogDamaged."""

    def partitions(self) -> list[tuple[int, int]]:
        """Return the partitions that need the second pass."""

    def add_replaced(self, page: bytes) -> None:
        """Add a page in the second pass. Raises LogDamaged."""

    def records(self, partition: tuple[int, int], slot: int) -> list[tuple[bytes, bytes]]:
        """Return the ``$sys.subscriptions`` records with a partition's replaced ranges."""

@final
class SegmentManifest:
    """A parsed segment manifest, from ``build_segments`` or ``slots``.

    Raises LogDamaged for a wrong version, length or checksum.
    """

    key: str
    size: int
    # The file's XXH3-128 if `uses_xxh3`, or else its SHA-256
    digest: bytes
    uses_xxh3: bool
    footer_at: int
    records: int
    oldest_ns: int
    newest_ns: int
    # (first byte, bytes, XXH3-64) of each row group, then of the footer, ascending
    checksums: list[tuple[int, int, int]]
    part: tuple[int, int]
    covers: list[_Cover]
    partitions: list[CloudSpan]
    def __new__(cls, data: _Buffer) -> SegmentManifest: ...
    def partition(self, topic_id: int, partition: int) -> CloudSpan | None:
        """Return a partition's range in this segment, or None."""

    @property
    def shared_group_bytes(self) -> int:
        """The size of the largest row group that has several partitions."""
    def encode(self) -> bytes:
        """Return the bytes that the manifest was parsed from."""
    def trim(
        self,
        ends_by_slot: dict[int, dict[tuple[int, int], tuple[int, int]]],
        count_rows: Callable[[CloudSpan], int],
    ) -> SegmentManifest:
        """In the given slots, keep only the listed partitions, up to a (last offset, append time)."""
    def empty_part(self, slot: int) -> bytes:
        """Encode a part of this manifest that has no partitions."""

    def rewrite(
        self,
        data: bytes,
        topics: Sequence[tuple[int, str | None, Sequence[tuple[int, int]]]],
        obsolete: Sequence[tuple[tuple[int, int], bytes]],
        key: str,
        removals: Sequence[tuple[int, ...]] = ...,
    ) -> tuple[bytes, bytes]:
        """Return the manifest and file of the segment ``data`` without its ``obsolete`` rows.

        ``obsolete`` has results of ``KeyIndex.obsolete_offsets`` by partition. Pass either that or
        ``removals`` (see ``usage``). ``data`` is not read if no row is live. Raises LogDamaged.
        """

    def usage(
        self, removals: Sequence[tuple[int, ...]]
    ) -> tuple[list[tuple[int, int, int, int]], list[tuple[int, ...]]]:
        """Return the usage of each row group, and those ``removals`` that select a row.

        A removal is (topic id, partition, start offset, time by which removed rows have expired),
        followed by the start and the end of each settled range.
        A usage is (ordinal, size in the file, log bytes of live rows, log bytes of removed rows).
        """

    def spans(self, topic_id: int, partition: int) -> list[CloudSpan]:
        """Split a partition's range into spans by expiry second, in offset order."""

    def slots(self, bytes_max: int) -> list[tuple[int, list[bytes]]]:
        """Split the manifest by covered slot into parts of at most ``bytes_max`` bytes.

        Offsets ascend across parts, and a slot without partitions has none. Releases the GIL.
        Raises LogDamaged if ``bytes_max`` is too small for any part.
        """

    def locate(
        self,
        topic_id: int,
        partition: int,
        offset: int,
        since_ns: int,
        rows_max: int,
        bytes_max: int,
    ) -> tuple[int, int] | None:
        """Return the (start, length) of the file range to fetch, or None if nothing matches.

        It starts at the row group for ``offset``, or for a nonzero ``since_ns``. It covers about
        ``rows_max`` records or ``bytes_max`` bytes, and at least one row group.
        """

    def time_spans(self, footer: bytes) -> list[tuple[tuple[int, int], int, int, int]]:
        """Return (partition id, first offset, end offset, largest timestamp) per row group.

        ``footer`` is the file from ``footer_at`` on. If it is corrupt, the timestamps are 2**63 - 1.
        """

    def groups_with_job_ids(self, footer: bytes) -> list[int]:
        """Return the first byte of each row group that may have job ids, or all if it is corrupt."""

    def row_groups(
        self, topic_id: int, partition: int, offset: int, since_ns: int = 0
    ) -> list[tuple[int, int, int]]:
        """Return (start, length, end offset) of a partition's row groups from an offset and time."""

    def page(
        self, at: int, data: bytes, request: ReadRequest, bytes_max: int
    ) -> tuple[bytes, int, int] | None:
        """Decode a page and return its envelopes, the offset to continue at, and the record count.

        ``data`` is the range from ``locate``, starting at ``at``. Stops after ``request.records``
        records (0 for no limit) or about ``bytes_max`` bytes, but not before the first record.
        Releases the GIL. Raises LogDamaged if the bytes do not match the manifest.
        """

def pattern_covers(granted: str, requested: str) -> bool:
    """Return True if the pattern ``granted`` matches every topic that ``requested`` can match."""

@final
class AclIndex:
    """Kafka ACLs, indexed by resource name. Each binding has the fields of ``AclBinding``."""

    def __new__(cls, bindings: Sequence[tuple[int, int, str, int, int]]) -> AclIndex: ...

def acl_verdict(
    indexes: Sequence[AclIndex], resource_type: int, name: str | None, operation: int
) -> bool | None:
    """Return whether the bindings allow or deny an operation, or None if none matches."""

def acls_name_topic(indexes: Sequence[AclIndex], topic: str, operation: int) -> bool:
    """Return True if a binding with exactly this name allows the operation."""

def has_outcome_suffix(name: str) -> bool:
    """Return True if a name or pattern ends in ``.dead``, also before a restore renamed it."""

def acls_allow_any(indexes: Sequence[AclIndex], resource_type: int, operation: int) -> bool:
    """Return True if the operation is allowed on at least one resource of the type."""

@final
class QuotaUsage:
    """The usage of the rate quotas that all connections of one principal share."""

    def __new__(cls) -> QuotaUsage: ...

@final
class Grant:
    """A principal's topic rights and rate quotas. A rate of 0 is unlimited."""

    def __new__(
        cls,
        user: str,
        is_admin: bool,
        publish: Sequence[str],
        read: Sequence[str],
        manage: Sequence[str],
        rates: tuple[int, int, int],  # requests, published bytes and read bytes per second
        usage: QuotaUsage,
        acls: Sequence[AclIndex],
        principal: Principal,
    ) -> Grant: ...

@final
class ContinuationLookup:
    """Asks for the job of the message that a publish continues."""

    @property
    def principal(self) -> Principal: ...
    @property
    def message_id(self) -> str: ...
    def finish(self, job: tuple[str, int] | None) -> None:
        """Set the job's id and its publisher's hash, which is 0 for none. None ignores the preference."""

@final
class ReplaceCheck:
    """Asks whether a caller may replace some messages of a partition."""

    @property
    def principal(self) -> Principal: ...
    @property
    def partition(self) -> tuple[int, int]: ...
    @property
    def offsets(self) -> list[int]: ...

@final
class KafkaConnection:
    """The framing and Produce state of one Kafka connection."""

    def __new__(cls, engine: object, address: str) -> KafkaConnection:
        """Create a connection without rights. ``engine`` must be an ``Engine``."""

    def set_grant(self, grant: Grant) -> None:
        """Set the rights and quotas for further requests."""

    def expect_sasl_token(self) -> None:
        """Make ``receive`` return the next frame unparsed, as a SASL token without a header."""

    def receive(
        self, data: bytes | bytearray, size: int, now_ns: int
    ) -> tuple[
        bytes | None,
        list[int],
        tuple[str, str] | None,
        str | None,
        int | str | bytes | KafkaFetch | OversizedRequest | ProduceVerification | None,
    ]:
        """Process ``data[:size]``. Return responses, commit sequences, denial, rejection and step.

        A denial is an action and a topic, and a rejection describes an invalid batch. The step is
        None to wait for input, True to wait for a commit, nanoseconds to pause, a request or Fetch
        to respond to or reject, a check to make with a transaction coordinator, or the reason to
        close.
        """

    def charge_memory_to_principal(self) -> None:
        """Count large requests against the grant's principal instead of the client's address."""

    def discount_request(self, size: int) -> None:
        """Record that ``size`` bytes of the current request now count against another budget."""

    @property
    def is_streaming(self) -> bool:
        """Whether a request has been consumed in part."""

    @property
    def is_memory_low(self) -> bool:
        """Whether the node's large requests must reserve memory before they are read."""

    @property
    def read_bytes_max(self) -> int | None:
        """The size limit of the next read into the shared buffer, if any."""

    def reject_verification(self, code: int, message: str) -> None:
        """Fail the batches of the last check with a coordinator. Otherwise it counts as passed."""

    def request_buffer(self) -> memoryview | None:
        """Return the buffer for the rest of a large request, if the socket should be read into it.

        The view is valid only until the next call on this connection.
        """

    def request_buffer_updated(self, count: int) -> None:
        """Store the ``count`` bytes that were read into that view, without processing them."""

    def buffer(self, data: bytes | bytearray, size: int) -> None:
        """Store ``data[:size]`` without processing it."""

    def release(self, now_ns: int) -> bytes:
        """Return the held responses whose batches are committed."""

    def forget(self) -> None:
        """Free the buffers and budgets of a closed connection."""

    @property
    def buffered(self) -> int:
        """Unprocessed input bytes."""

@final
class KafkaFetch:
    """A Fetch request that has no response yet. A listener can watch it like a ``Reader``."""

    awaited: list[str]
    @property
    def wait_ms(self) -> int:
        """The longest time to wait for data."""

    @property
    def handles(self) -> list[int]:
        """The partitions to watch."""

    @property
    def rack(self) -> str:
        """The consumer's ``client.rack``, which is empty if it has none."""

    def select_replicas(
        self, connection: KafkaConnection, candidates: Sequence[tuple[int, int]], now_ns: int
    ) -> None:
        """Redirect partitions to in-sync followers, given as (peer number, broker id)."""

    def is_ready(self) -> bool:
        """Return True if there is enough data, a gap, a redirect or an error to respond with."""

    def is_past_end(self) -> bool:
        """Return True if an offset is beyond the local log."""

    @property
    def delay_ms(self) -> int:
        """How long to delay the request for the read quota."""

    @property
    def omits_records(self) -> bool:
        """Whether the read quota is overdrawn for longer than the client would wait."""

    def confirm_leadership(self) -> None:
        """Report offsets beyond the log as out of range, instead of as a possible leader change."""

    def read_plan(self, count_max: int, bytes_max: int | None = None) -> ReadPlan | None:
        """Return one disk read for up to ``count_max`` partitions, if ``wants`` would omit some."""

    def feed_all(self, pages: PageSet) -> bool:
        """Supply pages. Return False unless they serve the first partition that needs one."""

    def wants(self, count_max: int | None = None) -> list[tuple[int, ReadRequest]]:
        """List the first few reads from lower tiers, each with an index for ``feed``."""

    def feed(self, index: int, page: Page | None) -> None:
        """Supply a page, or None if it could not be read."""

    def respond(self, connection: KafkaConnection, now_ns: int) -> KafkaFetchResponse:
        """Encode the response. Afterwards, ``wants`` predicts the reads of the next request."""

@final
class KafkaFetchResponse:
    """A response that refers to batches in the memory tier and in pages, and keeps them allocated."""

    def send(self, socket: int | None) -> Slice:
        """Write what the non-blocking ``socket`` accepts now, and return a copy of the rest.

        Releases the batches. An error ends the write and is not raised.
        """

@final
class KafkaPlacement:
    """A slot table, as the leaders and replicas of Kafka partitions."""

    def __new__(
        cls,
        engine: object,
        table: SlotTable,
        members: Sequence[tuple[int, bool]],
    ) -> KafkaPlacement:
        """Take the broker id of each member of ``table``, and whether that broker is online."""

    def partitions(self, topic: TopicEntry) -> list[KafkaPartition]:
        """Describe the partitions of a topic."""

@final
class KafkaMetadataResponse:
    """Encodes a Metadata response. ``operations`` are the authorized ones, if they were requested."""

    def __new__(cls, version: int) -> KafkaMetadataResponse: ...
    def add_topic(
        self, placement: KafkaPlacement, topic: TopicEntry, operations: int | None
    ) -> None:
        """Add a topic with its partitions."""

    def add_error(self, error_code: int, name: str | None, uuid: int) -> None:
        """Add a topic that cannot be described."""

    def encode(
        self,
        brokers: Sequence[tuple[int, str, int, str | None]],
        cluster_id: str,
        controller_id: int,
        operations: int | None,
    ) -> bytes:
        """Return the body of the response. A broker is its id, host, port and rack."""

@final
class ListOffsetsRequest:
    """A Kafka ListOffsets request and its results so far. ``engine`` must be an ``Engine``."""

    def __new__(cls, frame: bytes) -> ListOffsetsRequest:
        """Parse a request with its header. Raises ValueError if it is malformed."""

    @property
    def is_read_committed(self) -> bool:
        """Whether a partition ends at its last stable offset."""

    def topic_names(self) -> list[str]:
        """Return the requested topics, which may repeat."""

    def resolve(self, engine: object, denied: Sequence[str]) -> list[KafkaPendingSearch]:
        """Reject the ``denied`` topics, resolve what needs no search, and return the rest."""

    def complete_search(
        self, engine: object, key: tuple[int, int], timestamp_ms: int, offset: int
    ) -> None:
        """Store the result of a search, unless the leader or its epoch has changed meanwhile."""

    def fail_search(self, engine: object, key: tuple[int, int], error_code: int) -> None:
        """Store the error of a search."""

    def encode_response(self) -> bytes:
        """Return the body of the response."""

@final
class KafkaEpochSearch:
    """Finds the offset at which a leader epoch ends in one partition."""

    def __new__(
        cls, engine: object, topic: str, partition: int, current_epoch: int, epoch: int
    ) -> KafkaEpochSearch:
        """Start a search. ``engine`` must be an ``Engine``."""

    def step(self, now_ns: int) -> tuple[int, int, int] | None:
        """Do bounded work. Return the error code, epoch and end offset once they are known."""

    @property
    def want(self) -> ReadRequest | None:
        """The read from a lower tier that the next step needs."""

    def feed(self, page: Page) -> None:
        """Supply the page that ``want`` requested."""

@final
class LogTimestamps:
    """The engine's part of the time index."""

    def partition(self, partition_id: tuple[int, int]) -> IndexedPartition | None:
        """Return a partition's state, or None if this node does not store it."""

    def start_offset(self, partition_id: tuple[int, int]) -> int:
        """Return the log start offset, or 0 if this node does not store the partition."""

    def take_due(self) -> list[tuple[int, int]]:
        """Take the partitions whose closed spans should be stored."""

    def release_spans(self, partition_id: tuple[int, int], end: int) -> None:
        """Forget the closed spans up to the offset ``end``."""

    def scan(
        self,
        partition_id: tuple[int, int],
        offsets: tuple[int, int],
        timestamp_ms: int,
        is_read_committed: bool,
        page: Page | None,
        now_ns: int,
    ) -> TimestampScanStep | ReadRequest | None:
        """Scan the first of ``offsets``, up to a record with at least ``timestamp_ms``.

        Return the request for ``page`` if that is needed, or None if the offsets are not local.
        """

    def expiring_partitions(self) -> list[tuple[int, int]]:
        """List the partitions that have a ``cutoff``."""

    def cutoff(self, partition_id: tuple[int, int]) -> tuple[int, int, int] | None:
        """Return the age limit, its cutoff, and the cutoff without any downtime, in milliseconds.

        Return None unless this node may remove some of the partition's records by record time.
        """

    def remove_older_than(self, partition_id: tuple[int, int], offset: int, cutoff_ms: int) -> None:
        """Raise the log start offset, unless the cutoff has fallen below ``cutoff_ms``."""

    def cutoff_at(self, age_s: int, at_ns: int) -> tuple[int, int, int] | None:
        """Like ``LogTimestamps.cutoff``, for any age limit and time."""

def remove_offsets(entry: bytes, offsets: Sequence[tuple[int, int]]) -> bytes | None:
    """Return a log entry without the records in the ascending ranges ``offsets``.

    The result is empty if no record is left, and None if the entry would not shrink. Raises
    LogDamaged.
    """

def erase_entry(
    entry: bytes, start_offset: int, expired: Sequence[tuple[int, int]]
) -> bytes | None:
    """Erase a log entry's records below ``start_offset`` and in the ``expired`` offset ranges.

    Return None if it has none. A compressed entry may grow. Raises LogDamaged.
    """

@final
class StartOffsets:
    """A copy of each partition's first readable offset."""

    def __new__(cls, engine: Engine) -> StartOffsets: ...
    @staticmethod
    def from_dict(offsets: dict[tuple[int, int], int]) -> StartOffsets: ...
    def raised_to(self, offsets: dict[tuple[int, int], int]) -> StartOffsets:
        """Return a copy in which existing partitions start no lower than ``offsets``."""

    def filter(self, entries: bytes) -> bytes:
        """Omit unknown partitions, and the records below a start offset. Raises LogDamaged."""

    def get(self, topic_id: int, partition: int) -> int | None:
        """Return a partition's start offset, or None if the partition did not exist."""

    def is_needed(self, topic_id: int, partition: int, end: int) -> bool:
        """Return whether the record before offset ``end`` is retained."""

    def omits_records(self, value: _Buffer) -> bool:
        """Return whether a value of a partition index lists records below a start offset."""

    def trim(self, entries: bytes) -> bytes | None:
        """Remove the records below a start offset from log entries. Return None if there are none."""

def batch_ranges(
    values: Sequence[_Buffer], slots: bytes, length_max: int, starts: StartOffsets | None = None
) -> list[tuple[int, int]]:
    """List the runs of client batches of the ``slots`` bitmap in a window's partition index.

    Each is (window-relative LSN, bytes), in log order. Only a single entry exceeds ``length_max``.
    Batches below ``starts`` are omitted. Raises LogDamaged.
    """

def summarize_entries(entries: bytes) -> list[tuple[int, int, int, int, int, int]]:
    """Return the fields of a ``RangeSummary`` for each partition. Raises LogDamaged."""

@final
class RangeChecksums:
    """Computes the checksums of ``summarize_entries`` from window indexes."""

    def __new__(cls, ranges: Sequence[tuple[int, int, int, int, int, int]]) -> RangeChecksums: ...
    def add_index(self, value: _Buffer) -> list[tuple[int, int]]:
        """Add the batches in a value of a partition index that start inside a range.

        Return (window-relative LSN, bytes) of those that span the start of one. Raises LogDamaged.
        """

    def add_entries(self, entries: bytes) -> None:
        """Add log entries, whatever their offsets. Raises LogDamaged."""

    def get(self, topic_id: int, partition: int) -> int | None:
        """Return a partition's checksum, or None if it has no range."""

def are_entries_intact(data: _Buffer) -> bool:
    """Return whether ``data`` is a sequence of whole log entries with valid checksums."""

@final
class EntryMerger:
    """Merges log entries by append time, and renumbers each slot from its upload watermark."""

    def __new__(cls, watermarks: dict[int, int]) -> EntryMerger: ...
    def renumber(self, entries: bytes) -> bytes:
        """Give all ``entries`` the next sequences of their slots. Raises LogDamaged."""

    def merge(self, inputs: Sequence[_Buffer], bytes_min: int) -> tuple[bytes, list[int]]:
        """Merge whole entries until an input is consumed or the result has ``bytes_min``.

        Entries up to their slot's watermark are skipped. Return the result and the bytes consumed
        from each input. Raises LogDamaged.
        """

@final
class KeyIndex:
    """The latest record of up to ``keys_max`` keys, for one range of key hashes."""

    def __new__(cls, keys_max: int, first_hash: int) -> KeyIndex: ...
    @property
    def next_hash(self) -> int | None:
        """The ``first_hash`` of the index for the keys that did not fit, if there are any."""

    def add_partition(
        self,
        partition: tuple[int, int],
        cutoff_ns: int,
        horizon: int,
        aborted: Sequence[tuple[int, int]] = ...,
        pinned_until_ns: int = ...,
    ) -> None:
        """Add a partition. Records after ``cutoff_ns`` stay, as do tombstones from ``horizon`` on.

        ``aborted`` has the offset ranges of its aborted batches, which are removed. A value that is
        due after ``pinned_until_ns`` pins the tombstone of its key.
        """

    def scan(self, page: Page, first: int, end: int) -> int:
        """Index a page's records in ``[first, end)``. Return the offset at which it stopped."""

    def summaries(self) -> list[tuple[int, bool, int, int, int]]:
        """Return the fields of the native ``ScanSummary`` for each partition, in order."""

    def compact(self, entries: Sequence[bytes]) -> list[bytes | None]:
        """Remove obsolete records from log entries. None means unchanged. Raises LogDamaged."""

    def obsolete_offsets(self, page: Page, first: int, end: int) -> bytes:
        """Return a page's obsolete offsets in ``[first, end)``, packed as little-endian u64."""

type _Batch = tuple[bytes, int, bytes]
"""Encoded messages, their number, and a JSON array of gaps or nothing."""

type _PullKey = tuple[str, int, bytes]
"""Credential, subscription id and pull id."""

type _Times = tuple[int, int]
"""Node time and monotonic time, in nanoseconds."""

def is_valid_pull_id(pull_id: bytes) -> bool:
    """Return whether a ``Pull-Id`` has 1 to 64 printable ASCII characters without spaces."""

def decode_ack_results(letters: bytes) -> list[str]:
    """Decode the header in which a forwarding node passes the results of a pull's acks."""

def encode_pull_body(
    batch: _Batch | None,
    topics: Sequence[str],
    ack_results: Sequence[str] | None,
    is_prefetch: bool,
) -> bytes:
    """Encode the response body of a pull from a subscription to ``topics``."""

@final
class ConsumerRequest:
    """A valid ``:pull``, ``:ack``, ``:nack``, ``:extend`` or ``:term`` request."""

    is_pull: bool
    pull_id: bytes | None
    worker_name: bytes
    has_acks: bool
    may_have_replies: bool
    has_forwarded_results: bool
    """Whether a forwarding node has applied its acks."""

    limits: tuple[int, int, float, float]
    """A pull's ``max``, ``max_bytes``, ``wait_s`` and ``lease_s``."""

    def __new__(
        cls, verb: str, body: bytes, default_lease_ns: int, pointer: str
    ) -> ConsumerRequest: ...
    @staticmethod
    def from_http(request: object, default_lease_ns: int) -> ConsumerRequest | None:
        """Parse a ``Request``. Returns None if the application must serve it."""

    def acks(self) -> AckRequest | None: ...
    def body_without_acks(self) -> bytes:
        """Encode the limits of a pull as a request body."""

@final
class Completion:
    """The successful result of a request in a consumer queue."""

    batch: _Batch | None
    has_messages: bool
    is_repeated: bool
    """Whether a repeat of the pull has ended it."""

    ack_results: bytes | None
    """One letter per ack id, for ``decode_ack_results``. None if no acks were applied."""

    def response(self, now_ns: int) -> bytes:
        """Encode the HTTP response."""

@final
class ConsumerQueues:
    """A node's waiting consumers, pull ids, workers and pending progress writes.

    ``native/delivery/src/delivery/consumers/`` describes the methods. Call those that take ``times``
    only through ``sprawl._hot.consumers``, which performs their events.
    """

    def __new__(cls, engine: Engine, ack_seal: AckSeal) -> ConsumerQueues: ...
    def take_events(self) -> list[tuple[int, int, object]]: ...
    def run_timers(self, times: _Times) -> None: ...
    def add_queue(self, subscription: Subscription, settings: object) -> int: ...
    def close_queue(self, queue: int, times: _Times) -> None: ...
    def replace_subscription(self, queue: int, subscription: Subscription) -> None: ...
    def rewatch(self, queue: int, has_shards: bool) -> None: ...
    def set_paused(self, queue: int, is_paused: bool) -> None: ...
    def drain(self, queue: int, monotonic_ns: int) -> None: ...
    def waiting_counts(self, queue: int) -> tuple[int, int]:
        """Return the number of pulls that wait for messages, and that wait for credit."""

    def waiting_consumers(self, queue: int) -> list[int]: ...
    def is_exhausted(self, queue: int) -> bool: ...
    def set_rate_limit(self, queue: int, rate: float, burst: float, monotonic_ns: int) -> None: ...
    def is_throttled(self, queue: int) -> bool: ...
    def reserve_rate(self, queue: int, count: int, monotonic_ns: int) -> int: ...
    def refund_rate(self, queue: int, count: int) -> None: ...
    def wake(self, queues: list[int], times: _Times) -> None: ...
    def uncommitted_partitions(self) -> list[int]: ...
    def lease_uncommitted(self, queues: list[tuple[int, int]], times: _Times) -> bool: ...
    def wake_unblocked(self, queue: int, freed: bool, times: _Times) -> None: ...
    def expire(self, queue: int, times: _Times) -> None: ...
    def read_ahead(self, queue: int) -> bool: ...
    def end_read(self, queue: int, is_fed: bool, times: _Times) -> None: ...
    def take(
        self, queue: int, options: object, remote_in_flight: tuple[int, int], times: _Times
    ) -> _Batch | None: ...
    def acknowledge(
        self, queue: int, request: AckRequest, times: _Times
    ) -> tuple[list[str], bool]: ...
    def open_request(
        self, queue: int, request: ConsumerRequest, caller: tuple[str, str, int], now_ns: int
    ) -> tuple[int, int] | None: ...
    def start_request(
        self, id: int, request: ConsumerRequest, subscription: Subscription, times: _Times
    ) -> tuple[bool, ForwardedAcks | None]: ...
    def open_pull(
        self, queue: int, options: object, wait_ns: int, key: _PullKey | None, is_local: bool
    ) -> int: ...
    def restrict_to_shard(self, id: int, expires_ns: int) -> None: ...
    def start(self, id: int, has_acked: bool, times: _Times) -> None: ...
    def attempt(
        self, id: int, may_have_messages: bool, in_flight: tuple[int, int], times: _Times
    ) -> _Batch | bool | None: ...
    def limits(self, id: int) -> tuple[int, int, int, int, bool, bool] | None: ...
    def requeue(self, id: int) -> bool: ...
    def complete_from_shards(
        self, id: int, batch: _Batch, is_remote: bool, times: _Times
    ) -> bool: ...
    def end_remote_commit(self, id: int, times: _Times) -> None: ...
    def end_forwarded_acks(self, id: int, acks: ForwardedAcks, times: _Times) -> None: ...
    def fail(self, id: int, times: _Times) -> None: ...
    def abort(self, id: int, times: _Times) -> None: ...
    def cancel(self, id: int, times: _Times) -> bool: ...
    def stop_for_repeat(self, key: _PullKey, times: _Times) -> int | None: ...
    def leased_batch(self, key: _PullKey) -> tuple[_Batch, list[str], str | None, int, bool] | None:
        """Return a pull's batch, its topics, the node that has it instead, and the entry's number.

        The flag tells whether the messages are committed. A truncated batch is not returned.
        """

    def reserve_pull_id(
        self, queue: int, key: _PullKey, server: tuple[str, int], monotonic_ns: int
    ) -> bool: ...
    def write_soon(self, queue: int, with_leases: bool) -> None: ...
    def is_dirty(self, queue: int) -> bool: ...
    def flush(self, times: _Times) -> tuple[int, int] | None: ...
    def write(
        self, subscriptions: Sequence[Subscription], with_leases: bool, now_ns: int
    ) -> None: ...
    def end_commit(self, commit: int, is_durable: bool, times: _Times) -> None: ...
    def record_worker(
        self,
        subscription: int,
        name: bytes,
        address: str,
        now_ns: int,
        *,
        lease_ns: int = 0,
        extension_ns: int = 0,
        consumer: int = 0,
    ) -> int: ...
    def prune_consumers(
        self, subscription: int, count_max: int, connected: Callable[[], list[int]]
    ) -> None:
        """Forget the ended consumers of the last recorded worker, if it has over ``count_max``."""

    def workers(self, subscription: int) -> list[Worker]: ...
    def worker_name(self, subscription: int, consumer: int) -> str:
        """Return the name of the worker that has a consumer id, or an empty string."""

    def other_consumers(self, subscription: int) -> list[tuple[int, int]]:
        """Return the ids of streams and other pulls, each with its worker's own consumer id."""

    def may_hold_leases(self, subscription: int, default_lease_ns: int, now_ns: int) -> bool: ...
