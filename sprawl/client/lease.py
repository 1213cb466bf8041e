"""Leased messages of a subscription.

Only the first ack, nack or term of a message takes effect. A lease is extended only while the
application references its message, so an abandoned message is redelivered.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from types import TracebackType
from typing import Any, Final, Self

from sprawl.client._logging import get_logger
from sprawl.client._values import plain_text
from sprawl.client.ack_batcher import AckBatcher, Effect
from sprawl.client.durations import Seconds, to_seconds
from sprawl.client.message import Message
from sprawl.client.stopping import JobStopped, StopReason, is_stop
from sprawl.client.validation import encode_json
from sprawl.errors import InvalidRequest, SprawlError
from sprawl.limits import DELAY_S_MAX, JOB_PROGRESS_BYTES_MAX, LEASE_S_MAX, REASON_LENGTH_MAX

_log: Final = get_logger("sprawl.client.worker")


class Lease:
    """A consumer's exclusive claim on one message. Times use the event loop's clock.

    Attributes:
        is_lost: The lease has expired and could not be restored, or it was recalled.
        is_confidential: The message was end-to-end encrypted.
        is_started: The application has begun to process the message. Any thread may set this.
        is_prefetched: The node knows of no start, so it refunds the attempt if the lease expires.
        requires_start_confirmation: The node has to confirm the start before processing.
        is_interrupted: A stopping worker has cancelled the message's handler.
        is_overdue: The handler has timed out.
        is_in_thread: A plain handler has neither returned nor timed out.
        seeks: The subscription's ``SeekCounter`` at delivery.
        failure_reason: Set after a term, or a nack that counts the attempt.
        term_reason: Set if the message was dead-lettered.
        result: That of a worker's last ack, nack or term.
        checked_s: When a pull or a heartbeat last showed whether the job was cancelled.
        stop_reason: Set once the handler should stop.
        handler_task: The task to cancel with the job, while it awaits the handler.
        progress: The progress value that no heartbeat has carried yet, as JSON.
        report_progress: Queues such a value.
        has_invalid_progress: An invalid value was logged.
        output: The encoded result, reply or error that the ack, nack or term carries.
        encode_error: Set if failures are stored. It encodes an error's type and text as an output.
        is_redelivered: An earlier delivery may have run the job, even if it used no attempt.
        original_id: For a redriven copy, the id of the original message.
        replies_in_ack: The message is a request, and the node takes its reply from ``output``.
    """

    __slots__ = (
        "__weakref__",
        "_acks",
        "ack_id",
        "checked_s",
        "encode_error",
        "failure_reason",
        "handler_task",
        "has_invalid_progress",
        "is_confidential",
        "is_in_thread",
        "is_interrupted",
        "is_lost",
        "is_nacked",
        "is_overdue",
        "is_prefetched",
        "is_redelivered",
        "is_settled",
        "is_started",
        "original_id",
        "output",
        "progress",
        "replies_in_ack",
        "report_progress",
        "requires_start_confirmation",
        "result",
        "seeks",
        "since_s",
        "stop_reason",
        "term_reason",
        "until_s",
    )  # fmt: skip

    def __init__(
        self,
        verdicts: AckBatcher,
        ack_id: str,
        since_s: float,
        until_s: float,
        report_progress: Callable[[Lease, bytes], None],
        *,
        is_settled: bool,
    ) -> None:
        self._acks: Final = verdicts
        self.since_s: Final = since_s
        self.ack_id = ack_id
        self.until_s = until_s
        self.is_settled = is_settled
        self.is_lost = False
        self.is_confidential = False
        self.is_started = False
        self.is_prefetched = False
        self.requires_start_confirmation = False
        self.is_in_thread = False
        self.is_interrupted = False
        self.is_nacked = False
        self.is_overdue = False
        self.is_redelivered = False
        self.failure_reason: str | None = None
        self.term_reason: str | None = None
        self.result: asyncio.Future[Effect] | None = None
        self.seeks = 0
        self.checked_s = since_s
        self.stop_reason: StopReason | None = None
        self.handler_task: asyncio.Task[Any] | None = None
        self.progress: bytes | None = None
        self.report_progress: Final = report_progress
        self.has_invalid_progress = False
        self.output: bytes | None = None
        self.encode_error: Callable[[str, str], bytes | None] | None = None
        self.original_id: str | None = None
        self.replies_in_ack = False

    @property
    def is_foreign(self) -> bool:
        """Whether the lease belongs to another event loop or process."""
        return self._acks.is_foreign

    @property
    def needs_confirmation(self) -> bool:
        """Whether processing must wait for ``Subscription.confirm_start``."""
        return self.requires_start_confirmation and self.is_prefetched

    @property
    def has_unstored_start(self) -> bool:
        """Whether processing has begun, and no node has confirmed that the attempt counts."""
        return self.is_started and self.is_prefetched

    def attach_error(self, error: BaseException) -> None:
        """Make the next nack or term carry ``error``, if failures are stored."""
        if self.encode_error is not None and not self.is_settled:
            self.output = self.encode_error(*describe_error(error))

    def reason_for(self, error: BaseException) -> str:
        """Format a nack reason. Exception text can quote the payload, so omit it if confidential."""
        return type(error).__name__ if self.is_confidential else reason_of(error)

    def renew(self, ack_id: str, until_s: float) -> None:
        """Adopt the ack id of a redelivery of the same message."""
        self.ack_id = ack_id
        self.until_s = until_s
        self.is_lost = False

    def cancel(self) -> None:
        """Keep a cancelled job from starting, or tell its handler to stop."""
        self.stop_reason = "cancelled"
        self.recall()
        self._cancel_handler()

    def mark_lost(self) -> None:
        """Keep a job that another consumer may have from starting, or tell its handler to stop."""
        self.is_lost = True
        if self.is_started and not self.is_settled and self.stop_reason in (None, "shutdown"):
            self.stop_reason = "lease_lost"
            self._cancel_handler()

    def mark_overdue(self) -> None:
        """Record the handler's timeout. The attempt no longer waits for a thread."""
        self.is_overdue, self.is_in_thread = True, False
        if self.stop_reason != "cancelled":
            self.stop_reason = "timeout"

    def _cancel_handler(self) -> None:
        # A thread cannot be cancelled, and keeps its share of the worker's concurrency.
        if self.handler_task is not None and not self.is_in_thread and not self.is_settled:
            task, self.handler_task = self.handler_task, None
            task.cancel()

    def recall(self) -> None:
        """Release the message without using an attempt, unless it has started."""
        if not self.is_started:
            self.is_lost = True
            # A thread that starts it sets ``is_started`` first, and then checks ``is_lost``.
            if not self.is_started:
                self.settle("nack", untried=True).add_done_callback(asyncio.Future.exception)

    def is_stopped_by(self, error: BaseException | None) -> bool:
        """Return whether a handler's exception ends the attempt without failing it."""
        return self.stop_reason in ("cancelled", "lease_lost") or (
            self.stop_reason == "shutdown" and is_stop(error)
        )

    def settle(self, verb: str, **members: object) -> asyncio.Future[Effect]:
        """Send an ack, nack or term, unless the message is already settled.

        ``verb`` names the operation and ``members`` are extra JSON fields. The future's result is
        whether it took effect, or None if that is unknown.
        """
        if self.is_settled:
            return _no_effect()
        self._acks.check_owner()
        has_failed = verb != "ack" and "untried" not in members
        output = self.output if has_failed or verb == "ack" else None
        if has_failed and output is None and self.encode_error is not None:
            error_type = "Terminated" if verb == "term" else "Nacked"
            output = self.output = self.encode_error(error_type, str(members.get("reason", "")))
        result = self._acks.say(verb, self.ack_id, output, **members)
        if self._acks.is_for_worker:
            self.result = result
        self.is_settled, self.is_nacked = True, verb == "nack"
        if has_failed:
            self.failure_reason = str(members.get("reason", ""))
            if verb == "term":
                self.term_reason = self.failure_reason
        if "delay_s" in members:
            result.add_done_callback(self._reopen_if_rejected)
        return result

    def _reopen_if_rejected(self, result: asyncio.Future[Effect]) -> None:
        """Let the application settle the message again after a nack with an invalid delay."""
        if rejection_of(result) is not None:
            self.is_settled = self.is_nacked = False
            self.failure_reason = self.output = None

    def release(self, delay_s: float | None = None) -> asyncio.Future[Effect]:
        """Return the message. That uses no attempt, unless its handler ran until the lease was lost."""
        if self.is_lost and self.stop_reason == "lease_lost":
            return self.settle("nack", delay_s=delay_s or 0, reason="the lease was lost")
        delay = {} if delay_s is None else {"delay_s": delay_s}
        return self.settle("nack", **delay, untried=True)

    def extend(self, lease_s: float) -> asyncio.Future[Effect]:
        """Extend the lease to ``lease_s`` from now. The result is False if it has expired."""
        return self._extend(self._acks, lease_s, starts=self.has_unstored_start)

    def start(self, batcher: AckBatcher, lease_s: float) -> asyncio.Future[Effect]:
        """Extend the lease through ``batcher``, and make the node count the attempt."""
        return self._extend(batcher, lease_s, starts=True)

    def _extend(
        self, batcher: AckBatcher, lease_s: float, *, starts: bool
    ) -> asyncio.Future[Effect]:
        if self.is_settled:
            return _no_effect()
        self._acks.check_owner()
        until_s = asyncio.get_running_loop().time() + lease_s
        fields = {"started": True} if starts else {}
        extended = batcher.say("extend", self.ack_id, lease_s=lease_s, **fields)
        extended.add_done_callback(partial(self._on_extended, self.ack_id, until_s, starts=starts))
        return extended

    def _on_extended(
        self, ack_id: str, until_s: float, done: asyncio.Future[Effect], *, starts: bool
    ) -> None:
        if done.cancelled() or done.exception() is not None or ack_id != self.ack_id:
            return  # The outcome is unknown or concerns an earlier attempt.
        if done.result():
            self.until_s = until_s
            self.is_prefetched = self.is_prefetched and not starts
        else:
            self.mark_lost()


