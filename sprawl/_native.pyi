"""Bindings of the Rust crate ``sprawl-core``; see the facades that own each type."""

import os
from collections.abc import Iterable, Sequence
from typing import ClassVar, Literal, Self, TypeAlias, TypedDict, final

from sprawl.broker.engine import Stats, StoredMessage, TopicInfo, TopicSummary

__version__: str

# codec

# offset, timestamp_ms, key, value (None: null), headers, ttl_s, idempotency_key, content_type
_Record: TypeAlias = tuple[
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
    records: Iterable[tuple[bytes | None, bytes | None, Sequence[tuple[bytes, bytes]] | None, int]],
    codec: int = 0,
    producer: tuple[int, int, int] | None = None,
) -> bytes:
    """One RecordBatch v2 of (key, value, headers, timestamp_ms), base offset and leader epoch 0.

    Headers named 0x01 (ttl, 4 bytes), 0x02 (idempotency key) and 0x03 (content type) are the
    reserved ones and are checked as such. Codecs: 0 none, 1 gzip, 2 snappy, 3 lz4, 4 zstd; records
    that a reader would refuse to inflate, or that do not shrink, are written as they are.
    ``producer`` is (id, epoch, sequence of the first record). Raises SprawlError (``invalid_batch``,
    ``too_large``, ``unsupported_media_type``).
    """

def decode_batches(data: bytes) -> list[_Record]:
    """The records of whole batches back to back; checksums hold, inflated sizes are bounded.

    Raises SprawlError (``invalid_batch``, ``bad_checksum``, ``too_large``,
    ``unsupported_media_type``).
    """

def verify_batches(data: bytes) -> list[tuple[int, int, int | None, bool]]:
    """(length, records, smallest ttl in seconds, is compressed) of whole producers' batches.

    What passes here is appended by a node as it is. Raises SprawlError as ``decode_batches``.
    """

def encode_envelope(
    batch: bytes,
    *,
    slot: int,
    epoch: int,
    partition: int,
    sequence: int,
    topic_id: int,
    append_ns: int,
    expiry_ns: int = 0,
    records_count: int,
    kind: int = ...,
) -> bytes:
    """``batch`` behind its sealed envelope. Raises SprawlError for a kind or slot that is none."""

def decode_envelopes(
    data: bytes,
) -> tuple[list[tuple[int, int, int, int, int, int, int, int, int, bytes]], int]:
    """The whole envelopes at the start of ``data`` and the bytes they take; the rest is incomplete.

    Each is (kind, slot, epoch, partition, sequence, topic_id, append_ns, expiry_ns, records_count,
    batch). Raises SprawlError (``invalid_batch``) for bytes that can never become an envelope.
    """

def slot_of(name: str, partition: int) -> int:
    """The slot (0 to 4095) of a topic's partition; fixed for ever."""

def partition_of_key(key: bytes, partitions: int) -> int:
    """The partition of a key among ``partitions`` (at least 1); fixed for ever."""

def topic_id_text(topic_id: int) -> str:
    """A topic id as 13 characters of lowercase base32."""

def topic_id_parse(text: str) -> int | None:
    """The id that ``topic_id_text`` wrote, or None."""

def check_topic(name: str) -> None:
    """Raises SprawlError (``invalid_topic``) unless a client may name a topic so."""

def message_id(topic_id: int, partition: int, number: int, is_delayed: bool = False) -> str:
    """``{topic id}-{partition}-{offset}``, or ``…-d{number}`` of a delayed message."""

def message_id_parse(text: str) -> tuple[int, int, int, bool]:
    """The arguments of ``message_id``. Raises SprawlError (``invalid_parameter``)."""

def cursor_encode(entries: Sequence[tuple[int, int, int, int]]) -> str:
    """The cursor over (topic_id, partition, epoch, next offset), at most 64, in any order.

    Raises SprawlError (``too_many_partitions``, ``invalid_cursor`` for a partition twice).
    """

def cursor_decode(text: str) -> list[tuple[int, int, int, int]]:
    """The entries by topic id and partition. Raises SprawlError (``invalid_cursor``)."""

# disk

# Read-only and contiguous. A view into LMDB's map is valid until its transaction ends: the caller
# keeps that from happening during a call, nothing is kept after it.
_Buffer: TypeAlias = bytes | memoryview | Slice
# base offset, position - the window's first, bytes of envelope and batch, records, append time
_PartitionEntry: TypeAlias = tuple[int, int, int, int, int]
# topic id, partition, base offset, records as a damaged envelope states them, all unverified
_Claim: TypeAlias = tuple[int, int, int, int]
_ScanEvent: TypeAlias = tuple[
    Literal["whole", "damaged", "hole", "value", "torn"], int, int, str, _Claim | None
]

# topic id, partition, offset, append time to begin at (0: at the offset), offset where memory begins, records that are enough (0: a page)
_Want: TypeAlias = tuple[int, int, int, int, int, int]

class _WindowHeader(TypedDict):
    first_lsn: int
    end_lsn: int
    batches: int
    records: int
    oldest_ns: int
    newest_ns: int
    bloom_bytes: int
    pieces: tuple[int, int, int, int, int, int, int]
    has_lifetimes: bool

def cut_log(lsn: int, parts: Sequence[_Buffer]) -> list[tuple[bytes, Slice]]:
    """Keys and values of the database ``log`` for the log from ``lsn`` on.

    ``parts`` are whole envelopes back to back, one at least, borders of parts anywhere. Values of
    one call share one allocation. Runs without the interpreter from 64 KiB on. Raises
    LogDamaged when the bytes are no whole envelopes: nothing may be written then.
    """

def thin_span(key: _Buffer, value: _Buffer, lsn: int) -> tuple[int, int, int | None] | None:
    """Where a thin piece ends, up to where it goes on as at ``lsn``, and where in ``value`` that byte is.

    The last is None where it was shed; all is None for another value, and for one whose table does not hold.
    """

def reshape_log(
    values: Sequence[tuple[_Buffer, _Buffer]],
    range: tuple[int, int],
    shed: bytes,
    fills: Sequence[tuple[int, _Buffer]],
) -> tuple[list[tuple[bytes, bytes]], int] | None:
    """Keys and values for the positions of ``values``, and how many more of these are shed than before.

    Inside of ``range``, which begins and ends between envelopes, they lack the batches of the slots ``shed`` (512
    bytes, a bit each, little-endian), and have ``fills``: envelopes by ascending position. None: nothing would change.
    Runs without the interpreter. Raises LogDamaged for what does not hold, and for a fill where nothing was shed.
    """

@final
class JournalFile:
    """The journal's file, open for writing, which needs a file that is there.

    Each call runs without the interpreter. Raises OSError.
    """

    def __new__(cls, path: os.PathLike[str] | str, *, is_volatile: bool = False) -> Self:
        """Opens a file that exists; one that ``is_volatile`` is never synced."""

    def write(self, at: int, data: _Buffer) -> None:
        """Writes bytes at a place of the file; synced on return."""

    def append(self, at: int, salt: int, lsn: int, parts: Sequence[_Buffer]) -> None:
        """Writes the record that holds the log bytes of ``parts``, which begin at ``lsn``.

        Synced on return, and marked as such on the page behind it; the mark itself is not synced.
        """

@final
class CommitSignal:
    """What the loop and the committer's thread tell each other; each method may be called on any thread."""

    def __new__(cls) -> Self: ...
    def fileno(self) -> int:
        """Readable while there is something for ``take_told``."""

    def ring(self) -> None:
        """Something was appended."""

    def call(self) -> None:
        """Something else is to be done: ends ``wait`` and ``Engine.commit_into``, or the next one at once."""

    def wait(self, timeout_s: float) -> None:
        """Sleeps until ``ring`` or ``call``, without the interpreter; at once when one came since the last time."""

    def take_told(self) -> tuple[int, int] | None:
        """End and mark of the newest commit that ``Engine.commit_into`` has synced; None when that was taken."""

    def counts(self) -> tuple[int, int, int, list[int]]:
        """Commits that were told, their bytes, the time they took in ns, and how many took up to each power of two of ns."""

