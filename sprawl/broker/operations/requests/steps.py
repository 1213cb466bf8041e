"""The operations on the steps, signals and output of jobs. A subscription's owner runs them."""

from msgspec import Struct

from sprawl._hot.step_requests import StepBatch
from sprawl.broker.operations.requests.base import Operation
from sprawl.util.step_entries import Entry


class ApplySteps(Operation[list[dict[str, object]]], frozen=True):
    """Run the requests of some attempts, and wait until their entries are durable."""

    subscription: str
    batch: StepBatch


class StoreSignal(Operation[bool], tag=210, frozen=True):
    """Store a signal and wake its job. Return False if a signal with its id is already stored.

    Attributes:
        is_finished: The job has ended, so only a repeated signal is accepted.
    """

    subscription: str
    job_id: str
    name: str
    value: bytes
    signal_id: str
    is_finished: bool


class Timeline(Struct, frozen=True, array_like=True):
    """A page of entries. ``sequence`` is where the next page starts."""

    entries: list[Entry]
    sequence: int
    is_complete: bool
    pending_wait: Entry | None = None


class ReadSteps(Operation[Timeline], tag=211, frozen=True):
    """Return a job's durable entries after a sequence number.

    Attributes:
        is_output: Return its output, and wait up to ``wait_s`` for some. Otherwise return all other
            entries, without their values unless ``has_values``.
    """

    subscription: str
    job_id: str
    after: int = 0
    is_output: bool = False
    has_values: bool = False
    wait_s: float = 0


class CancelChildren(Operation[dict[str, int]], tag=212, frozen=True):
    """Cancel the job batches that some jobs have started. A redriven copy stands for its job.

    Return the number of pending members of each job batch that had not ended.
    """

    subscription: str
    message_ids: list[str]
    is_dry: bool = False
