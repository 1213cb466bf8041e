"""Store the offsets that transactions have committed for consumer groups, until their markers."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

import xxhash
from msgspec import Struct, msgpack

from sprawl.delivery.groups.writer import GroupWriter
from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.name_map import NameMap
from sprawl.errors import RateLimited
from sprawl.limits import TRANSACTION_PENDING_OFFSETS_MAX, TRANSACTIONS_STATE_BYTES_MAX
from sprawl.log.checkpoint.kinds import kind_code

_KEY_PREFIX: Final = kind_code("PENDING_OFFSET")


class PendingOffset(Struct, array_like=True, frozen=True, gc=False):
    """An offset that takes effect if its transaction commits. Field order is a stored format."""

    group: str
    producer_id: int
    producer_epoch: int
    topic: str
    topic_id: int
    partition: int
    offset: int
    metadata: str
    leader_epoch: int
    at_ns: int
    """Orders this offset among the other commits of its partition."""


_decoder: Final = msgpack.Decoder(PendingOffset)


class PendingOffsets:
    """The pending offsets of the groups that this node serves."""

    def __init__(self, writer: GroupWriter) -> None:
        self._write: Final = writer.write
        # By group, producer id and record key.
        self.names: Final[NameMap[dict[int, dict[bytes, PendingOffset]]]] = NameMap()
        self._count = 0
        self._metadata_bytes = 0

    def load(self, found: Mapping[bytes, bytes]) -> None:
        """Load the pending offsets among a slot's records."""
        for key in filter(is_pending_offset, found):
            if one := decode_or_log("pending offset", key, found[key], _decoder.decode):
                self._cache(one)

    def unload(self, group: str) -> None:
        """Drop a group's pending offsets from memory."""
        for producer_id in tuple(self.names.get(group, ())):
            self._uncache(group, producer_id)

    def of_group(self, group: str) -> Iterator[PendingOffset]:
        """Yield a group's pending offsets."""
        for offsets in self.names.get(group, {}).values():
            yield from offsets.values()

    def of_producer(self, group: str, producer_id: int) -> list[PendingOffset]:
        """Return the offsets of one transaction in a group."""
        return list(self.names.get(group, {}).get(producer_id, {}).values())

    def one_per_transaction(self) -> list[PendingOffset]:
        """Return an offset of each transaction in each group."""
        return [
            next(iter(offsets.values()))
            for by_producer in self.names.values()
            for offsets in by_producer.values()
        ]

    def add(self, group: str, offsets: Collection[PendingOffset]) -> None:
        """Append pending offsets. Raises RateLimited at the node's limits."""
        if (
            self._count + len(offsets) > TRANSACTION_PENDING_OFFSETS_MAX
            or self._metadata_bytes + _metadata_bytes(offsets) > TRANSACTIONS_STATE_BYTES_MAX
        ):
            raise RateLimited("open transactions have too many offsets on this node; end some")
        self._write(group, [(_key_of(one), msgpack.encode(one)) for one in offsets])
        for one in offsets:
            self._cache(one)

    def delete(self, group: str, producer_id: int) -> None:
        """Delete the offsets of one transaction in a group, if it has any."""
        if keys := self.names.get(group, {}).get(producer_id):
            self._write(group, [(key, None) for key in keys])
            self._uncache(group, producer_id)

    def delete_group(self, group: str) -> None:
        """Delete all pending offsets of a group."""
        for producer_id in tuple(self.names.get(group, ())):
            self.delete(group, producer_id)

    def _cache(self, pending: PendingOffset) -> None:
        if pending.group not in self.names:
            self.names[pending.group] = {}
        offsets = self.names[pending.group].setdefault(pending.producer_id, {})
        key = _key_of(pending)
        replaced = [offsets[key]] if key in offsets else []
        self._count += 1 - len(replaced)
        self._metadata_bytes += _metadata_bytes([pending]) - _metadata_bytes(replaced)
        offsets[key] = pending

    def _uncache(self, group: str, producer_id: int) -> None:
        offsets = self.names[group].pop(producer_id)
        self._count -= len(offsets)
        self._metadata_bytes -= _metadata_bytes(offsets.values())
        if not self.names[group]:
            del self.names[group]


def is_pending_offset(key: bytes) -> bool:
    """Return True if ``key`` belongs to the record of a pending offset."""
    return key[:1] == _KEY_PREFIX


def _metadata_bytes(offsets: Iterable[PendingOffset]) -> int:
    return sum(len(one.metadata.encode()) for one in offsets)


def _key_of(pending: PendingOffset) -> bytes:
    identity = pending.group, pending.producer_id, pending.topic, pending.partition
    return _KEY_PREFIX + xxhash.xxh3_128_digest(msgpack.encode(identity))