def journal_begun(salt: int, data: _Buffer, at: int) -> int | None:
    """Position of the record at ``data[at:]``, whole or not; None when none of this salt is there.

    An empty one, which marks an end, is none.
    """

def journal_read(salt: int, data: _Buffer, at: int) -> tuple[int, bytes] | None:
    """Position and log bytes of the record at ``data[at:]``; no bytes when its head alone holds.

    None when not even that does.
    """

def check_log_value(key: _Buffer, value: _Buffer) -> int | None:
    """Position of the first envelope that begins in a value of ``log``; None when none does.

    The log bytes follow after 16 bytes; their envelopes are to be verified. Raises LogDamaged
    when version, length or position do not hold.
    """

def build_window(
    first_lsn: int,
    parts: Sequence[_Buffer],
    verify: bool,
    skip: Sequence[tuple[int, int]] = ...,
) -> tuple[_WindowHeader, list[tuple[bytes, Slice]]]:
    """The header of the window that begins at ``first_lsn`` and the keys and values of its block.

    ``parts`` are all bytes of the window, 1 to ``WINDOW_BYTES_MAX``, ending between envelopes.
    ``skip`` names ranges of positions, ascending, that ``LogScan`` found damaged: something must
    stand in their place (zeros for a hole) and is not read. ``verify`` checks envelopes and batches
    (bytes from disk). The pairs are in the order of their keys, the header's is the first. Runs
    without the interpreter from 64 KiB on. Raises LogDamaged when an envelope does not hold, or
    offsets of a partition or sequences of a slot do not ascend.
    """

def seal_window(
    first_lsn: int, parts: Sequence[_Buffer], keyed: _Buffer
) -> tuple[_WindowHeader, list[tuple[bytes, Slice]]]:
    """As ``build_window`` of bytes that ``Engine.window`` gave, with its ``keyed``; nothing is verified."""

def find_key(parts: Sequence[_Buffer], keyed: _Buffer, key: str) -> list[tuple[int, int, int]]:
    """(topic id, partition, offset) of the records with an idempotency key, in the order of the log.

    ``parts`` and ``keyed`` are those of ``Engine.unindexed``. Runs without the interpreter from 64 KiB on.
    """

def key_hash(key: str) -> bytes:
    """What section 6 has of an idempotency key: 16 bytes that sort as it does."""

def find_key_entries(value: _Buffer, hash: bytes) -> tuple[list[tuple[int, int, int]], bool]:
    """(topic id, partition, offset) of the records with an idempotency key in a value of section 6.

    The value is the one with the greatest key <= (window, 6, hash), or the first of the section. The flag:
    the next value may have more. Raises LogDamaged.
    """

def window_header(value: _Buffer) -> _WindowHeader:
    """The header in the value of a key (window, 0). Raises LogDamaged."""

def join_views(parts: Sequence[_Buffer]) -> bytes:
    """All parts in one; they are copied without the interpreter, also where the disk has to be read."""

def check_index_value(key: _Buffer, value: _Buffer) -> None:
    """Raises LogDamaged unless a value of ``index`` holds and lies under its own key."""

def bloom_place(topic_id: int, partition: int, bloom_bytes: int) -> tuple[int, int] | None:
    """(number of the value, byte after its head) of a partition's block in a Bloom filter.

    None for a filter of 0 bytes: the window has no batch.
    """

def bloom_admits(value: _Buffer, topic_id: int, partition: int, bloom_bytes: int) -> bool:
    """Whether a window may hold batches of a partition; False is certain.

    ``value`` is the one that ``bloom_place`` names. Raises LogDamaged.
    """

def find_entries(
    value: _Buffer, topic_id: int, partition: int, offset: int, bytes_max: int
) -> tuple[list[_PartitionEntry], bool]:
    """Batches of a partition from the one on that holds ``offset`` or follows it, one at least.

    ``value`` is the one with the greatest key <= (window, 1, topic id, partition, offset), or the
    first of section 1. They end before ``bytes_max`` bytes would be exceeded. The flag: the value
    ended first, so the next one may hold more (or the first). Raises LogDamaged.
    """

def find_entries_since(
    value: _Buffer, topic_id: int, partition: int, append_ns: int, bytes_max: int = 0
) -> tuple[list[_PartitionEntry], bool]:
    """As ``find_entries``, from the first batch on that was appended at ``append_ns`` or later.

    The first value to look into is that of (window, 1, topic id, partition, 0).
    """

def all_entries(value: _Buffer) -> list[tuple[int, int, int, int, int, int]]:
    """(topic id, partition, base offset, records, position - the window's first, bytes) of each.

    Raises LogDamaged.
    """

def entries_of_slots(
    value: _Buffer, slots: bytes
) -> list[tuple[int, int, int, int, int, int, int]]:
    """(position - the window's first, bytes, slot, topic id, partition, base offset, records) of each in these.

    ``slots`` as with ``reshape_log``. Raises LogDamaged.
    """

def last_entries(value: _Buffer) -> list[tuple[int, int, int, int, int, int]]:
    """(topic id, partition, slot, base offset, records, append time) of each partition's last batch.

    That of the value's last partition may be in the next value. Raises LogDamaged.
    """

def find_sequences(
    value: _Buffer, slot: int, sequence: int, count_max: int
) -> tuple[list[tuple[int, int, int]], bool]:
    """At most ``count_max`` (sequence, position - the window's first, epoch) of a slot.

    From ``sequence`` on; ``value`` and the flag as with ``find_entries`` in section 2.
    """

def last_sequences(value: _Buffer) -> list[tuple[int, int, int]]:
    """(slot, sequence, epoch) of the last batch of each slot; as ``last_entries``."""

def snapshot_entries(value: _Buffer) -> list[tuple[bytes, bytes | None]]:
    """Keys and last states (None: forgotten) in a value of section 4, by key.

    Raises LogDamaged.
    """

def snapshot_pack(states: Sequence[tuple[_Buffer, _Buffer | None]]) -> list[Slice]:
    """Values of section 4 with the last of each key's states, by key.

    Raises LogDamaged for a key above ``KEY_BYTES_MAX`` or empty, or a state above
    ``TOPIC_STATE_BYTES_MAX``.
    """

@final
class Lifespans:
    """How long records on disk live, by partition and offset."""

    def __new__(cls, values: Sequence[_Buffer]) -> Lifespans:
        """Reads index values of section 5, or of section 1 of a window that is too old to have these.

        Runs without the interpreter. Raises LogDamaged.
        """

@final
class LogScan:
    """Reads the values of ``log`` in order and says what is whole.

    Events are (what, start, end, reason, claim) with half-open ranges of positions. ``whole``,
    ``cleaned``, ``thin``, ``damaged`` and the final ``torn`` tile the log: ``whole`` are verified envelopes and ends
    between two, ``damaged`` is to be fenced, ``torn`` is what follows the last whole envelope.
    ``cleaned`` is what was needed no more and is gone, ``thin`` are verified envelopes and what was shed between them. ``hole`` (no value has these bytes) and ``value`` (one does not hold its form) say more about
    what the others cover. Envelopes after damage are found by lengths and by what later values say
    of their beginnings, never by searching inside batches.
    """

    def __new__(cls, first_lsn: int, verify_batches: bool = ...) -> LogScan:
        """A scan from ``first_lsn``, where an envelope begins.

        Checksums of envelopes, which cover their batches, always hold; ``verify_batches`` adds
        each batch's own, so that one that was damaged before it was stored is found too.
        """

    def feed(self, key: _Buffer, value: _Buffer) -> list[_ScanEvent]:
        """The next value. Raises nothing: all damage is events."""

    def finish(self) -> list[_ScanEvent]:
        """The log ends here. Call once."""

    @property
    def batches(self) -> int:
        """Whole envelopes so far."""

    @property
    def records(self) -> int:
        """Records that they state."""

