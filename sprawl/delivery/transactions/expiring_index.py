"""An append-only index of 16-byte entries that expire in order, stored in the slots' records.

There is one list per slot, credential and retention time. A list is stored in chunks of a few
entries. An append rewrites only the last chunk, and one tombstone deletes a whole chunk, so the log
has far fewer live records than entries.
"""

from array import array
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

from msgspec import msgpack

from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.records import Records
from sprawl.limits import SLOTS_COUNT
from sprawl.log.checkpoint.transaction_keys import CHUNK_KEY, IndexChunk, decode_chunk
from sprawl.system.clock import SECOND_NS

ENTRY_BYTES: Final = 16

_CHUNK_BYTES_MAX: Final = 16 * ENTRY_BYTES
# A chunk takes entries for this fraction of their retention, which bounds how late they expire.
_CHUNK_AGE_DIVISOR: Final = 2

Record = tuple[bytes, bytes | None]
"""A key without its slot prefix, and a value. None is a tombstone."""

IsExpired = Callable[[int, int], bool]
"""Tells whether something that was written at a time in ns has outlived a retention in seconds."""


class Scope(NamedTuple):
    """Identifies one list."""

    slot: int
    owner: str
    retention_s: int


class _List:
    """The entries of one scope, oldest first, and three columns with a row per chunk."""

    __slots__ = ("created_ns", "entries", "scope_hash", "sizes", "updated_ns")

    def __init__(self, scope: Scope) -> None:
        self.scope_hash: Final = blake2b(msgpack.encode(scope), digest_size=8).digest()
        self.entries: Final = bytearray()
        self.created_ns: Final = array("q")
        self.updated_ns: Final = array("q")
        self.sizes: Final = array("H")

    def add_chunk(self, created_ns: int, updated_ns: int, entries: bytes) -> None:
        self.created_ns.append(created_ns)
        self.updated_ns.append(updated_ns)
        self.sizes.append(len(entries))
        self.entries.extend(entries)

    def remove_first_chunk(self) -> None:
        del self.entries[: self.sizes[0]], self.created_ns[0], self.updated_ns[0], self.sizes[0]


