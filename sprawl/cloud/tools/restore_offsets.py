"""Undo the offset commits of the transactions that a restore from the bucket lacks or hides. No I/O."""

from collections.abc import Mapping
from typing import Final

from msgspec import msgpack

from sprawl.cloud.tools.restore_transactions import OffsetCommit, PartialTransactions
from sprawl.log.checkpoint.kinds import COMMITTED_OFFSET_KINDS
from sprawl.log.checkpoint.offset_history import HISTORY_KEY, ReplacedOffset, is_history_key
from sprawl.util.decoding import prepared

# A key starts with "/" and the slot.
_KIND_AT: Final = 3

_OffsetId = tuple[bytes, bytes]
"""The slot prefix of an offset's records, and the hash of its group and partition."""


def read_offset_history(records: Mapping[bytes, bytes]) -> dict[_OffsetId, list[OffsetCommit]]:
    """Return the transactional commits of each offset, oldest first."""
    history: dict[_OffsetId, list[OffsetCommit]] = {}
    for key in sorted(filter(is_history_key, records)):
        _, digest, marker_ns = HISTORY_KEY.unpack_from(key, _KIND_AT)
        one = msgpack.decode(records[key], type=prepared(ReplacedOffset))
        history.setdefault((key[:_KIND_AT], digest), []).append(
            OffsetCommit(
                one.producer_id, one.producer_epoch, one.started_ns, marker_ns, one.previous
            )
        )
    return history


def rewind_offsets(
    newest: Mapping[bytes, bytes], at_point: Mapping[bytes, bytes], hidden: PartialTransactions
) -> tuple[dict[bytes, bytes], int]:
    """Return the ``newest`` records with the offsets of the recovery point, and how many changed.

    ``at_point`` has the records of the metadata object, whose history was selected for that point.
    """
    records = {key: value for key, value in newest.items() if not is_history_key(key)}
    if (point_ns := hidden.recovery_point_ns) is None:
        return records, 0
    history, rewound_count = read_offset_history(at_point), 0
    for offset_id in history.keys() | read_offset_history(newest).keys():
        prefix, digest = offset_id
        keys = {kind: prefix + kind + digest for kind in COMMITTED_OFFSET_KINDS}
        if not (
            current := {kind: records.pop(key) for kind, key in keys.items() if key in records}
        ):
            continue  # A deleted offset stays deleted.
        late = [one for one in history.get(offset_id, ()) if one.marker_ns > point_ns]
        if late and hidden.has_earlier_marker(late[0]):
            del late[0]
        stored = {kind: at_point[key] for kind, key in keys.items() if key in at_point}
        restored = late[0].previous if late else stored
        records |= {keys[kind]: value for kind, value in restored.items()}
        rewound_count += restored != current
    return records, rewound_count
