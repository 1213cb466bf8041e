"""The step logs that a subscription's owner has in memory, and the records that it appends for them."""

from collections.abc import Callable, Iterable
from typing import Final, Self

from typing_extensions import disjoint_base

from sprawl._native import Engine
from sprawl.util.step_entries import Entry
from sprawl.util.step_log import StepLog as StepLog
from sprawl.util.step_log import entry_bytes as entry_bytes

FIRST_HEADER: Final[str]
"""Marks the first record of a chain, for the cleaner."""

@disjoint_base
class Chain:
    """The position of the records that together have a step log."""

    first_offset: int | None
    last_offset: int | None
    records_count: int

class StoredLog(StepLog):
    """A step log with the position of its records."""

    job_id: str
    chain: Chain
    changed_ms: int
    users_count: int
    cancellations_count: int
    mark: int
    """The commit that makes all of its records durable."""
    is_valid: bool
    """False once a write has failed. Its entries may then differ from the stored ones."""
    loss: str
    """Why its stored entries cannot be read, if so. It is then empty, and takes no writes."""

    def __init__(self, job_id: str) -> None: ...
    def require_intact(self) -> None:
        """Raise Expired if entries are lost, so that no confirmed step runs again unnoticed."""

@disjoint_base
class LogCache:
    """The step logs that no request uses, for all subscriptions of a node."""

@disjoint_base
class StepTable:
    """The logs of one subscription. The caller checks that the node owns it before any append."""

    purge_offset: int
    """The cleaner may purge the records below it at any time, unless they have been rewritten."""
    was_empty: bool
    """Whether this table has appended all records of the topic."""
    unsettled_mark: int | None
    """The commit that a search must wait for: 0 for none, and None for the newest."""

    def __new__(
        cls,
        engine: Engine,
        cache: LogCache,
        topic: str,
        key_prefix: str,
        create_topic: Callable[[], object],
    ) -> Self: ...
    @property
    def logs(self) -> dict[str, StoredLog]: ...
    @property
    def loading(self) -> set[str]:
        """The jobs whose log the caller is reading."""

    @property
    def searched_topics(self) -> set[str]:
        """The ids of the topics whose jobs have needed a search for lack of ``set_end``."""

    def set_end(self, partition: str, offset: int) -> None:
        """Record a current high watermark. ``partition`` is a broker id without its offset."""

    def hold(self, job_id: str, held: list[StoredLog]) -> StoredLog | None:
        """Keep a job's log in memory, and add it to ``held``. Return None if it needs a search."""

    def hold_all(
        self, job_ids: list[str | None], held: list[StoredLog]
    ) -> tuple[list[StoredLog | None], list[int]]:
        """Like ``hold``. Also return the indexes without a log."""

    def release(self, held: list[StoredLog]) -> None:
        """Let the cache evict some logs."""

    def forget(self, log: StoredLog) -> None:
        """Make the next request read a log again."""

    def append(self, log: StoredLog, now_ns: int) -> None:
        """Append a log's unwritten entries, without waiting for their commit. Raises SprawlError."""

    def append_record(
        self, log: StoredLog, chain: Chain, entries: list[Entry], now_ns: int, is_last: bool
    ) -> None:
        """Extend a chain by one record, which a search finds only if it ``is_last``."""

    def is_condemned(self, log: StoredLog) -> bool:
        """Return whether a log starts below ``purge_offset``."""

    def select_rewrites(self, logs: Iterable[StoredLog]) -> list[StoredLog]:
        """Return the logs that are long or condemned."""

def is_long(log: StoredLog) -> bool:
    """Return whether reading a log's chain costs more than rewriting it."""

def pending_marks(logs: Iterable[StoredLog]) -> dict[StoredLog, int]:
    """Return each log's mark. Raises Unavailable if a write of one has failed."""

def clear_marks(marks: dict[StoredLog, int]) -> None:
    """Record that the result of ``pending_marks`` is durable."""

def split_entries(entries: list[Entry]) -> list[list[Entry]]:
    """Divide entries into at least one record of about 1 MiB."""