# routing

# leader (index of a member, None: nobody), epoch, replicas (indexes), bits of the replicas in sync
_SlotEntry: TypeAlias = tuple[int | None, int, list[int], int]
# topic index, slot of partition 0, leader
_Route: TypeAlias = tuple[int, int, int]

@final
class SlotTable:
    """An immutable snapshot of slot → leader, replicas, epoch for all 4096 slots."""

    def __new__(
        cls, members: Sequence[str], entries: Sequence[_SlotEntry], table_epoch: int
    ) -> SlotTable:
        """One entry for each slot, in order. Raises ValueError naming the slot or member at fault."""

    @staticmethod
    def single(member: str, epoch: int) -> SlotTable:
        """The table of a cluster of one, whose epoch is the table's too."""

    @staticmethod
    def decode(data: bytes) -> SlotTable:
        """The table that ``encode`` wrote. Raises ValueError (version, checksum, invariants)."""

    def encode(self) -> bytes:
        """The table as in docs/design/routing.md, checksum included."""

    def leader(self, slot: int) -> int | None:
        """The index of the slot's leader. Raises IndexError from slot 4096 on."""

    def leader_id(self, slot: int) -> str | None:
        """The node id of the slot's leader. Raises IndexError from slot 4096 on."""

    def epoch(self, slot: int) -> int:
        """The epoch of the slot's leadership. Raises IndexError from slot 4096 on."""

    def replicas(self, slot: int) -> list[int]:
        """The indexes of the nodes that hold the slot. Raises IndexError from slot 4096 on."""

    def entries(self) -> list[_SlotEntry]:
        """All entries in order of slots."""

    def groups(self) -> list[tuple[_SlotEntry, list[int]]]:
        """Each entry that there is with its slots, in order of the first of them."""

    def without_leaders(self, slots: Sequence[int]) -> SlotTable:
        """The same table, without leaders of some slots. Raises IndexError from slot 4096 on."""

    def member(self, node_id: str) -> int | None:
        """The index of a node id."""

    @property
    def members(self) -> list[str]:
        """The node ids that leaders and replicas are indexes of."""

    @property
    def table_epoch(self) -> int:
        """Number of this snapshot; a later one is higher."""

    def __eq__(self, other: object, /) -> bool: ...
    __hash__: ClassVar[None]  # type: ignore[assignment]

@final
class Replicas:
    """The log of an engine in the hands of several nodes; peers are numbers that the user gives.

    Messages are those of docs/design/replication.md; slots come with the epoch of their duty, which
    the engine's table has already.
    """

    copies: int
    """Write only: how many nodes hold each slot that this one leads, as answers say it."""
    takes_quorum: bool
    """Write only: whether the cluster takes level ``quorum``; until then it is kept as ``quorum-disk``."""

    def __new__(cls, engine: Engine) -> Replicas: ...
    @property
    def is_volatile(self) -> bool:
        """Whether the log is written and never synced."""

    @property
    def misses_quorum(self) -> bool:
        """Whether somebody has asked for it before."""

    @property
    def awaited_bytes(self) -> int:
        """Bytes that are not committed, in slots that have a leader."""

    def lead(
        self, slots: Sequence[tuple[int, int]], peers: Sequence[tuple[int, bool]], now_ns: int
    ) -> None:
        """This node leads (slot, epoch) from now on.

        ``peers`` follow it; the flag: they are replicas, of which a majority has to have what is answered.
        """

    def follow(self, slots: Sequence[tuple[int, int]], leader: int, now_ns: int) -> None:
        """That peer leads them from now on."""

    def rest(self, slots: Sequence[tuple[int, int]], now_ns: int) -> None:
        """Nobody leads them: nothing is taken or written."""

    def replay(self, bytes: _Buffer, was_clean: bool) -> None:
        """Takes up at a start what no window has; raises LogDamaged, NotFound (a topic's record).

        Unless the last process ended in order, it may have had more: see ``doubtful``.
        """

    def have(self, peer: int) -> bytes | None:
        """Where the slots end that a peer leads and does not send yet."""

    def took(self, peer: int) -> bytes | None:
        """What came of a peer's slots, and is synced, since the last call."""

    def feed(self, peer: int, bytes_max: int) -> bytes | None:
        """The next envelopes for a peer, about so many bytes; None when it has all."""

    def committed(self, peer: int) -> bytes | None:
        """The high watermarks that a peer has not heard."""

    def hear(
        self, peer: int, message: _Buffer, now_ns: int
    ) -> tuple[list[int], bool, bool, list[tuple[int, str]]]:
        """Takes a message of a peer; raises InvalidRequest for what is none.

        Gives watched partitions that show more, whether the peer is to hear ``have`` at once, whether
        there was no room, and for slots of which something was not taken, why.
        """

    def take_wants(self, peer: int) -> list[tuple[int, int, int]]:
        """(Slot, first sequence, end) that a peer needs and memory does not have."""

    def feed_stored(
        self, peer: int, want: tuple[int, int, int], envelopes: _Buffer, next: int
    ) -> bytes | None:
        """A message with what was read for a want, up to ``next``; None when nobody waits for it."""

    def lose_peer(self, peer: int) -> None:
        """What was on its way from or to a peer may be lost."""

    def stands(
        self, slots: Sequence[int] | None = None
    ) -> list[tuple[int, int, int, int, int, int]]:
        """Slot, epoch, epoch of its newest envelope, sequence behind it, behind what is synced, committed; of all, or of ``slots``."""

    def doubtful(self) -> list[int]:
        """Slots of which a crash may have taken what this node had said that it has, and no leader gave it again."""

    def count_doubts(self, count: int) -> None:
        """So many slots got a leader that may lack what was answered at ``quorum``."""

    def behind(self, peer: int) -> int:
        """How many envelopes of the slots that this node leads a peer has not synced."""

    def lacks(self, peer: int, slots: Sequence[int]) -> bool:
        """Whether a peer has not synced all of some slots that this node leads."""

    def unconfirmed(self) -> list[int]:
        """Slots that this node leads, and of which no majority has all that was there when its epoch began."""

    def lacking(self) -> int | None:
        """How many committed envelopes of slots that others lead are not here; None while one does not send yet."""

    def carry_for(self, peer: int, now_ns: int) -> bool:
        """Appends again what is not committed, so that windows can have all before it, for a peer that begins anew with these.

        False where that may have been answered by its word.
        """

    def unsettled(self) -> list[int]:
        """Slots that this node leads, and of which something is not committed that it found when it began."""

    def give_up_answers(self, slots: Sequence[int]) -> None:
        """Nobody leads these slots: answers of this node that wait for them are void, see ``void_mark``."""

    def void_mark(self) -> int | None:
        """The oldest tick of which something was cut: nobody may get an answer of it, or of a later one."""

    def pass_void(self) -> None:
        """Nobody waits for such an answer any more."""

    def take_told(self) -> list[tuple[bytes, bytes | None]]:
        """Records of ``$sys.subscriptions`` that became committed since the last call, in whichever slot; None: forgotten.

        Progress is among them only when somebody holds retention, or may.
        """

    def unsealed_subscriptions(self) -> list[tuple[bytes, bytes | None]] | None:
        """Of each key there the last committed record that no window has; None until this node holds all slots with others."""

    def unsealed_in(
        self, slots: Sequence[int], kinds: Sequence[bytes]
    ) -> list[tuple[bytes, bytes | None]]:
        """The same of the keys that name one of some slots, and go on behind it with one of ``kinds``."""

    def knows_committed(self) -> bool:
        """Whether all slots have leaders, and this node knows all that was committed when it began to lead or got level."""

    def await_holders(self) -> None:
        """Who holds retention is not known any more, as after ``replay``: it takes nothing."""

    def know_holders(self) -> None:
        """All that hold retention were named: what nobody holds may go."""

