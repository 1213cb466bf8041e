"""The state records that hold summaries of window indexes. ``index.summaries`` has their contents.

The transaction that changes or deletes an index also deletes its summary, so none is ever stale.

| state | key | value |
|---|---|---|
| ``summary:`` | first position u64, end position u64, part u16 | a part of the encoded summary |
"""

import struct
from collections.abc import Iterable
from itertools import groupby
from typing import Final

from sprawl.limits import KIB
from sprawl.log.store.environment import Environment, Transaction, View
from sprawl.log.store.state_store import StateStore

_PREFIX: Final = b"summary:"
_KEY: Final = struct.Struct(">8sQQH")
_END_LSN: Final = slice(16, 24)
# LMDB reuses free pages badly for larger values.
_PART_BYTES: Final = 60 * KIB


def summary_states(first_lsn: int, end_lsn: int, encoded: bytes) -> dict[bytes, bytes]:
    """Split the summary of a log range into state records."""
    return {
        _KEY.pack(_PREFIX, first_lsn, end_lsn, number): encoded[at : at + _PART_BYTES]
        for number, at in enumerate(range(0, len(encoded), _PART_BYTES))
    }


def summary_prefix(first_lsn: int, end_lsn: int) -> bytes:
    """Return the prefix of the keys of one summary."""
    return _KEY.pack(_PREFIX, first_lsn, end_lsn, 0)[: _END_LSN.stop]


def summary_keys(store: StateStore) -> list[list[bytes]]:
    """Return the keys of the parts of each summary, in log order."""
    by_range = groupby(store.names(_PREFIX), lambda key: key[: _END_LSN.stop])
    return [list(keys) for _, keys in by_range]


def delete_summaries(environment: Environment, txn: Transaction, windows: Iterable[bytes]) -> None:
    """Delete the summaries that cover any of ``windows``, which are big-endian positions."""
    database = environment.databases["state"]
    with txn.cursor(database) as cursor:
        states = View(cursor)
        for window in windows:
            last = _PREFIX + window + b"\xff"
            while (key := states.key_le(last, _PREFIX)) and window < key[_END_LSN]:
                txn.delete(key, db=database)


def delete_summaries_below(environment: Environment, txn: Transaction, end: bytes) -> None:
    """Delete the summaries that start below the big-endian position ``end``."""
    database = environment.databases["state"]
    with txn.cursor(database) as cursor:
        while key := View(cursor).key_le(_PREFIX + end, _PREFIX):
            txn.delete(key, db=database)
