"""Search a directory bucket for payloads, without Sprawl's own readers."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import cramjam

_ZSTD_MAGIC = re.compile(re.escape(b"\x28\xb5\x2f\xfd"))
_RLE_BLOCK = 1


def cluster_objects(bucket: Path, pattern: str = "**/*") -> list[Path]:
    """Return the objects that match ``pattern`` under a cluster's prefix, except the trash."""
    paths = sorted(bucket.glob(f"*/sprawl/*/{pattern}"))
    return [path for path in paths if path.is_file() and "trash" not in path.parts]


def find_payloads(paths: Iterable[Path], payloads: Iterable[str]) -> dict[str, Path]:
    """Map each of ``payloads`` that is in one of the files, possibly compressed, to that file."""
    wanted, found = {one.encode() for one in payloads}, {}
    for path in paths:
        data = path.read_bytes()
        # Parquet stores a value after its length, which keeps "m1" from matching "m10".
        text = b"".join([data, *_decompress_frames(data)])
        found |= {
            one.decode(): path for one in wanted if len(one).to_bytes(4, "little") + one in text
        }
    return found


def _decompress_frames(data: bytes) -> Iterator[bytes]:
    for match in _ZSTD_MAGIC.finditer(data):
        # Stored bytes can look like the start of a frame.
        with suppress(cramjam.DecompressionError, IndexError):
            yield bytes(
                cramjam.zstd.decompress(data[match.start() : _frame_end(data, match.end())])
            )


def _frame_end(data: bytes, at: int) -> int:
    """Return the end of the zstd frame whose header starts at ``at`` (RFC 8878, section 3.1.1)."""
    flags = data[at]
    is_single_segment = flags >> 5 & 1
    at += 2 - is_single_segment + (0, 1, 2, 4)[flags & 3] + (is_single_segment, 2, 4, 8)[flags >> 6]
    while True:
        header = data[at] | data[at + 1] << 8 | data[at + 2] << 16
        at += 3 + (1 if header >> 1 & 3 == _RLE_BLOCK else header >> 3)
        if header & 1:
            return at + (flags & 4)
