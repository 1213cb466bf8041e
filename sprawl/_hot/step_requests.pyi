"""The work that a ``:steps`` request repeats for each job."""

from typing import Any, Self

from msgspec import Struct
from typing_extensions import disjoint_base

from sprawl._hot.step_table import StepTable, StoredLog
from sprawl.util.step_entries import Entry

type _Position = tuple[int, int, int]

@disjoint_base
class StepBatch:
    """The decoded jobs of a request. Raises InvalidRequest or TooLarge for an invalid one."""

    def __new__(cls, jobs: list[Any]) -> Self: ...
    def apply(
        self,
        table: StepTable,
        logs: list[StoredLog | None],
        positions: list[_Position | None],
        leases: list[str],
        author: str,
        now_ns: int,
        needs_fence: bool,
    ) -> None:
        """Change the logs whose lease is ``ok``, append their records, and set the results.

        With ``needs_fence``, an attempt's first request appends a record even if it only reads.
        """

    @property
    def ack_ids(self) -> list[str]: ...
    @property
    def leases(self) -> list[tuple[str, bytes | None]]:
        """The argument of a heartbeat for the jobs."""

    @property
    def results(self) -> list[dict[str, object]]:
        """The response for each job."""

    @property
    def changed(self) -> list[StoredLog]:
        """The logs that must be durable before the response."""

    @property
    def cancelled(self) -> list[StoredLog]: ...
    @property
    def with_output(self) -> set[str]:
        """The ids of the jobs whose output has changed."""

    @property
    def suspensions(self) -> dict[float, list[str]]:
        """The ack ids of the jobs to suspend, by their delay."""

    @property
    def has_written(self) -> bool:
        """Whether a repeat of the request could store something twice."""

def job_ids_at(positions: list[_Position | None], copies_id: int | None) -> list[str | None]:
    """Return the broker id at each position, or None for a message of the topic ``copies_id``."""

def readers_of(logs: list[StoredLog | None]) -> list[object]:
    """Return a value that changes when a new attempt or a cancellation reads one of the logs."""

def encode_value(value: Struct, parent: str) -> bytes:
    """Validate and encode the field ``value`` of the object at the JSON pointer ``parent``."""

def describe_entry(entry: Entry) -> Any:
    """Return the ``StepEntry`` for an entry that is not output."""