@final
class RouteCache:
    """Topic name → route, bounded; the one of a node is consulted inside the native append."""

    def __new__(cls, routes: int = ...) -> RouteCache:
        """Room for so many routes, ROUTES_COUNT_MAX unless given. ValueError above that."""

    def get(self, name: bytes, name_hash: int, table_epoch: int) -> _Route | None:
        """The route put under this epoch; ``name_hash`` is XXH3-64 of the name. Counted."""

    def put(self, name: bytes, name_hash: int, table_epoch: int, route: _Route) -> None:
        """Keeps a route in place of the name's old one; may evict another."""

    def remove(self, name: bytes, name_hash: int) -> bool:
        """Forgets one name; whether it was there."""

    def invalidate(self, topic: int) -> int:
        """Forgets all routes to a topic index; how many. Looks at the whole cache."""

    def __len__(self) -> int: ...
    @property
    def capacity(self) -> int:
        """Routes it can hold."""

    @property
    def hits(self) -> int:
        """Lookups answered."""

    @property
    def misses(self) -> int:
        """Lookups not answered."""

@final
class HashRing:
    """Consistent hashing of the 4096 slots with bounded loads; exact, so equal on every node."""

    def __new__(cls, members: Sequence[tuple[str, int]]) -> HashRing:
        """Members as (id, weight 1 to 4096; 128 is an ordinary machine). Raises ValueError."""

    def placement(self, replicas: int, *, epsilon_permille: int) -> list[list[int]]:
        """Per slot the indexes of its members, the preferred leader first.

        No member holds more than ceil((1 + ε) × its fair share). Raises ValueError (replicas 1 to 7,
        ε up to 10,000 ‰). Runs without the interpreter lock.
        """

@final
class TopicTrie:
    """Topic patterns → subscriber ids (unsigned 64 bits)."""

    def __new__(cls) -> TopicTrie: ...
    def insert(self, items: Sequence[tuple[str, int]]) -> int:
        """Adds (pattern, id) pairs; how many were new. ValueError: nothing was added."""

    def remove(self, items: Sequence[tuple[str, int]]) -> int:
        """Takes (pattern, id) pairs away; how many were there."""

    def matches(self, topics: Sequence[str]) -> list[list[int]]:
        """Per topic the ascending ids whose patterns match; none for a name outside the grammar."""

    def __len__(self) -> int: ...
    @property
    def node_count(self) -> int:
        """Nodes in use, the root among them."""

def valid_pattern(pattern: str) -> bool:
    """Whether a pattern is within the grammar (api.md, Topics)."""

def pattern_matches(pattern: str, topic: str) -> bool:
    """Whether the pattern matches; False when either is outside the grammar."""

# engine

# What a step needs: a request, a reader, a publish for several nodes, or bytes for one with its id.
_Payload: TypeAlias = Request | Reader | Split | tuple[str, bytes] | None
# Answer bytes; a step with its answers; True: answers wait for the disk; None: more must arrive.
_Step: TypeAlias = bytes | tuple[bytes | None, int, _Payload, int] | Literal[True] | None

