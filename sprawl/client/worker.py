"""Run a handler for each message of a subscription.

A worker leases only as many messages as it can start at once, so other workers get the rest.
"""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Any, Final

import msgspec

from sprawl.client import bounds
from sprawl.client.lease import LeasedMessage
from sprawl.client.stop_signals import is_raised_by_signal, on_stop_signal
from sprawl.client.subscription import Subscription
from sprawl.client.subscriptions import SubscriptionConfig, SubscriptionOptions, Subscriptions
from sprawl.errors import InvalidRequest, NotFound, SprawlError

Handler = Callable[[Any], Any]
"""A coroutine function that takes a ``LeasedMessage``, or a plain one that takes its sync form."""

_AsyncHandler = Callable[[LeasedMessage], Awaitable[object]]

_log: Final = logging.getLogger(__name__)

# Cancelling a pull could strand the messages in its response until their leases expire. A stopping
# worker waits for its last pull instead, so pulls are short.
_PULL_WAIT_S: Final = 1.0


class Worker:
    """Processes a subscription's messages. Create one with ``Client.worker``."""

    def __init__(
        self,
        subscription: Subscription,
        admin: Subscriptions,
        handler: Handler,
        *,
        topics: Sequence[str] | None,
        concurrency: int,
        drain_timeout_s: float,
        options: SubscriptionOptions,
    ) -> None:
        if not callable(handler):
            raise TypeError(f"handler must be callable, not {type(handler).__name__}")
        if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
            raise TypeError("handler must not be a generator function")
        if unknown := sorted(options.keys() - SubscriptionOptions.__optional_keys__):
            raise TypeError(f"unknown worker option: {', '.join(unknown)}")
        if isinstance(topics, str):
            raise TypeError(f"topics must be a list of names, such as [{topics!r}]")
        if not isinstance(concurrency, int) or concurrency < 1:
            raise _invalid(f"concurrency must be a positive integer, not {concurrency!r}")
        if not drain_timeout_s >= 0:
            raise _invalid(f"drain_timeout_s must be at least 0, not {drain_timeout_s}")
        if options and topics is None:
            raise _invalid(f"{', '.join(options)} can only be set together with topics")
        _check_ack_mode(options.get("ack", "explicit"))
        self.name: Final = subscription.name
        self._subscription = subscription
        self._admin = admin.with_retry(subscription.outage_retry)
        self._handler = handler
        self._topics = topics
        self._options = options
        self._concurrency = concurrency
        self._drain_timeout_s = drain_timeout_s
        self._loop: asyncio.AbstractEventLoop | None = None
        self._run_task: asyncio.Task[Any] | None = None
        self._running: dict[asyncio.Task[None], LeasedMessage] = {}
        self._changed = asyncio.Event()
        self._is_stopping = False
        self._signals_count = 0

    async def run(self, *, handle_signals: bool = True) -> None:
        """Process messages until ``stop`` or a signal, then wait for the running handlers.

        It waits for a broker that is not up yet. Any exception from the handler, including
        ``SystemExit``, fails only that attempt. Cancelling this call cancels the handlers and
        releases their messages without counting an attempt.

        Args:
            handle_signals: Stop on SIGTERM and SIGINT, if this is the main thread. A second signal
                ends the wait for running handlers.

        Raises:
            NotFound: The subscription does not exist or was deleted.
            Conflict: It exists with settings that differ from the given ones.
            ConnectionFailed: No node was reachable for five minutes.
            InvalidRequest: The worker is already running, or the ack mode is not ``explicit``.
        """
        if self._loop is not None:
            raise _invalid(f"the worker of {self.name} is already running")
        self._changed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._run_task = asyncio.current_task()
        try:
            async with AsyncExitStack() as stack:
                if handle_signals:
                    stack.enter_context(on_stop_signal(self._on_signal))
                if (config := await self._connect()) is None:
                    return
                _check_ack_mode(config.ack)
                self._subscription.open_with(config)
                stack.push_async_exit(self._subscription)
                handler = self._handler
                if not _is_async(handler):
                    # Imported here because it loads uvloop, which slows the start of sprawlctl.
                    from sprawl.client.handler_threads import HandlerThreads

                    threads = HandlerThreads(handler)
                    stack.callback(threads.close)
                    handler = threads.handle
                await self._consume(handler)
        finally:
            self._loop = self._run_task = None

    def stop(self) -> None:
        """Stop pulling permanently, and make ``run`` return once the running handlers finish.

        This method does not wait. It can be called from any thread, and from a handler.
        """
        self._is_stopping = True
        if (loop := self._loop) is not None:
            with suppress(RuntimeError):  # The loop has closed in the meantime.
                loop.call_soon_threadsafe(self._changed.set)

    def _on_signal(self) -> None:
        self._signals_count += 1
        self.stop()

    async def _connect(self) -> SubscriptionConfig | None:
        """Wait for the subscription's settings. Return None if the worker is stopped first."""
        connecting = asyncio.create_task(self._ensure_subscription(), name=f"start of {self.name}")
        connecting.add_done_callback(lambda _: self._changed.set())
        try:
            await self._wait_until(lambda: self._is_stopping or connecting.done())
        finally:
            connecting.cancel()
            await asyncio.wait([connecting])
        return None if connecting.cancelled() else connecting.result()

    async def _ensure_subscription(self) -> SubscriptionConfig:
        """Create the subscription, or check the given settings against the existing one."""
        if self._topics is None:
            return (await self._admin.get(self.name)).config
        options = self._options.copy()
        try:
            config = (await self._admin.get(self.name)).config
        except NotFound:
            options.setdefault("from_", "earliest")
        else:
            if _matches(config, self._topics, options):
                return config
            options.setdefault("from_", config.from_)  # The broker reports what else differs.
        return (await self._admin.put(self.name, topics=self._topics, **options)).config

    async def _consume(self, handler: _AsyncHandler) -> None:
        puller = asyncio.create_task(self._pull(handler), name=f"worker of {self.name}")
        puller.add_done_callback(self._on_task_done)
        try:
            await self._wait_until(lambda: self._is_stopping or puller.done())
            await asyncio.gather(
                self._drain(lambda: not self._running, self._drain_timeout_s),
                self._drain(puller.done, bounds.DRAIN_S_MAX),
            )
        finally:
            if self._running:
                _log.warning(
                    "Worker %s: releasing %d unfinished message(s)", self.name, len(self._running)
                )
            tasks, unfinished = [puller, *self._running], list(self._running.values())
            for message in unfinished:
                message.lease.is_interrupted = True
            for task in tasks:
                task.cancel()
            try:
                await asyncio.wait(tasks, timeout=bounds.DRAIN_S_MAX)
            finally:
                # A handler may not have started, or may ignore its cancellation.
                for message in unfinished:
                    _release(message)
        if not puller.cancelled():
            puller.result()

    async def _drain(self, is_done: Callable[[], bool], timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wait_until(lambda: is_done() or self._signals_count > 1)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        self._running.pop(task, None)
        self._changed.set()

    async def _pull(self, handler: _AsyncHandler) -> None:
        while not self._is_stopping:
            idle_count = self._concurrency - len(self._running)
            for message in await self._subscription.fetch(idle_count, _PULL_WAIT_S):
                self._start(handler, message)
            await self._wait_until(
                lambda: self._is_stopping or len(self._running) < self._concurrency
            )

    def _start(self, handler: _AsyncHandler, message: LeasedMessage) -> None:
        if self._is_stopping:
            _release(message)
            return
        task = asyncio.create_task(self._process(handler, message), name=f"message {message.id}")
        self._running[task] = message
        task.add_done_callback(self._on_task_done)

    async def _process(self, handler: _AsyncHandler, message: LeasedMessage) -> None:
        failure = None
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        try:
            await handler(message)
        except BaseException as error:
            if asyncio.current_task(loop) is not task:
                raise  # The garbage collector is closing this coroutine.
            if is_raised_by_signal(error):
                _release(message)
                raise
            # A handler can also get CancelledError from something that it awaits.
            if message.lease.is_interrupted or self._is_cancelled(error):
                _release(message)
                return
            _log.exception(
                "Worker %s: message %s failed on attempt %d", self.name, message.id, message.attempt
            )
            failure = message.lease.reason_for(error)
        if not message.lease.is_settled:
            await self._settle(message, failure)

    def _is_cancelled(self, error: BaseException) -> bool:
        """Return whether ``run`` was cancelled along with a handler, as ``asyncio.run`` does."""
        is_cancelling = self._run_task is not None and self._run_task.cancelling() > 0
        return is_cancelling and isinstance(error, asyncio.CancelledError)

    async def _settle(self, message: LeasedMessage, failure: str | None) -> None:
        try:
            result = await (message.ack() if failure is None else message.nack(reason=failure))
        except SprawlError as error:
            _log.warning("Worker %s: cannot settle message %s: %r", self.name, message.id, error)
            return
        if result is False:
            _log.warning(
                "Worker %s: the lease of message %s expired, so it may be processed again",
                self.name,
                message.id,
            )


class BlockingWorker:
    """The blocking form of ``Worker``, returned by ``sprawl.client.sync.Client.worker``."""

    def __init__(self, worker: Worker) -> None:
        self.name: Final = worker.name
        self._worker = worker

    def run(self, *, handle_signals: bool = True) -> None:
        """Process messages until ``stop`` or a signal. See ``Worker.run``."""
        # A separate loop, because handlers may make calls that wait for the client's own loop.
        asyncio.run(self._worker.run(handle_signals=handle_signals))

    def stop(self) -> None:
        """Make ``run`` return once the running handlers finish. See ``Worker.stop``."""
        self._worker.stop()


def _release(message: LeasedMessage) -> None:
    """Return an unsettled message without counting an attempt."""
    # Closing the subscription waits for this request. If it fails, the lease expires.
    message.nack(untried=True).add_done_callback(asyncio.Future.exception)


def _invalid(detail: str) -> InvalidRequest:
    return InvalidRequest(detail, code="invalid_parameter")


def _check_ack_mode(mode: str) -> None:
    if mode != "explicit":
        raise _invalid(f'a worker needs ack="explicit" to retry messages, not "{mode}"')


def _is_async(handler: Handler) -> bool:
    return any(map(inspect.iscoroutinefunction, (handler, type(handler).__call__)))


def _matches(
    config: SubscriptionConfig, topics: Sequence[str], options: SubscriptionOptions
) -> bool:
    """Return whether ``config`` has the given settings. Omitted settings may have any value."""
    actual = msgspec.structs.asdict(config) | {"headers": config.filter.get("headers", {})}
    wanted = {**options, "retry": list(options.get("retry", config.retry))}
    return set(topics) == set(config.topics) and all(
        actual.get(name) == value for name, value in wanted.items()
    )
