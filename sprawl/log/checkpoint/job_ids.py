"""Persist which old idempotency keys a restart must load, because their jobs may be unsettled.

The keys themselves stay in window indexes and deduplication checkpoints. Without this record, recovery
would have to read all of those.
"""

import struct
from typing import Final

from sprawl._native import Engine
from sprawl.errors import LogDamaged
from sprawl.log.store.committer import Committer
from sprawl.log.store.state_store import StateStore
from sprawl.system.clock import SECOND_NS

_JOB_IDS_STATE: Final = b"job-ids"
_VERSION: Final = 1
# The version, the oldest append time that is needed, and the time before which only the listed
# partitions are.
_HEADER: Final = struct.Struct("<B7xqq")
# A topic id, a partition and its settled offset.
_PARTITION: Final = struct.Struct("<QHQ")
_CHECK_INTERVAL_NS: Final = 2 * SECOND_NS
# An outdated record only makes recovery read more, unless it lacks a partition or an older key.
_REFRESH_INTERVAL_NS: Final = 300 * SECOND_NS

ALL_JOB_IDS_STATE: Final = {_JOB_IDS_STATE: _HEADER.pack(_VERSION, 0, 0)}
"""The record that makes a restored node load all job ids."""


def backup_job_ids_state(engine: Engine, now_ns: int) -> dict[bytes, bytes]:
    """Return the record for a backup, which is the same on every node."""
    return {} if engine.dedup.job_ids_checkpoint(now_ns) is None else ALL_JOB_IDS_STATE


def restore_job_ids(engine: Engine, store: StateStore) -> None:
    """Tell a new engine which job ids to load. Raises LogDamaged."""
    if (value := store.get(_JOB_IDS_STATE)) is None:
        return
    if (
        len(value) < _HEADER.size
        or (len(value) - _HEADER.size) % _PARTITION.size
        or value[0] != _VERSION
    ):
        raise LogDamaged("state job-ids of the log is malformed, expected version 1")
    _, since_ns, listed_before_ns = _HEADER.unpack_from(value)
    listed = _PARTITION.iter_unpack(value[_HEADER.size :])
    partitions = [((topic_id, number), offset) for topic_id, number, offset in listed]
    engine.dedup.restore_job_ids(since_ns, listed_before_ns, partitions)


class JobIdsWriter:
    """Keeps the state record up to date."""

    def __init__(self, engine: Engine, committer: Committer) -> None:
        self._engine: Final = engine
        self._committer: Final = committer
        self._next_check_ns = 0
        self._next_refresh_ns = 0
        self._since_ns = 0
        self._partitions: set[tuple[int, int]] = set()

    def submit(self, now_ns: int) -> None:
        """Queue a write of the record if that is due."""
        if now_ns < self._next_check_ns:
            return
        if (checkpoint := self._engine.dedup.job_ids_checkpoint(now_ns)) is None:
            return
        self._next_check_ns = now_ns + _CHECK_INTERVAL_NS
        since_ns, listed_before_ns, listed = checkpoint
        partitions = {partition for partition, _ in listed}
        is_covered = since_ns >= self._since_ns and partitions <= self._partitions
        if is_covered and now_ns < self._next_refresh_ns:
            return
        self._next_refresh_ns = now_ns + _REFRESH_INTERVAL_NS
        self._since_ns, self._partitions = since_ns, partitions
        value = _HEADER.pack(_VERSION, since_ns, listed_before_ns) + b"".join(
            _PARTITION.pack(*partition, offset) for partition, offset in listed
        )
        self._committer.submit_states({_JOB_IDS_STATE: value})
