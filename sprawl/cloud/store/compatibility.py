"""Detect a bucket that a later release has written, so that no reader uses only a part of it.

A cluster records its feature level in the history marker before it uploads anything at that level.
Readers also reject the keys, versions, fields and record kinds that they do not know. Unlike
corruption, none of these can be skipped. See docs/design/formats.md, Bucket compatibility.
"""

import re
import struct
from collections.abc import Collection, Iterable
from typing import Final

import xxhash

from sprawl._native import SegmentManifest, __version__
from sprawl.common.features import IMPLIED_LEVEL, SUPPORTED_FEATURE_LEVEL
from sprawl.errors import BucketTooNew
from sprawl.log.checkpoint.kinds import kind_of

UNMARKED_LEVEL: Final = IMPLIED_LEVEL
"""The level of a bucket whose marker has none, which is that of 0.5.0."""

_MANIFEST_VERSION: Final = 3
# A manifest starts with its version, its length and the checksum of the rest.
_MANIFEST_HEADER: Final = struct.Struct("<IIQ")
_BUILD_NAME: Final = re.compile(r"[0-9a-f]{32}")
_ADVICE: Final = "use the version of Sprawl that wrote it, or a later one"


def too_new_error(key: str, found: str) -> BucketTooNew:
    """Return the error for the object at ``key``. ``found`` describes what is unknown in it."""
    return BucketTooNew(
        f"the bucket is too new for Sprawl {__version__}: {key} has {found}; {_ADVICE}"
    )


def require_supported_level(level: int) -> None:
    """Raise BucketTooNew if a bucket's feature level is above this version's."""
    if level > SUPPORTED_FEATURE_LEVEL:
        raise BucketTooNew(
            f"the bucket is too new for Sprawl {__version__}: it requires feature level {level}, "
            f"and this version supports up to {SUPPORTED_FEATURE_LEVEL}; {_ADVICE}"
        )


def require_known_fields(
    key: str, fields: dict[str, object], version: int, known: Collection[str]
) -> None:
    """Raise BucketTooNew if a decoded object has a version above ``version``, or an unknown field."""
    if isinstance(found := fields.get("version"), int) and found > version:
        raise too_new_error(key, f"format version {found}")
    if unknown := fields.keys() - set(known):
        raise too_new_error(key, f'the unknown field "{min(unknown)}"')


def require_known_kinds(key: str, record_keys: Iterable[bytes]) -> None:
    """Raise BucketTooNew unless all subscription records of an object have declared kinds."""
    for record_key in record_keys:
        if kind_of(record_key) is None:
            raise too_new_error(key, f"a record of an unknown kind (key {record_key[:32].hex()})")


def require_foreign(key: str) -> None:
    """Raise BucketTooNew if an unrecognized key is named after a build, as only Sprawl's are."""
    if _BUILD_NAME.match(key.rpartition("/")[2]):
        raise unknown_object_error(key)


def unknown_object_error(key: str) -> BucketTooNew:
    """Return the error for an object or folder among Sprawl's that this version never writes."""
    return BucketTooNew(
        f"the bucket is too new for Sprawl {__version__}: {key} is an unknown kind of object; "
        f"{_ADVICE}, or move it away if another program created it"
    )


def parse_manifest(key: str, data: bytes) -> SegmentManifest:
    """Parse the manifest at ``key``. Raise BucketTooNew, or LogDamaged if it is corrupt."""
    if len(data) >= _MANIFEST_HEADER.size:
        version, length, checksum = _MANIFEST_HEADER.unpack_from(data)
        if (
            version > _MANIFEST_VERSION
            and length == len(data)
            and checksum == xxhash.xxh3_64_intdigest(data[_MANIFEST_HEADER.size :])
        ):
            raise too_new_error(key, f"manifest version {version}")
    return SegmentManifest(data)
