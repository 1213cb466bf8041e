"""Run a worker's handler for one message, with its timeout, its span and its reply."""

import asyncio
from collections.abc import Awaitable, Callable
from types import AsyncGeneratorType, GeneratorType
from typing import Final

from sprawl.client._logging import get_logger
from sprawl.client.ack_batcher import Effect
from sprawl.client.lease import LeasedMessage, describe_error, rejection_of
from sprawl.client.outputs import UnencodableResult, find_output_problem
from sprawl.client.replies import Replies
from sprawl.client.tracing import Tracing
from sprawl.errors import InvalidRequest, SprawlError

AsyncHandler = Callable[[LeasedMessage], Awaitable[object]]

_log: Final = get_logger("sprawl.client.worker")

# The time in which an ``async`` handler can run its ``finally`` blocks after its timeout.
_UNWIND_S: Final = 2.0


class JobRunner:
    """Calls a handler. The worker settles the message afterwards."""

    def __init__(
        self,
        replies: Replies,
        tracing: Tracing,
        timeout_s: float | None,
        *,
        stores_results: bool = False,
    ) -> None:
        if timeout_s is not None and not timeout_s > 0:
            raise InvalidRequest(
                f"timeout_s must be greater than 0, not {timeout_s}", code="invalid_parameter"
            )
        self.stores_results: Final = stores_results
        self._replies = replies
        self._tracing = tracing
        self._timeout_s = timeout_s

    async def run(
        self,
        handler: AsyncHandler,
        subscription: str,
        message: LeasedMessage,
        *,
        is_request: bool,
        has_history: bool,
        timeout_s: float | None,
        on_stuck: Callable[[TimeoutError], None],
    ) -> bytes | None:
        """Call the handler, and return the encoded reply if one is due. Raise what it raises.

        ``timeout_s`` overrides the worker's timeout. ``on_stuck`` is called if the cancellation at
        the timeout does not end the handler.
        """
        stores_result = self.stores_results and has_history and not is_request
        if stores_result:
            message.lease.encode_error = self._encode_error
        if (spans := self._tracing.spans) is None:
            result = await self._call(handler, message, timeout_s, on_stuck)
        else:
            with spans.process(subscription, message):
                result = await self._call(handler, message, timeout_s, on_stuck)
        if isinstance(result, (GeneratorType, AsyncGeneratorType)):
            # A decorator can hide a generator function, whose work has not started.
            raise TypeError("handler must not return a generator")
        if message.lease.result is not None and (
            message.lease.is_nacked or not message.lease.is_settled
        ):
            await _raise_if_rejected(message.lease.result)
        if stores_result and not message.lease.is_settled:
            message.lease.output = self.encode_stored_result(message, result)
        if not is_request or message.lease.is_nacked:  # After a nack, a later attempt replies.
            return None
        if (reason := message.lease.term_reason) is not None:
            return self._replies.encode_error("Terminated", reason)
        return self._replies.encode_result(result)

    def encode_stored_result(self, message: LeasedMessage, result: object) -> bytes | None:
        """Encode a result, or else its error. The job has run, so it must still be acknowledged."""
        try:
            if isinstance(result, UnencodableResult):
                raise result.error
            output = self._replies.encode_result(result, "result")
            if (problem := find_output_problem(output)) is not None:
                raise ValueError(f"the result cannot be stored: {problem}")
        except (TypeError, ValueError, RecursionError, SprawlError) as error:
            _log.error("Cannot store the result of message %s: %s", message.id, error)
            return self.encode_failure(error)
        return output

    def encode_failure(self, error: BaseException) -> bytes | None:
        """Return the output that reports ``error``, or None if it cannot be encrypted."""
        return self._encode_error(*describe_error(error))

    def _encode_error(self, error_type: str, text: str) -> bytes | None:
        try:
            return self._replies.encode_error(error_type, text)
        except SprawlError as failure:
            _log.warning("Cannot report a handler's %s: %r", error_type, failure)
            return None

    async def reply(self, message: LeasedMessage, reply_id: str, reply: bytes) -> None:
        """Leave a reply for the message's ack or term, or send it now if that cannot carry it.

        A failure is only logged, because the handler must not run again for it.
        """
        lease = message.lease
        is_settled_next = not (lease.is_settled or lease.is_lost)
        if lease.replies_in_ack and is_settled_next and find_output_problem(reply) is None:
            lease.output = reply
            return
        try:
            await self._replies.send(message.topic, reply_id, reply)
        except SprawlError as error:
            _log.warning("Cannot reply to message %s: %r", message.id, error)

    def _call(
        self,
        handler: AsyncHandler,
        message: LeasedMessage,
        timeout_s: float | None,
        on_stuck: Callable[[TimeoutError], None],
    ) -> Awaitable[object]:
        if (timeout_s := timeout_s or self._timeout_s) is None:
            return handler(message)
        return self._call_with_timeout(handler, message, timeout_s, on_stuck)

    async def _call_with_timeout(
        self,
        handler: AsyncHandler,
        message: LeasedMessage,
        timeout_s: float,
        on_stuck: Callable[[TimeoutError], None],
    ) -> object:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        timer: asyncio.TimerHandle

        def expire() -> None:
            nonlocal timer
            message.lease.mark_overdue()
            task.cancel()
            timer = loop.call_later(_UNWIND_S, on_stuck, timeout_error(timeout_s))

        timer = loop.call_later(timeout_s, expire)
        try:
            return await handler(message)
        except asyncio.CancelledError as error:
            if not message.lease.is_overdue or task.cancelling() > 1:
                raise
            raise timeout_error(timeout_s) from error
        finally:
            timer.cancel()
            if message.lease.is_overdue:
                task.uncancel()


def timeout_error(timeout_s: float) -> TimeoutError:
    """Return the error of an attempt that has timed out."""
    return TimeoutError(f"the handler did not return within {timeout_s:g} s")


async def _raise_if_rejected(result: asyncio.Future[Effect]) -> None:
    """Fail the attempt if a node rejects the handler's nack, which must not turn into an ack."""
    await asyncio.wait([result])
    if (error := rejection_of(result)) is not None:
        raise error