def rejection_of(result: asyncio.Future[Effect]) -> SprawlError | None:
    """Return the error of a completed operation that a node found invalid."""
    error = None if result.cancelled() else result.exception()
    return error if isinstance(error, SprawlError) and error.status == 400 else None


def reason_of(error: BaseException) -> str:
    """Format a handler's exception as a nack reason."""
    try:
        text = f"{type(error).__name__}: {error}"
        if isinstance(error, BaseExceptionGroup):
            text += f": {'; '.join(map(reason_of, error.exceptions))}"
        return _truncate(text)
    except Exception:  # noqa: BLE001 - a broken __str__ must not prevent the nack
        return type(error).__name__


def describe_error(error: BaseException) -> tuple[str, str]:
    """Return the type and the text of a handler's exception."""
    name = type(error).__name__
    return name, reason_of(error)[len(name) + 2 :]


def is_failure(error: BaseException) -> bool:
    """Return whether ``error`` reports failed work, rather than a request to stop."""
    return not isinstance(
        error, asyncio.CancelledError | GeneratorExit | KeyboardInterrupt | SystemExit
    )


def _truncate(reason: object) -> str:
    """Return a reason that a node accepts: valid UTF-8 within the length limit."""
    text = str(plain_text(reason))[:REASON_LENGTH_MAX]
    return text.encode(errors="backslashreplace").decode()[:REASON_LENGTH_MAX]


