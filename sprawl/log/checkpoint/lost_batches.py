"""The corrupt batches that uploads have omitted, as records of ``$sys.subscriptions``.

Compaction and expiry also leave offsets without a row, so only these records identify a loss.
"""

import struct
from typing import Final, NamedTuple

from sprawl.common.native_types import ReadRequest
from sprawl.log.checkpoint.kinds import kind_code
from sprawl.log.checkpoint.records import SUBSCRIPTION_STATE, slot_state_prefix, used_slots
from sprawl.log.store.state_store import StateStore

_KIND: Final = kind_code("LOST_BATCH")
# "/", the slot, the kind, the topic id, the partition and the end offset.
_KEY: Final = struct.Struct(">cHc8xQHQ")
_END_BYTES: Final = 8
# The first offset and the append time.
_VALUE: Final = struct.Struct("<Qq")


class LostBatch(NamedTuple):
    """The offsets ``[first, end)`` of a batch that no replica had intact when it was uploaded."""

    slot: int
    topic_id: int
    partition: int
    first: int
    end: int
    append_ns: int

    def encode(self) -> tuple[bytes, bytes]:
        """Return the record's key and value."""
        key = _KEY.pack(b"/", self.slot, _KIND, self.topic_id, self.partition, self.end)
        return key, _VALUE.pack(self.first, self.append_ns)


def load_lost_batches(store: StateStore) -> list[LostBatch]:
    """Return the checkpointed records of all slots. Blocks."""
    prefixes = [slot_state_prefix(slot) + _KIND for slot in used_slots(store)]
    with store.view() as view:
        names = [name for prefix in prefixes for name in view.keys(prefix)]
        return [_decode(name, bytes(value)) for name in names if (value := view.get(name))]


def find_lost_batch(store: StateStore, slot: int, request: ReadRequest) -> LostBatch | None:
    """Return the first lost batch that a read would reach. Blocks."""
    offset = request.offset
    with store.view() as view:
        while offset < request.end:
            name = SUBSCRIPTION_STATE + _KEY.pack(
                b"/", slot, _KIND, request.topic_id, request.partition, offset + 1
            )
            if (found := view.seek_ge(name, name[:-_END_BYTES])) is None:
                break
            batch = _decode(found[0], bytes(found[1]))
            if batch.first < request.end and batch.append_ns >= request.since_ns:
                return batch
            offset = batch.end
    return None


def _decode(name: bytes, value: bytes) -> LostBatch:
    _, slot, _, topic_id, partition, end = _KEY.unpack_from(name, len(SUBSCRIPTION_STATE))
    first, append_ns = _VALUE.unpack(value)
    return LostBatch(slot, topic_id, partition, first, end, append_ns)