@final
class Engine:
    """One node's log and the state its HTTP edge shares; times are ns since the Unix epoch."""

    is_draining: bool
    """Write only: publishes are refused from now on."""

    no_quorum: str | None
    """Write only: why publishes are refused (``no_quorum``) until it is None again."""
    shows_committed: bool
    """Write only: whether reads of slots that nobody leads are answered by what is known here to be committed."""
    is_replaceable: bool
    """Write only: whether others can elect a leader without this node, so that with ``no_quorum`` it refuses reads, too."""

    levels: list[str]
    """The durability levels offered here, weakest first."""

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
        publish_rate_per_address: int = 0,
        publish_rate_per_topic: int = 0,
    ) -> Engine:
        """``disk_lsn``: there is a disk tier, whose log goes on at this position.

        The rates are messages per second, 0 for no bound.
        """

    def connection(self, number: int, is_hot: bool, address: str = "", hops: int = 0) -> Connection:
        """A parser for a new connection; without ``is_hot`` every request is a cold one.

        What comes on it counts against the rate of ``address``, and was forwarded ``hops`` times.
        """

    @property
    def slots_changes(self) -> int:
        """How often ``set_slots`` was called."""

    def set_slots(self, table: SlotTable) -> None:
        """Routes by this table from now on; requests for other members are given to the driver."""

    def set_delivering(self, slots: Sequence[int], by_name: bool) -> None:
        """This node has the subscriptions and groups of these slots; requests about those of others that it leads wait.

        Unless ``by_name``, all such requests go to the home.
        """

    def expect_answers(self, nodes: Sequence[tuple[str, int]]) -> None:
        """Other nodes that may be asked for reads that any replica answers, each with the nanoseconds until it does."""

    @property
    def is_in_sync(self) -> bool:
        """Whether this node has all that is committed of what it holds with others, as far as it was told."""

    def reader(
        self, topic: str, query: bytes, form: str, last_event_id: str | None, now_ns: int
    ) -> Reader:
        """A reader of a topic or pattern; raises SprawlError for what the read may not be."""

    def is_dirty(self) -> bool:
        """Whether the tick must be ended."""

    def add_unsent(self, bytes: int) -> None:
        """Counts bytes of large answers that clients left lying, or, negative, took after all."""

    def end_tick(self, now_ns: int) -> tuple[list[int], list[int], bool]:
        """Seals everything appended: watched partitions that changed, topics that are new.

        What is for the disk becomes visible with ``synced``; the flag: there is something to take.
        """

    def topic_names(self, topics: list[int]) -> list[str]:
        """Names of topics that ``end_tick`` gave."""

    def busiest(
        self, since: int, looks_max: int, count_max: int, watched: Sequence[str]
    ) -> tuple[list[tuple[str, int]], int]:
        """Topics with most records appended from log position ``since`` on, with how many; where to go on.

        First the ``watched`` ones that are there and led by this node, then others. Of more than ``looks_max``
        batches the first stand for all.
        """

    def take_work(
        self, count_max: int, record_bytes: int
    ) -> tuple[list[tuple[int, int, int]], list[tuple[int, int, int]], tuple[int, int]]:
        """What was appended since the last call: slots led here, slots led elsewhere, and all led here.

        Slots with their records and bytes, up to ``count_max`` of each kind, those with most to do first:
        ``record_bytes`` are as much as one record.
        """

    def mark(self) -> int:
        """What an answer for everything up to now waits for; 0 without a disk tier."""

    def take_commit(self, bytes_max: int) -> tuple[int, list[Slice], int, int] | None:
        """First position, bytes, end position and mark of the next ended ticks, one at least.

        None when there are none. For the committer's thread.
        """

    def commit_into(
        self,
        journal: JournalFile,
        signal: CommitSignal,
        place: tuple[int, int, int],
        bytes_max: int,
        timeout_s: float,
    ) -> tuple[
        int, int, list[Slice], tuple[int, list[Slice], int, int] | None, tuple[int, str] | None
    ]:
        """Appends what ``take_commit`` would give to a journal, as it comes, and tells each commit once it is synced.

        ``place`` is where the next record begins, the end of the journal, and its salt. Runs without the
        interpreter until somebody calls, nothing came for ``timeout_s``, or a commit has no room. Returns where the
        next record begins; position and bytes of what was written; the commit that was not; errno and text.
        """

    @property
    def synced_mark(self) -> int:
        """Answers of ticks up to this one may leave.

        They are on disk, and on a majority of the nodes that hold the slots.
        """

    @property
    def spread_mark(self) -> int:
        """The same for answers at ``quorum``, whose marks are above all others; it changes only while there are some."""

    def has_reached(self, mark: int) -> bool:
        """Whether an answer that waits for this mark may leave."""

    def synced(self, end_lsn: int, mark: int) -> list[int]:
        """What ``take_commit`` gave up to here is on disk: watched partitions that show more now."""

    def set_disk_full(self, is_full: bool) -> None:
        """Whether the disk takes nothing now: publishes at level disk are refused."""

    def window(self, bytes_min: int) -> tuple[int, list[Slice], int, bytes] | None:
        """First position, bytes and end position of what is synced and in no window.

        With them where batches with idempotency keys begin, for ``seal_window``. None when it is less
        than ``bytes_min`` bytes.
        """

    def unindexed(self, below_lsn: int) -> tuple[int, list[Slice], bytes] | None:
        """Bytes that hold batches with idempotency keys that no window names, for ``find_key``.

        The newest that begin below a position, a bounded number; with them where the first begins, and
        where each does. None when there are none.
        """

    def window_sealed(self, end_lsn: int) -> None:
        """Memory may let go of what lies below ``end_lsn``."""

    def end_chunk(self) -> None:
        """Ends the chunk that is written to: what it has need not wait in memory for what comes."""

    def age_out(self, before_ns: int, end_lsn: int) -> bool:
        """Lets go of chunks in which everything was appended before a time and is in a window.

        One step of it: True when the next one is due at once. All have the ``head_lsn`` of the first as
        ``end_lsn``: no chunk ends for what came since.
        """

    def tail_lsn(self) -> int:
        """Where memory begins: everything below has left it, and counts as on disk alone."""

    def head_lsn(self) -> int:
        """Where the log ends: the next byte goes there."""

    def settled_lsn(self) -> int:
        """What lies below is synced, and committed where other nodes hold it, too; or it is void."""

    def shared_lsn(self) -> int:
        """Below this every replica has all that this node leads; 0 where one lacks more than memory can tell."""

    def record_manifests(
        self, slot: int, records: Sequence[tuple[bytes, bytes | None]], now_ns: int
    ) -> int:
        """Appends records (key, value; None: forgotten) of ``$sys.manifest`` to a slot, as one batch.

        They are for the next commit whatever the disk's watermarks refuse; the log position after
        them is given. Keys are not 8 bytes long, those are of topics; a value has
        ``TOPIC_STATE_BYTES_MAX`` bytes at most. Raises InvalidRequest for these, for no record, for a
        batch above 1 MiB and without a disk tier.
        """

    def record_subscriptions(
        self, slot: int, records: Sequence[tuple[bytes, bytes | None]], now_ns: int
    ) -> int:
        """The same for records of ``$sys.subscriptions``, in as few batches as take them.

        Those of this version are of slot 0.
        """

    def topics_for_segment(
        self, ids: Sequence[int]
    ) -> list[tuple[int, str | None, list[tuple[int, int]]]]:
        """Topics as ``build_segments`` takes them; name None: the id is not known, or forgotten."""

    def topic_states(self, ids: Sequence[int]) -> list[tuple[bytes, bytes]]:
        """Key and value of the present records in ``$sys.topics`` of those topics that are known."""

    def export_topics(
        self, after: tuple[int, int] | None, limit: int
    ) -> list[tuple[tuple[int, int], bytes, list[tuple[int, int]]]]:
        """List topics in creation order, including deleted ones that are not yet purged.

        Each entry has the creation time and id (pass the last as ``after``), the topic's record,
        and the start and end offset of each partition.
        """

    def set_cold(self, is_on: bool) -> None:
        """Whether ``tiers`` name the cloud though it holds nothing yet."""

    def cold_value(
        self, value: _Buffer, lifespans: Lifespans, oldest_ns: int, start: int
    ) -> int | None:
        """What an index value names is in the cloud alone from now on. Raises LogDamaged.

        One step of it, from the batch ``start`` on: where the next one begins, None when all is done.
        ``lifespans`` are those of its window, which lies below ``tail_lsn`` and is the oldest that is left; ``oldest_ns`` is the oldest
        append time of what stays on disk. No sum over the tiers changes.
        """

    def restore_cold(self, piece: _Buffer, end_lsn: int) -> None:
        """Takes up a manifest piece that a start found: after topics and lows, before batches.

        Pieces of a partition come in the order of their offsets; what was seen before, lies below
        the low offset or is of an unknown topic counts for nothing. ``end_lsn``: the log position
        below which all of it was. Raises LogDamaged.
        """

    def restore_topics(self, value: _Buffer) -> None:
        """Topics of one snapshot value; records of manifests in it are left out. Raises LogDamaged."""

    def restore_batches(self, first_lsn: int, value: _Buffer, lifespans: Lifespans) -> None:
        """Batches of one index value in partition order, with the lifetimes of their window.

        Raises LogDamaged.
        """

    def restore_sequences(self, value: _Buffer) -> None:
        """Slot sequences of one index value in slot order. Raises LogDamaged."""

    def restore_keys(self, value: _Buffer, now_ns: int) -> None:
        """Idempotency keys of one index value, as far as they are still known. Raises LogDamaged.

        After all lapses are known; oldest window first.
        """

    def restore_producers(self, first_lsn: int, value: _Buffer) -> None:
        """Numbered batches of one index value; after ``finish_restore``, oldest window first.

        Raises LogDamaged.
        """

    def remembered_since(self, now_ns: int) -> int:
        """What was appended before this time need not be known when it comes again."""

    def exempt_from_restore_jump(self, created_ns: int) -> None:
        """Keep a bucket restore's offset jump from applying to topics created after this time."""

    def finish_restore(
        self, unclean: Sequence[tuple[int, int]], damaged_lsns: Sequence[int]
    ) -> int | None:
        """Ends the reading of a start; the id of a topic that has batches and no record.

        ``unclean``: (end of the log, how often) of starts after a process without an orderly end;
        ``damaged_lsns``: where bytes ended that hold no whole batch.
        """

    def restore_topic(self, key: _Buffer, state: _Buffer) -> None:
        """A topic by its record in ``$sys.topics``. Raises LogDamaged."""

    def restore_low(self, topic_id: int, partition: int, low: int) -> None:
        """Nothing below this offset of a partition is retained."""

    def restore_sequence(self, slot: int, sequence: int, epoch: int) -> None:
        """The newest sequence of a slot that was cut away, and the epoch that it was written under; 0: not known."""

    def expire(self) -> bool:
        """Counts out what is over, a bounded part; True: not all yet, and ``overdue`` gives nothing."""

    def overdue(self, count_max: int) -> list[tuple[tuple[int, int], int, int, int, int, int, int]]:
        """Partitions whose oldest below memory retention no longer covers; ``Overdue`` of retention.py.

        A call goes on where the one before it ended.
        """

    def retire(
        self,
        place: tuple[int, int],
        batches: Sequence[tuple[int, int, int, int]],
        lifespans: Lifespans,
    ) -> bool:
        """Raises the low offset of (topic id, partition) over what lies on disk alone.

        ``batches`` follow the low offset: base offset, records, length, append time of each. As many
        go as the topic's retention does not cover. True when all went: the next may have to go, too.
        """

    def discard(
        self,
        place: tuple[int, int],
        batches: Sequence[tuple[int, int, int, int]],
        lifespans: Lifespans,
    ) -> None:
        """Raises the low offset over batches as ``retire`` takes them, whatever their topic keeps."""

    def stored_expiry(
        self, place: tuple[int, int], batch: tuple[int, int, int, int], lifespans: Lifespans
    ) -> int | None:
        """What ``last_expiry`` says of such a batch, by its index alone."""

    def retire_cold(self, spans: Sequence[_PartitionRange]) -> bool:
        """The same over what lies in the cloud alone: ``spans`` of manifests, of one partition."""

    def pass_over_cold(self, spans: Sequence[_PartitionRange]) -> None:
        """Raises low offsets over whole spans in the cloud, whether they can be read or not."""

    def take_doubts(self, is_cloud: bool, count_max: int) -> list[tuple[int, int, int, int]]:
        """Partitions whose oldest record on disk, or in the cloud, may be younger than they show.

        Topic id, partition, and offsets ``[from, end)`` among which it is; the oldest times first. Each
        is to be looked for now: it is in doubt no longer.
        """

    def doubt_again(self, topic_id: int, partition: int, is_cloud: bool) -> None:
        """The record of a partition that was in doubt was not found yet."""

    def find_on_disk(
        self,
        place: tuple[int, int],
        batches: Sequence[tuple[int, int, int, int]],
        lifespans: Lifespans,
    ) -> bool:
        """Looks for the oldest record of (topic id, partition) on disk; False: it is behind these batches.

        ``batches`` are as for ``retire`` and follow what earlier looks passed.
        """

    def find_in_cloud(self, page: Page) -> bool:
        """The same in the cloud, with a page from there."""

    def is_cold(self, topic_id: int, partition: int) -> bool:
        """Whether the cloud alone has offsets of a partition that are not below its low one."""

    def discard_value(
        self, value: _Buffer, lifespans: Lifespans, oldest_ns: int, start: int
    ) -> int | None:
        """Raises low offsets over all batches of an index value, with the lifetimes of its window.

        One step of it, as ``cold_value``. Raises LogDamaged.
        """

    def may_discard(self, value: _Buffer) -> bool:
        """Whether all batches of an index value are not needed, or may go for want of room."""

    def first_needed(
        self, value: _Buffer, start: int
    ) -> tuple[int, tuple[int, int, int], int, int] | None:
        """The first batch of an index value, from an index on, that offsets do not give up.

        Its index, (topic id, partition, end), position - the window's first, and length.
        """

    def kept_ranges(self, value: _Buffer) -> tuple[list[tuple[int, int]], int]:
        """(position - the window's first, bytes) of each batch of an index value that must stay.

        That is what offsets do not give up, and records of ``$sys.topics`` and ``$sys.manifest``. Then
        the bytes of all its batches. Raises LogDamaged.
        """

    def live_bytes(
        self, value: _Buffer, lifespans: Lifespans, start: int
    ) -> tuple[int, int | None]:
        """Bytes of the batches of an index value that hold something to read, or stay as in ``kept_ranges``.

        Those of one step, and where the next one begins, as ``cold_value``. Raises LogDamaged.
        """

    def pass_over(self, value: _Buffer, lifespans: Lifespans, start: int) -> int | None:
        """Raises low offsets over batches of an index value of which all is over.

        Only over the oldest of each partition, and where memory and cloud have none of it. One step
        of it, as ``cold_value``. Raises LogDamaged.
        """

    def is_needed(self, topic_id: int, partition: int, end: int) -> bool:
        """Whether a batch that ends there lies above the low offset of a known partition."""

    def is_known(self, topic_id: int) -> bool:
        """Whether a topic is not forgotten."""

    def last_expiry(self, bytes: _Buffer) -> int | None:
        """When the last record of an envelope may go; None for never. Raises LogDamaged.

        That is its expiry and the lapses after its append that are known now.
        """

    def add_lapse(self, start_ns: int, end_ns: int) -> None:
        """Removal does not count this span of node time; the newest of all."""

    def newest_ns(self) -> int:
        """The newest node time that the log knows, of this node or another one."""

    def lapses(self) -> list[tuple[int, int]]:
        """The spans that removal does not count, oldest first."""

    def kept_until(self, since_ns: int, until_ns: int) -> int:
        """When what was appended at ``since_ns`` and expires at ``until_ns`` may go."""

    def take_lows(self, count_max: int) -> list[tuple[int, int, int]]:
        """(topic id, partition, low offset) that rose since they were last taken."""

    def take_forgotten(self) -> list[int]:
        """Ids of topics that were forgotten since the last call."""

    def set_room(self, new_lsn: int, old_lsn: int) -> None:
        """From which log positions on the disk's bound refuses: topics with discard=new, and all."""

    def sweep(self, now_ns: int) -> bool:
        """Applies retention by age and forgets topics deleted long ago; once a second.

        True when there was more to look at than one call does: the next one is due at once.
        """

    def watch(self, handle: int, waits: bool) -> None:
        """One more (or less) reader waits for a partition."""

    def publish_json(
        self, topic: str, line: bytes, now_ns: int, address: str | None = None
    ) -> tuple[bytes, int]:
        """Publishes one message written as a line of NDJSON: a receipt or a problem, as JSON.

        The second member is the mark that a receipt waits for, 0 when it may be given at once.
        """

    def publish_record(
        self,
        topic: str,
        key: bytes | None,
        value: bytes,
        headers: Sequence[tuple[bytes, bytes]],
        *,
        content_type: str | None,
        idempotency_key: str,
        now_ns: int,
    ) -> tuple[bytes, int]:
        """Publishes one record of the node itself; the answer is that of ``publish_json``."""

    def ask_quorum(self) -> bool:
        """Whether topics can be kept at ``quorum``; if not, ``Replicas.misses_quorum`` is true from now on."""

    def topic_put(
        self, name: str, config: dict[str, object]
    ) -> Literal["created", "updated", "same"]:
        """Creates or changes a topic; raises InvalidRequest, Conflict, RateLimited."""

    def topic_get(self, name: str) -> TopicInfo | None:
        """A topic with its partitions and configuration."""

    def topics_page(
        self, prefix: str, after: tuple[int, int] | None, limit: int, *, deleted: bool = False
    ) -> tuple[list[TopicSummary], tuple[int, int] | None]:
        """Topics in the order of creation behind ``after``, a creation time and an id; a page may be short."""

    leads_all: bool
    """Whether no request is for another node."""

    has_all: bool
    """Whether all slots have leaders, and it has all that these told it is committed."""

    def leads_topic(self, name: str) -> bool:
        """Whether this node takes all publishes to a topic: it leads its partitions, or would make it."""

    def topic_delete(self, name: str, now_ns: int) -> bool:
        """Hides a topic; False when there is none."""

    def topic_undelete(
        self, name: str, topic_id: str | None = None, *, rename: bool = False
    ) -> str:
        """Restore a deleted topic and return its name. Raises NotFound or Conflict."""

    def message(
        self, topic_id: str, partition: int, offset: int, page: Page | None = None
    ) -> StoredMessage | _Want | None:
        """One message, or what to read from disk for it and to give as ``page``.

        None when there is no such message; raises Expired when it is no longer retained.
        """

    def message_by_key(self, key: str) -> tuple[str, int, int] | None:
        """Topic id, partition and offset stored under an idempotency key, while it is known."""

    def memory_times(self) -> tuple[int, int] | None:
        """Append times of the first and of the last batch in memory, None when it is empty."""

    def stats(self) -> Stats:
        """Counters and gauges."""

