"""Object key layout of a bucket.

A segment's key is derived from the log ranges it contains. Segments are under ``data/``. Internal
objects are under ``_sprawl/``, which query engines ignore. See docs/design/formats.md.
"""

import re
import secrets
import struct
from collections.abc import Iterable, Iterator
from typing import Final

import xxhash

from sprawl.errors import ObjectDamaged

ROOT_PREFIX: Final = "sprawl/"
"""The prefix of every key that Sprawl writes."""

HISTORY_KEY: Final = "_sprawl/history"
"""The marker that identifies the log owning a cluster's prefix."""

METADATA_KEY: Final = "_sprawl/metadata"
"""The topics, offsets and subscriptions that the segments do not describe."""

SUBSCRIPTIONS_KEY: Final = "_sprawl/subscriptions"
"""The progress of subscriptions and consumer groups at the time of the latest build."""

MERGE_PROGRESS_KEY: Final = "_sprawl/merge-progress"
"""The days that have nothing left to merge."""

LIVE_TOPICS_KEY: Final = "_sprawl/live-topics"
"""The readable topics and their log start offsets, for other SQL engines. Sprawl never reads it."""

DATA_PREFIX: Final = "data/"
MANIFESTS_PREFIX: Final = "_sprawl/manifest/"
TOPICS_PREFIX: Final = "_sprawl/topics/"
RECEIPTS_PREFIX: Final = "_sprawl/receipts/"
INVENTORY_PREFIX: Final = "_sprawl/inventory/"
TRASH_PREFIX: Final = "_sprawl/trash/"
OWNER_PREFIX: Final = "_sprawl/owner/"
OWNER_LIVENESS_PROBE_KEY: Final = OWNER_PREFIX + "probe"
CONDITIONAL_PUT_KEY: Final = OWNER_PREFIX + "conditional-put"
MERGED_BUILD_PREFIX: Final = "f" * 12

INTERNAL_PREFIX: Final = "_sprawl/"
INTERNAL_NAMES: Final = frozenset(
    {
        HISTORY_KEY,
        METADATA_KEY,
        SUBSCRIPTIONS_KEY,
        MERGE_PROGRESS_KEY,
        LIVE_TOPICS_KEY,
        MANIFESTS_PREFIX,
        TOPICS_PREFIX,
        RECEIPTS_PREFIX,
        INVENTORY_PREFIX,
        TRASH_PREFIX,
        OWNER_PREFIX,
    }
)
"""The objects and folders directly under ``INTERNAL_PREFIX``. The tools reject any other."""

_SEGMENT_KEY: Final = re.compile(
    r"data/(?P<day>day=\d{4}-\d\d-\d\d)/(?P<cover>[0-9a-f]{32})-"
    r"(?P<part>\d{4}(?:r[0-9a-f]{24})?)\.parquet"
)
_BUILD_OBJECT_KEY: Final = re.compile(
    r"(?:data|_sprawl/manifest|_sprawl/topics)/day=(?P<day>\d{4}-\d\d-\d\d)/"
    r"(?P<name>[0-9a-f]{32}(?:-\d{4}(?:r[0-9a-f]{24})?)?)(?:\.parquet)?"
)
_MERGED_BUILD_NAME: Final = re.compile(MERGED_BUILD_PREFIX + r"(\d{4})[0-9a-f]{16}")
_RECEIPTS_KEY: Final = re.compile(RECEIPTS_PREFIX + r"[0-9a-f]{32}/(\d{20})-[0-9a-f]{32}")
_LENGTH_PREFIX_STRUCT: Final = struct.Struct("<I")


def cluster_prefix(cluster_id: str) -> str:
    """Return a cluster's key prefix. Several clusters can share a bucket."""
    return f"{ROOT_PREFIX}{cluster_id}/"


def cluster_id_of(prefix: str) -> str:
    """Undo ``cluster_prefix``."""
    return prefix.removeprefix(ROOT_PREFIX).removesuffix("/")


def segment_name(key: str) -> str:
    """Return a segment key's file name without its extension: ``{build}-{part}``."""
    match = _parse_segment_key(key)
    return f"{match['cover']}-{match['part']}"


def build_name(key: str) -> str:
    """Extract from a segment key the hex name shared by all objects of the same upload."""
    return _parse_segment_key(key)["cover"]


def part_number(key: str) -> int:
    """Return the number that a segment has within its build."""
    return int(_parse_segment_key(key)["part"].partition("r")[0])


def object_name(key: str) -> str:
    """Return the file name, without extension, of a segment, manifest or topics object.

    That is ``{build}-{part}`` or ``{build}``. Return "" for any other key.
    """
    match = _BUILD_OBJECT_KEY.fullmatch(key)
    return "" if match is None else match["name"]


