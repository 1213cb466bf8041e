"""Encode ``$sys.manifest`` records, and convert them to state records.

A manifest part is the share of a segment's manifest that belongs to one slot. A build is the upload
of one window, and a revision is a copy of a segment with fewer rows. Backups and restores hold
parts as ``cold:`` records, which a node moves into its catalogue at startup.

| state | key | value |
|---|---|---|
| ``cold:`` | slot u16, last slot sequence u64, segment u16, part u16 | end of its window u64le, part |
| ``cover:`` | slot u16 | slot sequence up to which everything is in the cloud |
| ``owner`` | | ``OwnerRecord`` as JSON |
| ``build`` | | space-separated names of the builds that some slots have yet to commit |
"""

import re
import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import groupby
from typing import Final

import msgspec

from sprawl._native import SegmentManifest, state_entries
from sprawl.errors import LogDamaged
from sprawl.limits import MANIFEST_PART_BYTES
from sprawl.log.store.state_store import StateStore, encode_counter

MANIFEST_STATE: Final = b"cold:"
WATERMARK_STATE: Final = b"cover:"

BUILD_KEY: Final = b"build"
"""Record key and state key of the name of the upload that is being committed."""

OWNER_KEY: Final = b"owner"
"""Key of the record in slot 0 of ``$sys.manifest``, and of the state derived from it."""

MANIFEST_PART_KEY: Final = struct.Struct(">HQHH")
"""Key of a manifest record: slot, last uploaded sequence, segment number, part number."""

SLOT_KEY: Final = struct.Struct(">H")
_LSN_STRUCT: Final = struct.Struct("<Q")

SequenceRange = tuple[int, int, int, int]
"""Slot, highest epoch, first and last slot sequence."""

Record = tuple[bytes, bytes]
"""Key and value of a record of ``$sys.manifest``."""

SlotSequence = tuple[int, int]
"""Slot and slot sequence."""

# Follows the part number of a compacted segment: a counter, then a time that makes it unique.
_KEY_REVISION_REGEX: Final = re.compile(
    r"r(?<=-\d{4}r)([0-9a-f]{8})[0-9a-f]{16}(?=(?:\.parquet)?$)"
)


# The segment number in the keys of a replacement's records. They have the form of part keys.
_REPLACEMENT_SEGMENT: Final = 0xFFFF


class Replacement(msgspec.Struct, array_like=True):
    """The result of a merge in one slot: the inputs' original keys, and the outputs' parts."""

    input_keys: list[str]
    parts: list[Record]


_decode_replacement: Final = msgspec.msgpack.Decoder(Replacement).decode


def replacement_records(
    slot: int, merged_ns: int, input_keys: Iterable[str], parts: Iterable[Record]
) -> list[Record]:
    """Encode a replacement. Append its records together.

    ``merged_ns`` must differ between merges, and no key of ``parts`` may have been used before.
    """
    data = msgspec.msgpack.encode(Replacement(list(map(original_key, input_keys)), list(parts)))
    return [
        (
            MANIFEST_PART_KEY.pack(slot, merged_ns, _REPLACEMENT_SEGMENT, number),
            data[at : at + MANIFEST_PART_BYTES],
        )
        for number, at in enumerate(range(0, len(data), MANIFEST_PART_BYTES))
    ]


def is_replacement(key: bytes) -> bool:
    """Return whether a key of the size of a part key belongs to a replacement."""
    return bool(MANIFEST_PART_KEY.unpack(key)[2] == _REPLACEMENT_SEGMENT)


def decode_replacements(records: Mapping[bytes, bytes]) -> list[Replacement]:
    """Reassemble the output of ``replacement_records``. Raises LogDamaged."""
    try:
        return [
            _decode_replacement(b"".join(records[key] for key in keys))
            for _, keys in groupby(sorted(records), segment_prefix)
        ]
    except msgspec.MsgspecError as error:
        raise LogDamaged(f"invalid segment replacement record: {error}") from error


def segment_prefix(key: bytes) -> bytes:
    """Return the prefix that a part key shares with the segment's other parts in the slot."""
    return key[:-2]


def original_key(key: str) -> str:
    """Return the key that a segment or manifest had before compaction."""
    return _KEY_REVISION_REGEX.sub("", key)


def next_revision_key(key: str, now_ns: int) -> str:
    """Return a key for a compacted copy of the segment ``key``. It sorts after ``key``."""
    match = _KEY_REVISION_REGEX.search(key)
    number = 1 if match is None else int(match[1], 16) + 1
    return f"{original_key(key).removesuffix('.parquet')}r{number:08x}{now_ns:016x}.parquet"


