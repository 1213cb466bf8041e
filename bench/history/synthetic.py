"""Encode the manifests of segments whose data does not exist. See docs/design/formats.md."""

import random
import struct
from collections.abc import Sequence

from xxhash import xxh3_64_intdigest

from sprawl.common.native_types import CloudSpan
from sprawl.limits import MIB
from sprawl.log.catalogue.manifest_records import SequenceRange

_VERSION = 2
_ROW_GROUP_BYTES = 4 * MIB
_FOOTER_BYTES_PER_GROUP = 1_500
_HEAD = struct.Struct("<IIQ")
_FIXED = struct.Struct("<Q32sQQQqqHHHHII")
_COVER = struct.Struct("<QQIH2x")
_GROUP = struct.Struct("<IIQQQQQq")
_RANGE = struct.Struct("<QQQQqqQqIHH4x")


def encode_manifest(
    key: str, part: tuple[int, int], covers: Sequence[SequenceRange], spans: Sequence[CloudSpan]
) -> bytes:
    """Describe a segment with incompressible ``spans``, each of which starts a row group."""
    draws, groups, ranges = random.Random(key), list[bytes](), list[bytes]()
    row, at = 0, 4
    for span in spans:
        place = span.topic_id, span.first, span.last, row
        totals = span.oldest_ns, span.newest_ns, span.log_bytes, 0, span.records
        ranges.append(_RANGE.pack(*place, *totals, span.partition, span.slot))
        row_bytes = span.log_bytes // span.records
        rows_max = _ROW_GROUP_BYTES // row_bytes
        for done in range(0, span.records, rows_max):
            rows = min(rows_max, span.records - done)
            length = rows * row_bytes + draws.randrange(1_000)
            elapsed_ns = (span.newest_ns - span.oldest_ns) * (done + rows) // span.records
            position = len(groups), rows, row, at, length
            contents = draws.getrandbits(64), span.first + done, span.oldest_ns + elapsed_ns
            groups.append(_GROUP.pack(*position, *contents))
            row, at = row + rows, at + length
    size = at + _FOOTER_BYTES_PER_GROUP * len(groups)
    times = min(span.oldest_ns for span in spans), max(span.newest_ns for span in spans)
    counts = len(covers), len(key), len(groups), len(ranges)
    file = size, draws.randbytes(32), at, draws.getrandbits(64), row
    packed = [_COVER.pack(first, last, epoch, slot) for slot, epoch, first, last in covers]
    fixed = _FIXED.pack(*file, *times, *part, *counts)
    body = b"".join([fixed, *packed, *groups, *ranges, key.encode()])
    return _HEAD.pack(_VERSION, _HEAD.size + len(body), xxh3_64_intdigest(body)) + body