def object_day(key: str) -> str:
    """Return the ``YYYY-MM-DD`` date in a segment, manifest or topics key, or "" for others."""
    match = _BUILD_OBJECT_KEY.fullmatch(key)
    return "" if match is None else match["day"]


def days_by_name(keys: Iterable[str]) -> dict[str, str]:
    """Map the name of each segment, manifest or topics object among ``keys`` to its day."""
    return {name: object_day(key) for key in keys if (name := object_name(key))}


def manifest_key(key: str) -> str:
    """Return the key of the manifest for a segment key."""
    match = _parse_segment_key(key)
    return f"{MANIFESTS_PREFIX}{match['day']}/{match['cover']}-{match['part']}"


def new_merged_build_name(first_part: int) -> str:
    """Return a unique name for the output of a merge, whose part numbers start at ``first_part``."""
    assert first_part > 0, "the merge record takes the place of part 0"
    return f"{MERGED_BUILD_PREFIX}{first_part:04}{secrets.token_hex(8)}"


def first_part(build: str) -> int:
    """Return a build's lowest part number. It is 0 unless the build is the output of a merge."""
    match = _MERGED_BUILD_NAME.fullmatch(build)
    return 0 if match is None else int(match[1])


def merge_record_key(day: str, build: str) -> str:
    """Return the key of the record that exists while a merge into ``build`` is being committed."""
    return f"{MANIFESTS_PREFIX}day={day}/{build}-0000"


def is_merge_record_key(key: str) -> bool:
    """Return whether a key is that of a merge record, which is listed among the manifests."""
    build, _, part = object_name(key).partition("-")
    return key.startswith(MANIFESTS_PREFIX) and part == "0000" and first_part(build) > 0


def trash_key(key: str) -> str:
    """Return an object's key in the trash. A glob for Parquet files does not match it."""
    return TRASH_PREFIX + key.removesuffix(".parquet")


def locate_objects(keys: Iterable[str]) -> dict[str, str]:
    """Map the usual key of each listed object to its current one, which may be in the trash."""
    located: dict[str, str] = {}
    for key in keys:
        if (usual := key.removeprefix(TRASH_PREFIX)) == key:
            located[key] = key
        else:
            located.setdefault(usual + (".parquet" if usual.startswith(DATA_PREFIX) else ""), key)
    return located


def topics_key(key: str) -> str:
    """Return the key of the topic configurations that were uploaded with the segment ``key``."""
    match = _parse_segment_key(key)
    return f"{TOPICS_PREFIX}{match['day']}/{match['cover']}"


def receipts_key(history: str, expiry_ns: int, sha256: bytes) -> str:
    """Return the key of an object whose reservations and receipts all expire by ``expiry_ns``."""
    return f"{RECEIPTS_PREFIX}{history}/{expiry_ns:020}-{sha256[:16].hex()}"


def receipts_expiry_ns(key: str) -> int:
    """Return the expiry time in the key of a receipts object, or 0 for any other key."""
    match = _RECEIPTS_KEY.fullmatch(key)
    return 0 if match is None else int(match[1])


def add_checksum(body: bytes) -> bytes:
    """Prepend a line with the XXH3-64 of ``body``."""
    return xxhash.xxh3_64_hexdigest(body).encode() + b"\n" + body


def strip_checksum(data: bytes) -> bytes | None:
    """Undo ``add_checksum``. Return None if the checksum does not match."""
    body = data.partition(b"\n")[2]
    return body if add_checksum(body) == data else None


def pack_values(values: Iterable[bytes]) -> bytes:
    """Concatenate values, each prefixed with its length."""
    return b"".join(_LENGTH_PREFIX_STRUCT.pack(len(value)) + value for value in values)


def unpack_values(data: bytes) -> Iterator[bytes]:
    """Decode the output of ``pack_values``. Raises ObjectDamaged if it is truncated."""
    at = 0
    while at < len(data):
        end = at + _LENGTH_PREFIX_STRUCT.size
        if end <= len(data):
            end += _LENGTH_PREFIX_STRUCT.unpack_from(data, at)[0]
        if end > len(data):
            raise ObjectDamaged(f"truncated value at byte {at} of {len(data)}")
        yield data[at + _LENGTH_PREFIX_STRUCT.size : end]
        at = end


def _parse_segment_key(key: str) -> re.Match[str]:
    match = _SEGMENT_KEY.fullmatch(key)
    if match is None:
        raise ObjectDamaged(f"{key!r} is not a segment key")
    return match