def slot_records(
    covers: Iterable[SequenceRange], manifests: Iterable[SegmentManifest]
) -> list[tuple[int, list[Record]]]:
    """Build the ``$sys.manifest`` records that commit an upload, as (slot, records) pairs.

    ``covers`` gives the uploaded sequence range of each slot. A slot's list holds its parts of the
    segment manifests, followed by a record of its last uploaded sequence.
    """
    last = {slot: sequence for slot, _, _, sequence in covers}
    records: dict[int, list[Record]] = {slot: [] for slot in sorted(last)}
    for manifest in manifests:
        for slot, parts in manifest.slots(MANIFEST_PART_BYTES):
            records[slot] += [
                (MANIFEST_PART_KEY.pack(slot, last[slot], manifest.part[0], number), part)
                for number, part in enumerate(parts)
            ]
    for slot, of_slot in records.items():
        of_slot.append((SLOT_KEY.pack(slot), encode_counter(last[slot])))
    return list(records.items())


def manifest_records(value: bytes) -> list[Record]:
    """Extract the ``$sys.manifest`` records from one value of a sealed log window's index.

    ``value`` is from the state section, which holds the records of the internal topics.
    """
    return [
        (key, state)
        for key, state in state_entries(value)
        if state is not None
        and (key in (BUILD_KEY, OWNER_KEY) or len(key) in (SLOT_KEY.size, MANIFEST_PART_KEY.size))
    ]


def removed_parts(value: bytes) -> list[bytes]:
    """Return the keys of the manifest parts that have tombstones in ``value``.

    ``value`` is from a log window index's state section, which holds internal topic records.
    """
    return [
        key
        for key, state in state_entries(value)
        if state is None and len(key) == MANIFEST_PART_KEY.size
    ]


def states_of_records(records: Iterable[Record], end_lsn: int) -> dict[bytes, bytes]:
    """Convert ``$sys.manifest`` records to key-value pairs for the store's state database.

    ``end_lsn`` is the end of the local log window that holds the uploaded data, or 0 if deleted.
    """
    states: dict[bytes, bytes] = {}
    for key, value in records:
        if len(key) == MANIFEST_PART_KEY.size:
            states[MANIFEST_STATE + key] = _LSN_STRUCT.pack(end_lsn) + value
        elif len(key) == SLOT_KEY.size:
            states[WATERMARK_STATE + key] = value
        else:
            states[key] = value
    return states


def decode_manifest_state(name: bytes, value: bytes) -> tuple[int, bytes]:
    """Return the window end and the encoded manifest part in a state record."""
    if len(name) != len(MANIFEST_STATE) + MANIFEST_PART_KEY.size or len(value) < _LSN_STRUCT.size:
        raise LogDamaged(f"state {name!r} of the log is not a valid manifest record")
    return _LSN_STRUCT.unpack_from(value)[0], value[_LSN_STRUCT.size :]


def manifest_states(store: StateStore, prefix: bytes = b"") -> Iterator[SegmentManifest]:
    """Yield the parts in the ``cold:`` records whose part keys start with ``prefix``."""
    for name, value in store.items(MANIFEST_STATE + prefix):
        yield SegmentManifest(decode_manifest_state(name, value)[1])


def is_revision(part: bytes) -> bool:
    """Return True if a manifest part belongs to a compacted segment."""
    key = SegmentManifest(part).key
    return original_key(key) != key


def window_ends(
    sequences: Collection[SlotSequence],
    last_deleted: Callable[[int], int],
    windows: Iterable[tuple[int, Mapping[int, int]]],
) -> dict[SlotSequence, int]:
    """Map each (slot, sequence) to the end of the log window that holds it, or 0 if none does.

    ``last_deleted`` returns a slot's last deleted sequence. ``windows`` yields each window's end
    and last sequences by slot, oldest first, and is consumed only as far as needed.
    """
    ends = dict.fromkeys(sequences, 0)
    left = {(slot, sequence) for slot, sequence in sequences if last_deleted(slot) < sequence}
    if left:
        for end_lsn, newest in windows:
            here = {(slot, sequence) for slot, sequence in left if newest.get(slot, -1) >= sequence}
            ends |= dict.fromkeys(here, end_lsn)
            left -= here
            if not left:
                break
    return ends