class ExpiringIndex:
    """The lists of the slots that this node serves. They may have entries that are not durable yet.

    ``kind`` is the first byte of the records' keys. ``weigh`` returns what concatenated entries add
    to their credential's ``usage``.
    """

    def __init__(self, records: Records, kind: bytes, weigh: Callable[[bytes], int]) -> None:
        self.usage: Final = Counter[str]()
        self._records: Final = records
        self._kind: Final = kind
        self._weigh: Final = weigh
        # By slot and credential, and then by retention.
        self._lists: Final[dict[tuple[int, str], dict[int, _List]]] = {}

    def load(self, found: Mapping[bytes, bytes]) -> None:
        """Load the chunks among the records of newly acquired slots."""
        for key in sorted(key for key in found if key[:1] == self._kind):
            if (chunk := decode_or_log("transaction index", key, found[key], _read_chunk)) is None:
                continue
            self._list_of(Scope(chunk.slot, chunk.owner, chunk.retention_s)).add_chunk(
                CHUNK_KEY.unpack(key)[1], chunk.updated_ns, chunk.entries
            )
            self.usage[chunk.owner] += self._weigh(chunk.entries)

    def unload(self, slots: Collection[int]) -> None:
        """Unload the lists of slots that moved to another node."""
        for slot, owner in [key for key in self._lists if key[0] in slots]:
            for one in self._lists.pop((slot, owner)).values():
                self._release(owner, bytes(one.entries))

    def scopes(self) -> list[Scope]:
        """Return the scope of every list."""
        return [Scope(*key, retention_s) for key, of in self._lists.items() for retention_s in of]

    def find_latest(self, slot: int, owner: str, prefix: bytes) -> list[bytes]:
        """Return the latest entry with a prefix in each of a credential's lists in a slot."""
        found = []
        for one in self._lists.get((slot, owner), {}).values():
            at = one.entries.rfind(prefix)
            while at > 0 and at % ENTRY_BYTES:
                at = one.entries.rfind(prefix, 0, at + len(prefix) - 1)
            if at >= 0:
                found.append(bytes(one.entries[at : at + ENTRY_BYTES]))
        return found

    def append(
        self, scope: Scope, entry: bytes, now_ns: int, other_records: Sequence[Record] = ()
    ) -> None:
        """Append an entry, and then ``other_records``. Raises if the slot takes no writes."""
        assert len(entry) == ENTRY_BYTES, entry
        slot, owner, retention_s = scope
        known = self._lists.get((slot, owner), {}).get(retention_s)
        one = known or _List(scope)
        extends_chunk = (
            known is not None
            and one.sizes[-1] < _CHUNK_BYTES_MAX
            and now_ns - one.created_ns[-1] < retention_s * SECOND_NS // _CHUNK_AGE_DIVISOR
        )
        if extends_chunk:
            created_ns, entries = one.created_ns[-1], bytes(one.entries[-one.sizes[-1] :]) + entry
            now_ns = max(now_ns, one.updated_ns[-1])
        else:
            # The keys must sort in list order, even if the previous leader's clock was ahead.
            now_ns = now_ns if known is None else max(now_ns, one.updated_ns[-1] + 1)
            created_ns, entries = now_ns, entry
        key = CHUNK_KEY.pack(self._kind, created_ns, one.scope_hash)
        value = msgpack.encode(IndexChunk(slot, owner, retention_s, now_ns, entries))
        self._records.write_all(slot, [(key, value), *other_records])
        if extends_chunk:
            one.entries.extend(entry)
            one.updated_ns[-1], one.sizes[-1] = now_ns, len(entries)
        else:
            one.add_chunk(created_ns, now_ns, entry)
            self._lists.setdefault((slot, owner), {})[retention_s] = one
        self.usage[owner] += self._weigh(entry)

    def delete_expired(
        self,
        scope: Scope,
        is_expired: IsExpired,
        keys_of: Callable[[bytes], list[bytes]] = lambda _: [],
    ) -> list[bytes]:
        """Delete a list's expired chunks, and return the keys of the other deleted records.

        ``keys_of`` returns the keys of the records that belong to a chunk's entries.
        """
        slot, owner, retention_s = scope
        lists, deleted = self._lists.get((slot, owner), {}), []
        while (one := lists.get(retention_s)) and is_expired(one.updated_ns[0], retention_s):
            entries = bytes(one.entries[: one.sizes[0]])
            keys = keys_of(entries)
            chunk_key = CHUNK_KEY.pack(self._kind, one.created_ns[0], one.scope_hash)
            self._records.write_all(slot, [(key, None) for key in (*keys, chunk_key)])
            deleted += keys
            one.remove_first_chunk()
            self._release(owner, entries)
            if not one.sizes:
                del lists[retention_s]
        if not lists:
            self._lists.pop((slot, owner), None)
        return deleted

    def _list_of(self, scope: Scope) -> _List:
        lists = self._lists.setdefault((scope.slot, scope.owner), {})
        if scope.retention_s not in lists:
            lists[scope.retention_s] = _List(scope)
        return lists[scope.retention_s]

    def _release(self, owner: str, entries: bytes) -> None:
        self.usage[owner] -= self._weigh(entries)
        if not self.usage[owner]:
            del self.usage[owner]


def _read_chunk(value: bytes) -> IndexChunk:
    chunk = decode_chunk(value)
    if len(chunk.entries) % ENTRY_BYTES:
        raise ValueError(f"{len(chunk.entries)} bytes are not a whole number of entries")
    if not (0 <= chunk.slot < SLOTS_COUNT and 0 <= chunk.updated_ns < 1 << 63):
        raise ValueError(f"slot {chunk.slot} or time {chunk.updated_ns} is out of range")
    return chunk
