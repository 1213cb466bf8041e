"""The requests of a running job, and the broker that serves them."""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Literal, Protocol

from msgspec import Raw, Struct

from sprawl.client.job_timeline import TimelineEntry
from sprawl.client.replies import Replies
from sprawl.tasks.submission import Submission


class Write(Struct, omit_defaults=True, gc=False):
    """An entry to store. ``value`` is encoded like a result."""

    kind: Literal["step", "cursor", "output"]
    value: Raw
    name: str | None = None
    step: str | None = None
    job_batch: str | None = None


class Wait(Struct, omit_defaults=True):
    """A wait for a signal, a time or both."""

    name: str
    signal: str | None = None
    timeout_s: float | None = None
    poll_s: float | None = None


class StepRequest(Struct, omit_defaults=True):
    """One job of a ``:steps`` request."""

    ack_id: str
    attempt: int
    attempt_id: str
    number: int
    write: Sequence[Write] = ()
    wait: Wait | None = None
    after: int | None = None


class StepResult(Struct):
    """The response for one job."""

    result: str
    entries: list[TimelineEntry]
    sequence: int
    progress_attempt: int
    error: dict[str, Any] | None = None
    has_more: bool = False


class StepBroker(Protocol):
    """A cluster, or its replacement in a test. Its coroutines run on the worker's loop."""

    @property
    def replies(self) -> Replies:
        """Encodes and encrypts values."""

    @property
    def is_on_loop(self) -> bool:
        """Whether the caller can await this broker's coroutines."""

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine for a plain task, and block until it ends."""

    def start_soon(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a coroutine in the background, or else never. Any thread may call this."""

    async def send(self, queue: str, request: StepRequest) -> StepResult:
        """Send a request, and return its result."""

    async def signal_parent(
        self, queue: str, job_id: str, name: str, value: object, signal_id: str
    ) -> None:
        """Send a signal to a job with a broker id."""

    async def submit_children(
        self, batch_id: str, children: Sequence[Submission], final: Submission
    ) -> None:
        """Store a job batch, unless it exists."""

    async def find_failures(
        self, batch_id: str, children: Sequence[Submission]
    ) -> Mapping[int, str] | None:
        """Return the known causes of failed children by index, or None if some are still pending."""