@final
class Connection:
    """One connection's parser; steps are those of ``sprawl/_hot/protocol.pyx``."""

    held: int
    inside: int
    is_away: bool
    """Whether answers of another node are awaited."""

    is_streaming: bool
    """Whether the one that comes now may go on for ever."""

    is_consuming: bool
    """Whether that is the events of a subscription."""

    awaits_receipt: bool
    """Whether the oldest is to a request that changes something: it has a deadline."""

    def receive(self, data: bytes, now_ns: int) -> _Step:
        """Takes what the socket gave: answers, and what the event loop has to do."""

    def answered(self, data: bytes, now_ns: int) -> _Step:
        """Takes what another node answered; goes on with requests that waited for it."""

    def lost(self, unseen: int, now_ns: int) -> _Step:
        """The other node is gone; the last ``unseen`` bytes given to it did not reach it."""

    def release(self, now_ns: int) -> _Step:
        """Gives the answers that waited for the disk and may leave now; goes on parsing."""

    def resume(self, now_ns: int) -> _Step:
        """Goes on with the next request after an answer of the event loop."""

    def time_out(self, now_ns: int) -> bytes | None:
        """Ends a connection whose request did not arrive in time, with a 408."""

    def give_up(self, now_ns: int) -> bytes | None:
        """Ends a connection whose answers wait too long for the disk: a 504, outcome unknown."""

    def part(self) -> bytes | None:
        """What a client is still told whose connection ends because the node stops: how far its stream of lines has come."""

    def forget(self) -> None:
        """Gives back what a closed connection held."""

    def take_rest(self) -> bytes:
        """Bytes after a request that upgraded the connection."""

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
    """Subscription and verb, for a plain call of a consumer that takes and gives JSON."""