def _checked_seconds(name: str, value: object, maximum: int) -> float:
    """Validate a duration at the call, because the application may never await the response."""
    seconds = to_seconds(value)
    if (
        isinstance(seconds, bool)
        or not isinstance(seconds, int | float)
        or not 0 <= seconds <= maximum
    ):
        raise InvalidRequest(
            f"{name} must be a number between 0 and {maximum}, not {seconds!r}",
            code="invalid_member",
        )
    return seconds


def _no_effect() -> asyncio.Future[Effect]:
    result: asyncio.Future[Effect] = asyncio.get_running_loop().create_future()
    result.set_result(False)
    return result


class _Queued:
    """The result of ``progress``, which the caller may await like those of the other methods."""

    def __await__(self) -> Generator[None]:
        yield from ()


_QUEUED: Final = _Queued()


def _encode_progress(value: object) -> bytes:
    encoded = encode_json(value)
    if len(encoded) > JOB_PROGRESS_BYTES_MAX:
        raise ValueError(
            f"it has {len(encoded)} bytes as JSON, and the limit is {JOB_PROGRESS_BYTES_MAX}"
        )
    return encoded


class LeasedMessage(Message, frozen=True, gc=False, kw_only=True):
    """A message that is leased to this consumer until it is settled.

    Used as a context manager, it is acked on success and nacked on an exception.

    ``ack``, ``nack`` and ``term`` queue their request immediately and return a future. The result
    is True if the request took effect, False if the lease had expired or the message was already
    settled, and None if a lost response leaves this unknown. The future raises ``SprawlError`` if
    the request fails.

    For the annotation of a handler, import it from ``sprawl.client`` for an ``async`` function, and
    from ``sprawl.client.sync`` for a plain one.

    Attributes:
        attempt: Delivery attempt, starting at 1.
        lease: The lease, which the client extends while the message is referenced.
    """

    attempt: int
    lease: Lease

    @property
    def job_id(self) -> str:
        """The job's identity, which is the same in every attempt and after a redrive.

        It is ``id``, or for a redriven copy the id of the original.
        """
        return self.lease.original_id or self.id

    @property
    def is_stopping(self) -> bool:
        """Whether the handler should stop. ``stop_reason`` says why."""
        return self.lease.stop_reason is not None

    @property
    def stop_reason(self) -> StopReason | None:
        """``cancelled``, ``lease_lost``, ``shutdown`` or ``timeout`` once the handler should stop."""
        return self.lease.stop_reason

    def raise_if_stopping(self) -> None:
        """End the handler if it should stop. Returning instead would acknowledge the job.

        Raises:
            JobStopped: The job is stopping. A worker returns it without using an attempt.
        """
        if self.lease.stop_reason is not None:
            raise JobStopped(f"message {self.id} is stopping: {self.lease.stop_reason}")

    def progress(self, value: object) -> Awaitable[None]:
        """Report how far the job has come. This does not wait, and any thread may call it.

        The latest value is sent at most twice a second. An invalid one is logged as an error and
        dropped, because an exception would make the job run again.

        Args:
            value: Any JSON value of up to 1 KiB except None. It is not encrypted.
        """
        lease = self.lease
        try:
            lease.report_progress(lease, _encode_progress(value))
        except (TypeError, ValueError, RecursionError, SprawlError) as error:
            if not lease.has_invalid_progress:
                lease.has_invalid_progress = True
                _log.error("Cannot report the progress of message %s: %s", self.id, error)
        return _QUEUED

    def ack(self) -> asyncio.Future[Effect]:
        """Acknowledge the message as processed.

        Returns:
            Whether the request took effect, or None if that is unknown.
        """
        return self.lease.settle("ack")

    def nack(
        self, delay_s: Seconds | None = None, *, reason: str = "", untried: bool = False
    ) -> asyncio.Future[Effect]:
        """Release the message for redelivery.

        Args:
            delay_s: Delay before redelivery. None uses the subscription's ``retry`` schedule.
            reason: Recorded if the message is dead-lettered. Truncated to 1,024 characters.
            untried: Redeliver immediately without counting this attempt.

        Returns:
            Whether the request took effect, or None if that is unknown.

        Raises:
            InvalidRequest: The delay is out of range. The message remains unsettled.
        """
        fields = {
            "delay_s": None
            if delay_s is None
            else _checked_seconds("delay_s", delay_s, DELAY_S_MAX),
            "reason": _truncate(reason) if reason else None,
            "untried": bool(untried) or None,
        }
        members = {name: value for name, value in fields.items() if value is not None}
        return self.lease.settle("nack", **members)

    def term(self, reason: str = "") -> asyncio.Future[Effect]:
        """Move the message to the dead-letter topic without further attempts.

        Args:
            reason: Recorded in the dead letter. Truncated to 1,024 characters.

        Returns:
            Whether the request took effect, or None if that is unknown.
        """
        return self.lease.settle("term", **({"reason": _truncate(reason)} if reason else {}))

    def extend(self, lease_s: Seconds) -> asyncio.Future[Effect]:
        """Extend the lease explicitly. The client also extends it while its event loop runs.

        Args:
            lease_s: Lease duration, counted from now.

        Returns:
            Whether this consumer still holds the lease.
        """
        return self.lease.extend(_checked_seconds("lease_s", lease_s, LEASE_S_MAX))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self.lease.is_settled or (error is not None and self.lease.is_foreign):
            return
        if self.lease.is_overdue:
            return  # The worker reports the timeout.
        if error is None:
            await self.ack()
        elif self.lease.is_interrupted or self.lease.is_stopped_by(error):
            self.lease.release()
        elif is_failure(error):
            self.lease.attach_error(error)
            await self.nack(reason=self.lease.reason_for(error))
        else:
            self.nack(0)  # Cancelled or interrupted: release it without waiting.
