"""Corrupt window indexes."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

import lmdb
import pytest

from tests.support.storage.local import Storage

LOST_OFFSETS = 1 << 24
"""The offset jump of a partition that may have lost its newest messages."""
Corruptor = Callable[[bytes], bytes | None]
"""Corrupts an index value, or returns None to delete it."""
CORRUPTORS: dict[str, Corruptor] = {
    "flipped": lambda value: value[:-1] + bytes([value[-1] ^ 1]),
    "cut": lambda value: value[:-1],
    "missing": lambda _: None,
}
SECTIONS = range(6)
each_corruption = pytest.mark.parametrize("corrupt", CORRUPTORS.values(), ids=CORRUPTORS)
in_section = pytest.mark.parametrize("section", SECTIONS)


def overwrite_index(directory: Path, items: Sequence[tuple[bytes, bytes | None]]) -> None:
    """Change or delete index values in a closed log."""
    with lmdb.open(str(directory / "log"), max_dbs=3, map_size=1 << 30) as environment:
        opened = environment.open_db(b"index")
        with environment.begin(write=True) as txn:
            for key, value in items:
                if value is None:
                    assert txn.delete(key, db=opened)
                else:
                    txn.put(key, value, db=opened)


def first_value(storage: Storage, section: int) -> tuple[bytes, bytes]:
    """Return the first value of an index section in the oldest window."""
    window = storage.tier.windows.all[0]
    return next(
        storage.tier.store.index.items(window.first_lsn.to_bytes(8, "big") + bytes([section]))
    )


async def corrupt_running(storage: Storage, section: int, corrupt: Corruptor) -> None:
    """Corrupt the oldest window's index while the tier is running."""
    key, value = first_value(storage, section)
    left = corrupt(value)
    done = asyncio.Event()
    storage.tier.committer.submit(
        [] if left is None else [(key, left)], done.set, deletes=[key] if left is None else ()
    )
    await done.wait()