@final
class Split:
    """A publish whose messages belong to several leaders: a request for each, and their answers as one."""

    closes: bool
    """Whether the connection closes behind the answer."""

    is_done: bool
    """Whether the answer is known."""

    def take_requests(self) -> list[tuple[str, bytes]]:
        """The requests, each with the id of the node that it is for; their places number the shares."""

    def answered(self, share: int, data: bytes) -> bool:
        """Takes bytes that came back for a share; whether its answer is whole."""

    def lost(self, share: int, unseen: int) -> None:
        """Nothing more will come for a share; the last ``unseen`` bytes of its request did not get there."""

    def answer(self) -> bytes:
        """The answer to the client; to be called once, when it is known."""

@final
class Credit:
    """What a consumer allows that grants more by and by.

    Grants add up. A member that was never granted does not limit once the other one was.
    """

    def __new__(cls) -> Credit:
        """Nothing is granted yet."""

    def grant(self, *, messages: int | None = None, bytes: int | None = None) -> None:
        """Allows more."""

    def spend(self, messages: int, bytes: int) -> None:
        """So much was given."""

    def left(self) -> tuple[int, int]:
        """Messages and bytes that may be given now: nothing unless both are above 0, and then at least one message."""

@final
class Reader:
    """A cursor over the log in one form; what it gives can be written as it is."""

    cursor: str
    ended: bool
    ending: bytes | None
    handles: list[int]
    heartbeat: bytes | None
    awaited: list[str]
    """Pattern or name of topics that may join later."""

    keep_alive: bool
    messages: int
    more: bool
    want: _Want | None
    """What it needs from disk before the next pull has something to give."""

    def feed(self, page: Page) -> None:
        """Takes the page that was read for ``want``."""

    def pull(self, bytes_max: int, messages_max: int, now_ns: int) -> bytes | None:
        """What follows the cursor, at least one message when there is one."""

    def stream(self, bytes_max: int, now_ns: int) -> bytes | tuple[bytes, Slice, bytes] | None:
        """The next bytes of an HTTP stream, framed; parts are written one after another."""

    def answer(self, now_ns: int, is_due: bool) -> bytes | None:
        """The whole answer of a plain read, or ``None`` while it finds nothing and is not due.

        Then ``more`` says whether there is more to look at, or the read waits for a publish.
        """

    def refuse(self, now_ns: int) -> bytes:
        """The answer 503 to a plain read, for a colder tier that cannot be read now."""

    def label(self) -> int:
        """Has each binary frame name its partition to the node that passes it on; the bytes that a message takes more."""

    def adopt(self, topics: list[int]) -> list[int]:
        """Takes new topics of a pattern in; its handles when there were any. Above 64 partitions it has ``ended``."""

# topic id, partition, offset, attempts, whether a consumer gave it up
_Dead: TypeAlias = tuple[int, int, int, int, bool]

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

    blocked: int
    """Times a pull stopped at a partition's in-flight limit since this object was created."""

    due_ns: int
    """When ``expire`` should next run."""

    handles: list[int]
    has_page: bool
    """Whether a page read from disk is cached."""

    in_flight_count: int
    """Number of records leased to consumers."""

    dead_count: int
    """Total number of dead-lettered records."""

    partitions_count: int
    lost: int
    """Number of unsettled records lost to retention or corruption."""

    messages: int
    """Number of messages returned by the last pull."""

    more: bool
    """Whether the last pull stopped at a limit."""

    want: _Want | None
    """The disk read that the next pull needs, if any."""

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
        revision: int = 0,
    ) -> Subscription:
        """Create a subscription positioned at the first record of every matching topic.

        - ``slot``: where its records are stored; None for the legacy layout in slot 0.
        - ``revision``: if nonzero, it is a shard. It has no partitions until ``serve``, and writes
          progress to each partition's slot.
        - ``consumers_settle``: whether to persist leases for the next leader.
        - ``dead_letter``: the dead-letter topic, which wildcards never match.
        - ``attempts_max``: 0 means unlimited.
        - ``drops_oldest``: at ``in_flight_max``, a new record displaces the oldest open one.
        """

    def take_gaps(self) -> list[tuple[int, int, int, int, str]]:
        """Take the unreported gaps as (topic id, partition, start, exclusive end, reason).

        The reason is ``dropped``, ``retention``, ``damaged`` or ``lost_tail``.
        """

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
    ) -> None:
        """Restrict a shard to the partitions in ``slots``, dropping unwritten state of others.

        New partitions resume from ``states``: (topic id, partition), progress, and leases if they
        remain valid. Raises ValueError for invalid progress or an unsharded subscription.
        """

    def serves(self, place: tuple[int, int]) -> bool:
        """Return True if the (topic id, partition) is served here."""

    def snapshot(self) -> list[tuple[int, tuple[int, int], bytes, bytes]]:
        """Return the slot, (topic id, partition), progress and leases of each local partition."""

    def write_starts(self, revision: int, besides: Subscription | None, now_ns: int) -> None:
        """Append start positions to the owner's slot for partitions that ``besides`` lacks."""

    def take_remote_updates(self) -> bytes:
        """Return a bitset of slots that became remote or gained records since the last call."""

    def slots_of(self, ack_ids: Sequence[str]) -> list[int | None]:
        """Return the slot of each ack id's partition, or None unless it is known and remote."""

    def in_flight_by_consumer(self) -> list[tuple[int, int, int]]:
        """Return (consumer, messages, bytes) for each consumer with messages in flight."""

    def seek_positions(self) -> list[tuple[int, tuple[tuple[int, int], int, int]]]:
        """Return the slot and (partition, next offset, start time) of each unwritten seek."""

    def seek_to(self, positions: Sequence[tuple[tuple[int, int], int, int]]) -> None:
        """Apply positions from ``seek_positions`` to the local partitions."""

    @property
    def fenced_topics(self) -> list[int]:
        """Ids of the grown topics with messages that wait for their key in other partitions."""

    def key_reports(
        self, topic_ids: Sequence[int], keys_max: int, now_ns: int
    ) -> list[tuple[int, list[int], int, list[tuple[int, int]]]]:
        """Report at most ``keys_max`` unsettled keys in the local partitions of grown topics."""

    def coordinate(
        self,
        allows_suspects: bool,
        reports: Sequence[tuple[int, list[int], int, list[tuple[int, int]]]],
    ) -> None:
        """Set whether this node may deliver suspects, and the key reports of the other nodes."""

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

    def restore(self, topic_id: int, partition: int, state: bytes) -> None:
        """Restore a partition's persisted progress, even if its topic is not known here yet.

        Unsubscribed partitions are ignored. Raises ValueError for invalid progress.
        """

    def inherit(self, topic_id: int, partition: int, state: bytes, leases: bytes) -> None:
        """Like ``restore``, but keep leases valid. ``leases`` is the lease record, or empty."""

    def follow(self, topic_id: int, partition: int, state: bytes) -> None:
        """Apply a partition's committed progress and move the retention hold to it."""

    def mark_all_dirty(self) -> None:
        """Make the next ``write_progress`` write every partition."""

    def is_ahead(self, topic_id: int, partition: int, offset: int) -> bool:
        """Return True if the offset is not yet visible in this node's replica."""

    def adopt(self, topics: list[int]) -> list[int]:
        """Add matching new topics from their first record, and return their partition handles."""

    def feed(self, page: Page) -> None:
        """Supply the page that was read for ``want``."""

    def release_page(self) -> None:
        """Drop the cached page. The next pull requests it again if needed."""

    def pull(
        self,
        form: str,
        messages_max: int,
        bytes_max: int,
        lease_ns: int,
        consumer: int,
        now_ns: int,
    ) -> bytes | None:
        """Lease messages for ``lease_ns`` and return them encoded, or None if there are none.

        ``form`` is ``json`` (array elements), ``ndjson``, ``sse`` or ``ws-json``.
        """

    def credit(self, consumer: int, messages_max: int, bytes_max: int) -> tuple[int, int]:
        """Return the messages and bytes that a consumer may still receive under these limits."""

    def ack_all(self, consumer: int) -> None:
        """Acknowledge every record leased to a consumer."""

    def acknowledge(
        self, verb: str, ack_ids: Sequence[str], ns: int | None, now_ns: int
    ) -> list[str]:
        """Apply ``ack``, ``nack``, ``defer``, ``extend`` or ``term`` to each ack id.

        ``ns`` is the new lease or the redelivery delay; for ``nack``, None uses the retry schedule.
        Each result is ``ok``, ``stale``, ``forged``, ``foreign`` or ``elsewhere``.
        """

    def ack(self, body: bytes, now_ns: int) -> tuple[bytes, bool, bool] | None:
        """Apply an ack request body, or return None unless it is a plain list of ack ids.

        Returns the response body, whether anything was settled, and whether records were unblocked.
        """

    def expire(self, now_ns: int) -> bool:
        """Expire overdue leases and retry delays. Returns True if records became deliverable."""

    def take_stalled(self) -> list[int]:
        """Take the consumer id of each lease that the last ``expire`` ended in a full partition."""

    def dead(self, count_max: int) -> list[_Dead]:
        """Return up to ``count_max`` records that are waiting to be dead-lettered."""

    def settle_dead(self, topic_id: int, partition: int, offset: int) -> None:
        """Settle a record that was dead-lettered or is unreadable. Ignored unless it is dead."""

    has_pending_progress: bool
    """Whether restored progress is waiting for topics that are not known here yet."""

    def drop_pending_progress(self) -> None:
        """Discard progress for unknown topics. ``write_progress`` writes the tombstones."""

    def forget(self, now_ns: int) -> None:
        """Append tombstones for all persisted progress. Does nothing without a disk tier."""

    def partition_stats(self, first: int, count: int) -> list[PartitionStats]:
        """Return stats for ``count`` partitions from index ``first``, skipping deleted topics."""

    def backlog(self, first: int, count: int) -> int:
        """Return the number of unsettled messages in ``count`` partitions from index ``first``."""

    def take_counts(self) -> list[int]:
        """Return the counter increments since the last call.

        The order is delivered, acked, nacked, expired, dead, lost, dropped, blocked pulls.
        """

