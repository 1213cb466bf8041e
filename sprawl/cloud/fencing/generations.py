"""The bucket's half of the fencing protocol: a sequence of create-only generation objects.

Creating generation n + 1 is a compare-and-swap: of two clusters that have read generation n, only
one succeeds. See docs/design/cloud.md, Ownership.
"""

import asyncio
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
import xxhash

from sprawl.cloud.store.layout import OWNER_PREFIX, add_checksum, strip_checksum
from sprawl.cloud.store.prefix import Prefix
from sprawl.system import portable
from sprawl.util.decoding import prepared

# Older generations stay for a while so that a delayed attempt to create one still conflicts.
_GENERATIONS_KEPT: Final = 8

Location = tuple[str, str]
"""Digests of a data directory (path and inode) and of its mount (boot id and device)."""


class Generation(msgspec.Struct, frozen=True):
    """A numbered, create-only object that records which process last wrote to a prefix.

    ``history`` is the id of the writer's log, or empty if the object is corrupt.
    """

    number: int
    history: str = ""
    writer: str = ""
    """Random id of the writing process; empty in the first generation of a history."""
    location: Location = ("", "")
    disposable: dict[str, int] = {}
    """Names of uncommitted uploads and released segments, with the time they were added."""
    days: dict[str, str] = {}
    """The day in the keys of each of those names. Releases before 0.5.0 omit it."""
    feature_level: int = 0
    """A copy of the history marker's level. Releases before 0.6.0 omit it."""


def locate(directory: Path) -> Location:
    """Identify a data directory. Two running nodes never have the same location."""
    status = directory.stat()
    return (
        xxhash.xxh3_64_hexdigest(os.fsencode(f"{directory.resolve()} {status.st_ino}")),
        xxhash.xxh3_64_hexdigest(f"{portable.boot_id()} {status.st_dev}".encode()),
    )


async def read_latest(prefix: Prefix, hints: Iterable[int]) -> Generation | None:
    """Return the prefix's newest fencing generation, or None if it has none.

    ``hints`` are likely generation numbers, which save a listing.
    """
    numbers = sorted(set(hints))
    latest = None
    if numbers:
        # Generations are created and deleted in order, so these reads may finish in either order.
        newest = numbers.pop()
        found, successor = await asyncio.gather(_read(prefix, newest), _read(prefix, newest + 1))
        if found is not None and successor is None:
            return found
        latest = successor or await _first_existing(prefix, numbers)
    if latest is None:
        latest = await _first_existing(prefix, await _list_generation_numbers(prefix))
    # Listings can be stale, so only a failed read proves that there is no successor.
    while latest is not None and (successor := await _read(prefix, latest.number + 1)):
        latest = successor
    return latest


async def create(prefix: Prefix, generation: Generation) -> None:
    """Store a fencing generation. Raises ObjectExists if another writer took its number."""
    if generation.number >= _GENERATIONS_KEPT:
        # Deleting first keeps the sequence free of holes, which would stop ``read_latest`` early.
        await prefix.delete(_key(generation.number - _GENERATIONS_KEPT))
    body = msgspec.json.encode(generation)
    await prefix.put(_key(generation.number), add_checksum(body), create_only=True)


async def _first_existing(prefix: Prefix, numbers: Iterable[int]) -> Generation | None:
    for number in sorted(set(numbers), reverse=True):
        if found := await _read(prefix, number):
            return found
    return None


async def _list_generation_numbers(prefix: Prefix) -> list[int]:
    names = (info.key.removeprefix(OWNER_PREFIX) for info in await prefix.objects(OWNER_PREFIX))
    return [int(name) for name in names if name.isdecimal()]


async def _read(prefix: Prefix, number: int) -> Generation | None:
    if (data := await prefix.get_or_empty(_key(number))) is None:
        return None
    try:
        return msgspec.json.decode(strip_checksum(data) or b"", type=prepared(Generation))
    except msgspec.MsgspecError:
        return Generation(number)


def _key(number: int) -> str:
    return f"{OWNER_PREFIX}{number:016}"