@final
class Page:
    """Verified batches of one partition that were read from disk or from the cloud."""

    end: int
    """Offset after what the page covers."""

    is_cold: bool
    """Whether it came from the cloud."""

    def __new__(
        cls,
        want: _Want,
        end: int,
        parts: Sequence[_Buffer],
        gaps: Sequence[tuple[int, int]],
        *,
        is_cold: bool = False,
    ) -> Page:
        """A page over ``[want's offset, end)`` from whole envelopes with their batches, in order.

        ``gaps`` are the offsets that are damaged. Raises ValueError for bytes that do not hold or
        are of another partition. Runs without the interpreter.
        """

@final
class Slice:
    """A read-only buffer over bytes of the memory ring; keeps them alive."""

    def __buffer__(self, flags: int, /) -> memoryview: ...
    def __len__(self) -> int: ...

_Cover: TypeAlias = tuple[int, int, int, int]
_PartitionRange: TypeAlias = tuple[int, int, int, int, int, int, int, int, int, int]

def write_progress(subscriptions: Sequence[Subscription], all: bool, now_ns: int) -> None:
    """Append changed progress to ``$sys.subscriptions``. Does nothing without a disk tier.

    Unless ``all`` is set, only partitions with newly settled records are written. All subscriptions
    must share an engine.
    """

def build_segments(
    parts: Sequence[_Buffer],
    topics: Sequence[tuple[int, str | None, Sequence[tuple[int, int]]]],
    covered: Sequence[tuple[int, int]] = ...,
    epoch: int = 0,
) -> tuple[list[_Cover], list[tuple[bytes, bytes]]]:
    """The segments of a window: what it covers, and (manifest, Parquet file) of each.

    ``parts`` are whole envelopes in the order of the log, cut anywhere; each is verified. ``topics``
    name all topics in them: id, name (None: gone for good, left out), lifetimes of its records as
    (from which append time in ns, seconds), ascending. A cover is (slot, highest epoch, first slot
    sequence, last slot sequence), both ends included; it holds once all segments are durable. Left out
    is what ``covered`` says of slots: the sequence up to which the cloud has them. The same input gives
    the same bytes, and the same keys under one ``epoch`` of leadership (0: nobody led before). Runs without the interpreter from 64 KiB on. Raises
    LogDamaged when an envelope does not hold, a topic is not named or offsets do not ascend.
    """

def sift_envelopes(rest: _Buffer, part: _Buffer, slots: Sequence[int]) -> tuple[bytes, bytes]:
    """The envelopes of some slots in the next part of a log, and the ``rest`` for the next call: what there is of an incomplete one.

    ``rest`` is empty at first. Runs without the interpreter from 64 KiB on. Raises LogDamaged when an envelope of
    any slot does not hold.
    """

@final
class SegmentManifest:
    """What is said of one segment; the bytes are those of ``build_segments`` or a piece of ``slots``.

    Raises LogDamaged when version, length or checksum do not hold.
    """

    key: str
    size: int
    sha256: bytes
    footer_at: int
    records: int
    oldest_ns: int
    newest_ns: int
    # (first byte, bytes, XXH3-64) of each row group, then of the footer, ascending
    checksums: list[tuple[int, int, int]]
    part: tuple[int, int]
    covers: list[_Cover]
    partitions: list[_PartitionRange]
    def __new__(cls, data: _Buffer) -> SegmentManifest: ...
    def partition(self, topic_id: int, partition: int) -> _PartitionRange | None:
        """The range of a partition.

        (topic id, partition, slot, first offset, last offset, records, oldest ns, newest ns, bytes of
        the log that it was made of, when the last of its records is over in ns, 0: never).
        """

    def spans(self, topic_id: int, partition: int) -> list[_PartitionRange]:
        """The range of a partition in parts that are over in one second each, or never, by offset.

        In a manifest of version 1 it is one part, of which only the last record's end is known.
        """

    def slots(self, bytes_max: int) -> list[tuple[int, list[bytes]]]:
        """For each slot of ``covers`` what concerns it, as manifests of at most ``bytes_max`` bytes.

        Split by partitions, a partition that is too large alone by row groups; the offsets of the
        pieces ascend. None for a slot that has no partition here. Runs without the interpreter.
        Raises LogDamaged when ``bytes_max`` is too small for any piece.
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
        """(first byte, bytes) of the one range of the file to fetch for a read.

        It begins with the row group that holds ``offset`` or what follows it (``since_ns`` not 0:
        what was appended from then on) and goes on until about ``rows_max`` records or ``bytes_max``
        bytes, one row group at least. None: the segment holds nothing there.
        """

    def page(
        self,
        footer: _Buffer,
        at: int,
        data: bytes,
        topic_id: int,
        partition: int,
        offset: int,
        since_ns: int,
        records_max: int,
        bytes_max: int,
    ) -> tuple[bytes, int, int] | None:
        """Envelopes of a partition from ``offset`` on, the offset after what was looked at, and their records.

        ``footer`` is the file from ``footer_at`` on, ``data`` the file from ``at`` on: what
        ``locate`` named. Ends after ``records_max`` records (0: no bound) or about ``bytes_max`` bytes of
        envelopes, one record at least. Between ``offset`` and the returned offset the segment has no other record of the partition. Runs
        without the interpreter. Raises LogDamaged when the bytes are not those of the manifest.
        """
