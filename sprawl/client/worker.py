"""Run a handler for each message of a subscription.

A worker leases only as many messages as it can start within a few round trips, so other workers
get the rest.
"""

import asyncio
import inspect
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from sprawl.client import bounds
from sprawl.client._logging import get_logger
from sprawl.client._prefetch import PrefetchWindow
from sprawl.client._puller import Puller
from sprawl.client._threads import is_gevent_patched
from sprawl.client._worker_source import Source, release, remaining_s
from sprawl.client.ack_batcher import Effect
from sprawl.client.final_failure import FinalFailures, JobRejected, with_traceback
from sprawl.client.job_runner import AsyncHandler, JobRunner
from sprawl.client.lease import LeasedMessage
from sprawl.client.replies import reply_id_of
from sprawl.client.router import Router
from sprawl.client.stop_signals import is_raised_by_signal, on_stop_signal
from sprawl.client.stopping import is_stop
from sprawl.client.subscription import Subscription
from sprawl.client.subscriptions import SubscriptionConfig, SubscriptionOptions, Subscriptions
from sprawl.client.worker_monitor import WorkerMonitor
from sprawl.client.worker_setup import ensure_subscription
from sprawl.errors import Timeout, invalid_parameter

if TYPE_CHECKING:
    from sprawl.client.abandoned_jobs import AbandonedJob
    from sprawl.client.handler_threads import HandlerThreads

Handler = Callable[[Any], Any]
"""A coroutine function that takes a ``LeasedMessage``, or a plain one that takes its sync form."""

WorkerTopics = Sequence[str] | Mapping[str, Sequence[str]]
"""The topics of a worker's only subscription, or the topics of each subscription by name."""

_log: Final = get_logger(__name__)

# The time for which a cancelled worker waits for its pulls, whose messages would stay leased.
_CANCEL_WAIT_S: Final = 2.0
# The time in which interrupted threads can run their ``finally`` blocks.
_UNWIND_WAIT_S: Final = 2.0


class Worker:
    """Processes a subscription's messages. Create one with ``Client.worker``.

    | Event | The worker |
    |---|---|
    | The broker is unreachable, also at startup | Logs a warning and retries for ``outage_timeout_s`` |
    | The handler is running | Extends the lease, without a time limit |
    | It raises or calls ``sys.exit``, or decryption fails | Logs the error and nacks the message |
    | It runs longer than ``timeout_s`` | Cancels it if possible, logs a ``TimeoutError``, and nacks |
    | It calls ``nack`` or ``term`` | Keeps that result; a rejected nack fails the attempt |
    | It blocks the process past its lease | Extends or acks late, unless another worker has the job |
    | The lease is lost, or the job is cancelled | Stops the handler; see below |
    | SIGTERM, Ctrl-C or ``stop`` | Stops pulling, sets ``is_stopping`` and waits for running handlers |
    | ``drain_timeout_s`` passes, or a second signal | Interrupts them, and releases their messages without using an attempt |
    | The subscription is deleted, or ``outage_timeout_s`` passes | Waits for running handlers and raises |

    Both clients accept both kinds of handler. An ``async`` handler must not block the event loop. A
    plain function runs in a thread, and gets a message with blocking methods.

    ## Stopping handlers

    | ``stop_reason`` | An ``async`` handler | A plain handler | If it raises |
    |---|---|---|---|
    | ``cancelled`` | Is cancelled | Keeps running | The job is cancelled |
    | ``lease_lost`` | Is cancelled | Keeps running | The attempt counts |
    | ``shutdown`` | Is cancelled after ``drain_timeout_s`` | Gets ``JobStopped`` then | ``JobStopped`` releases the job without using an attempt |
    | ``timeout`` | Is cancelled | Keeps running | The attempt fails |

    A cancellation reaches the handler within two seconds. After a cancellation or a shutdown, a
    handler that returns has its job acknowledged.

    At ``timeout_s``, the worker fails the attempt of a plain handler and abandons it. The same
    happens to an ``async`` one that still runs two seconds later. An abandoned handler no longer
    counts towards ``concurrency``, and its ``ack``, ``nack`` and ``term`` return False. It can
    overlap the retry and the next job with its key. When more than 100 handlers are stuck like
    this, ``run`` raises ``Timeout``.

    At a shutdown, an interrupted plain handler has two seconds to run its ``finally`` blocks. A
    thread that is blocked outside the interpreter, as in ``time.sleep`` or a socket read, gets the
    exception only when that call returns. The worker then logs a warning, and releases the job when
    the thread ends or the process exits. After SIGKILL, the job returns when its lease would have
    ended.

    ## Lost leases

    A job whose lease is lost may be running on another worker, and its key is no longer blocked. If
    the process was paused or cut off past its lease, and the job was delivered again or became a
    dead letter, ``stop_reason`` is set as soon as the process reaches a node again. If a seek or a
    purge has removed the job, that takes up to two seconds.

    An outage alone stops no handler, because its lease may survive or be taken back. If a handler
    returns although its lease was lost, the job is acknowledged unless another worker has received
    it. A job that has lost the lease of its last attempt otherwise remains a dead letter.
    """

    def __init__(
        self,
        subscription: Subscription | Sequence[Subscription],
        admin: Subscriptions,
        handler: Handler,
        *,
        topics: WorkerTopics | None,
        concurrency: int,
        drain_timeout_s: float,
        options: SubscriptionOptions,
        update: bool = False,
        runner: JobRunner | None = None,
        max_prefetch: int = bounds.WORKER_PREFETCH_MAX,
        final_failures: FinalFailures | None = None,
    ) -> None:
        if not callable(handler):
            raise TypeError(f"handler must be callable, not {type(handler).__name__}")
        if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
            raise TypeError("handler must not be a generator function")
        if unknown := sorted(options.keys() - SubscriptionOptions.__optional_keys__):
            raise TypeError(f"unknown worker option: {', '.join(unknown)}")
        subscriptions = subscription if isinstance(subscription, Sequence) else [subscription]
        names = [one.name for one in subscriptions]
        self._topics = _topics_by_name(names, topics)
        if not isinstance(concurrency, int) or concurrency < 1:
            raise invalid_parameter(f"concurrency must be a positive integer, not {concurrency!r}")
        if not isinstance(max_prefetch, int) or max_prefetch < 0:
            raise invalid_parameter(
                f"max_prefetch must be an integer of at least 0, not {max_prefetch!r}"
            )
        if not drain_timeout_s >= 0:
            raise invalid_parameter(f"drain_timeout_s must be at least 0, not {drain_timeout_s}")
        if options and not update and len(self._topics) < len(names):
            raise invalid_parameter(
                f"{', '.join(options)} can only be set together with topics or update=True"
            )
        _check_ack_mode(options.get("ack", "explicit"))
        self.name: Final = ",".join(names)
        self._subscriptions = subscriptions
        self._admin = admin
        self._runner = runner
        self._final_failures = final_failures
        self._handler = handler
        self._router = handler if isinstance(handler, Router) else None
        self._update = update
        self._options = options
        self._concurrency = self._concurrency_limit = concurrency
        self._monitor: WorkerMonitor | None = None
        self._max_prefetch = max_prefetch
        self._drain_timeout_s = drain_timeout_s
        self._loop: asyncio.AbstractEventLoop | None = None
        self._run_task: asyncio.Task[Any] | None = None
        self._running: dict[asyncio.Task[None], LeasedMessage] = {}
        # The tasks of handlers that have outlived their timeout despite their cancellation.
        self._stuck: set[asyncio.Task[None]] = set()
        # Jobs that were returned with a delay, because their threads were still blocked.
        self._abandoned: list[AbandonedJob] = []
        self._changed = asyncio.Event()
        self._puller = Puller(self._free_count)
        # Tasks that wait for a node before they start handlers. No other message starts meanwhile.
        self._confirming: set[asyncio.Task[None]] = set()
        # The pending acks of messages with confirmed starts, which may have no attempt left.
        self._acks_before_start: set[asyncio.Future[Effect]] = set()
        self._threads: HandlerThreads | None = None
        self._fatal_error: BaseException | None = None
        self._is_connected = self._is_stopping = self._has_failed = False
        self._signals_count = 0

    async def run(self, *, handle_signals: bool = True) -> None:
        """Process messages until ``stop`` or a signal, then wait for the running handlers.

        It waits for a broker that is not up yet. Any exception from the handler, including
        ``SystemExit``, fails only that attempt. Cancelling this call cancels the handlers and
        releases their messages without counting an attempt.

        Args:
            handle_signals: Stop on SIGTERM and SIGINT, if this is the main thread. A second signal
                ends the wait for running handlers. This replaces the program's own signal handlers
                until the call returns, so pass False and call ``stop`` inside a web server.

        Raises:
            NotFound: The subscription does not exist or was deleted.
            Timeout: Too many handlers are still running after their timeout.
            ConnectionFailed: No node was reachable for ``outage_timeout_s``.
            InvalidRequest: The worker is already running, or the ack mode is not ``explicit``.
        """
        if self._loop is not None:
            raise invalid_parameter(f"the worker of {self.name} is already running")
        self._changed, self._puller = asyncio.Event(), Puller(self._free_count)
        self._fatal_error, self._has_failed = None, False
        self._loop = asyncio.get_running_loop()
        self._run_task = asyncio.current_task()
        try:
            async with AsyncExitStack() as stack:
                if handle_signals:
                    stack.enter_context(on_stop_signal(self._on_signal))
                if (configs := await self._connect()) is None:
                    return
                for subscription, config in zip(self._subscriptions, configs, strict=True):
                    _check_ack_mode(config.ack)
                    if self._runner and self._runner.stores_results and not config.history:
                        _log.warning(
                            "Worker %s: results are not stored, because the subscription has no "
                            "history. Set history to true, and restart the worker",
                            subscription.name,
                        )
                    if self._final_failures is not None:
                        self._final_failures.set_max_attempts(
                            subscription.name, config.max_attempts
                        )
                    stack.push_async_exit(subscription.open_with(config, for_worker=True))
                handler = self._handler
                if not _is_async(handler):
                    # Imported here because it loads uvloop, which slows the start of sprawlctl.
                    from sprawl.client.handler_threads import HandlerThreads

                    threads = self._threads = HandlerThreads(handler)
                    stack.callback(threads.close)
                    handler = threads.handle
                    if self._router is not None:
                        handler = partial(self._router.route, handler)
                await self._consume(configs, handler)
        finally:
            self._loop = self._run_task = None
            # Closing the subscriptions has sent their nacks.
            while self._abandoned:
                self._abandoned.pop().watch()

    def stop(self) -> None:
        """Stop pulling permanently, and make ``run`` return once the running handlers finish.

        Their jobs have ``is_stopping`` from now on. This method does not wait. It can be called from
        any thread, and from a handler.
        """
        self._is_stopping = True
        if (loop := self._loop) is not None:
            with suppress(RuntimeError):  # The loop has closed in the meantime.
                loop.call_soon_threadsafe(self._changed.set)

    def _on_signal(self) -> None:
        self._signals_count += 1
        self.stop()

    async def _connect(self) -> list[SubscriptionConfig] | None:
        """Wait for the subscriptions' settings. Return None if the worker is stopped first."""
        connecting = asyncio.create_task(self._ensure_subscriptions(), name=f"start of {self.name}")
        connecting.add_done_callback(lambda _: self._changed.set())
        try:
            await self._wait_until(lambda: self._is_stopping or connecting.done())
        finally:
            connecting.cancel()
            await asyncio.wait([connecting])
        return None if connecting.cancelled() else connecting.result()

    async def _ensure_subscriptions(self) -> list[SubscriptionConfig]:
        if self._router is not None:
            for one in self._subscriptions:
                await self._router.declare(one.name, self._admin.with_retry(one.outage_retry))
        return [
            await ensure_subscription(
                self._admin.with_retry(one.outage_retry),
                one.name,
                self._topics.get(one.name),
                self._options,
                update=self._update,
            )
            for one in self._subscriptions
        ]

    async def _consume(self, configs: Sequence[SubscriptionConfig], handler: AsyncHandler) -> None:
        puller, watchers = self._puller, []
        for rank, config in enumerate(configs):
            source = Source(
                self._subscriptions[rank],
                config,
                rank=rank,
                window=PrefetchWindow(config, self._concurrency, self._max_prefetch),
                puller=puller,
                on_start=partial(self._start, handler),
                on_failure=self._fail,
            )
            puller.add(source)
            watchers.append(asyncio.create_task(source.watch_config(self._admin)))
        if self._router is not None:
            watchers.append(asyncio.create_task(self._router.maintain()))
        self._is_connected, has_drained = True, False
        try:
            await self._wait_until(lambda: self._is_ending)
            puller.close()
            self._announce_shutdown()
            for task in (requests := puller.tasks | self._confirming):
                task.add_done_callback(lambda _: self._changed.set())
            await asyncio.gather(
                self._drain(lambda: not self._running, self._drain_timeout_s),
                self._drain(lambda: all(task.done() for task in requests), bounds.DRAIN_S_MAX),
            )
            has_drained = self._signals_count < 2
        finally:
            puller.close()
            await self._interrupt(watchers, 0 if has_drained else _CANCEL_WAIT_S)
        if self._fatal_error is not None:
            raise self._fatal_error

    def _announce_shutdown(self) -> None:
        for message in self._running.values():
            message.lease.stop_reason = message.lease.stop_reason or "shutdown"

    async def _interrupt(self, watchers: list[asyncio.Task[None]], pulls_wait_s: float) -> None:
        """Cancel the remaining handlers and requests, and release their messages."""
        if self._running:
            _log.warning(
                "Worker %s: releasing %d unfinished message(s)", self.name, len(self._running)
            )
        unfinished, pulls = dict(self._running), set(self._puller.tasks)
        self._announce_shutdown()
        for message in unfinished.values():
            message.lease.is_interrupted = True
        tasks = [*watchers, *self._confirming, *unfinished]
        in_threads = {task for task, message in unfinished.items() if message.lease.is_in_thread}
        for task in set(tasks) - in_threads:
            task.cancel()
        if self._threads is not None:
            self._threads.interrupt()
        try:
            try:
                await asyncio.gather(_wait(pulls, pulls_wait_s), _wait(in_threads, _UNWIND_WAIT_S))
            finally:
                for task in pulls | in_threads:
                    task.cancel()
            await asyncio.wait([*tasks, *pulls], timeout=bounds.DRAIN_S_MAX)
        finally:
            # A handler may not have started, or may ignore its cancellation.
            for task, message in unfinished.items():
                release(message, is_running=not task.done())

    def _release_stopped(self, source: Source, message: LeasedMessage) -> None:
        """Return the job of a handler that was asked to stop."""
        lease, name = message.lease, source.subscription.name
        is_cancelled, was_settled = lease.stop_reason == "cancelled", lease.is_settled
        thread = None if self._threads is None else self._threads.thread_of(lease)
        release(message)
        if is_cancelled:
            _log.info("Worker %s: message %s was cancelled", name, message.id)
        elif lease.stop_reason == "lease_lost":
            _log.warning("Worker %s: stopped message %s, whose lease was lost", name, message.id)
        elif thread is not None and not was_settled:
            from sprawl.client.abandoned_jobs import AbandonedJob

            _log.warning(
                "Worker %s: the handler of message %s is still running; the message is released "
                "when the handler ends or this process exits",
                name,
                message.id,
            )
            caller, delay_s = source.subscription._caller, remaining_s(message)  # noqa: SLF001
            self._abandoned.append(AbandonedJob(caller, name, message.id, thread, delay_s))
        elif not (was_settled or lease.is_interrupted):
            _log.info("Worker %s: released message %s, whose handler has stopped", name, message.id)

    def _fail(self, error: BaseException) -> None:
        """End this run, and make it raise ``error`` unless that is a cancellation."""
        if not isinstance(error, asyncio.CancelledError):
            self._fatal_error = self._fatal_error or error
        self._has_failed = True
        self._changed.set()

    @property
    def _is_ending(self) -> bool:
        return self._is_stopping or self._has_failed

    async def _drain(self, is_done: Callable[[], bool], timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wait_until(lambda: is_done() or self._signals_count > 1)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    def _free_count(self) -> int:
        if self._is_ending or self._confirming:
            return 0
        return self._concurrency_limit - len(self._running)

    def _start(self, handler: AsyncHandler, source: Source, messages: list[LeasedMessage]) -> None:
        assert self._loop is not None
        is_old = self._loop.time() - messages[0].lease.checked_s > source.window.unchecked_s
        if is_old or self._acks_before_start or any(it.lease.needs_confirmation for it in messages):
            task = asyncio.create_task(
                self._confirm_and_start(handler, source, messages, is_old=is_old)
            )
            self._confirming.add(task)
            task.add_done_callback(partial(self._on_confirmed, messages))
        else:
            self._start_handlers(handler, source, messages)

    async def _confirm_and_start(
        self, handler: AsyncHandler, source: Source, messages: list[LeasedMessage], *, is_old: bool
    ) -> None:
        """Wait for the confirmations that these messages need, and for the urgent acks.

        With ``is_old``, they have waited so long that a cancellation or a pause may have occurred.
        """
        if is_old and not all(one.lease.is_settled for one in messages):
            await source.subscription.heartbeats.check()
        acks, confirm = list(self._acks_before_start), source.subscription.confirm_start
        await asyncio.gather(*(confirm(one) for one in messages if one.lease.needs_confirmation))
        if acks:
            await asyncio.wait(acks)
        now_s = asyncio.get_running_loop().time()
        for message in messages:  # The wait may have lasted as long as an outage.
            message.lease.is_lost |= message.lease.until_s <= now_s
        self._start_handlers(handler, source, messages)

    def _on_confirmed(self, messages: list[LeasedMessage], task: asyncio.Task[None]) -> None:
        self._confirming.discard(task)
        if error := asyncio.CancelledError() if task.cancelled() else task.exception():
            for message in messages:
                release(message)
            self._fail(error)
        self._puller.wake()

    def _start_handlers(
        self, handler: AsyncHandler, source: Source, messages: list[LeasedMessage]
    ) -> None:
        assert self._loop is not None
        on_done = partial(self._on_task_done, source, time.monotonic())
        for message in messages:
            lease = message.lease
            if lease.is_lost or lease.needs_confirmation or self._is_ending:
                release(message)
                self._puller.wake()
            else:
                lease.is_started = True
                task = self._loop.create_task(self._process(handler, source, message))
                self._running[task] = message
                task.add_done_callback(on_done)

    def _abandon(self, source: Source, task: asyncio.Task[None], error: TimeoutError) -> None:
        """Leave a stuck ``async`` handler to itself, and fail its attempt in another task."""

        async def fail(_: LeasedMessage) -> None:
            raise error

        message = self._running[task]
        if message.lease.is_interrupted:
            return  # The stopping worker releases the job.
        self._stuck.add(task)
        del self._running[task]
        failing = asyncio.create_task(self._process(fail, source, message))
        self._running[failing] = message
        failing.add_done_callback(partial(self._on_task_done, source, time.monotonic()))

    def _on_task_done(self, source: Source, began_s: float, task: asyncio.Task[None]) -> None:
        self._running.pop(task, None)
        self._stuck.discard(task)
        source.window.record_job(time.monotonic() - began_s)
        self._puller.wake()
        if not self._running and self._is_ending:
            self._changed.set()

    async def _process(self, handler: AsyncHandler, source: Source, message: LeasedMessage) -> None:
        name, lease, runner = source.subscription.name, message.lease, self._runner
        reply_id = None if runner is None else reply_id_of(message)
        failure = reply = raised = None
        # A requester gets the failure, so a retry must not succeed unnoticed.
        is_final = reply_id is not None
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        try:
            lease.handler_task = task
            try:
                if runner is None:
                    await handler(message)
                else:
                    timeout_s = None if self._router is None else self._router.timeout_s(message)
                    attempt = runner.run(
                        handler,
                        name,
                        message,
                        is_request=reply_id is not None,
                        has_history=source.has_history,
                        timeout_s=timeout_s,
                        on_stuck=partial(self._abandon, source, task),
                    )
                    if self._monitor is not None:
                        attempt = self._monitor.run(name, message, timeout_s, attempt)
                    reply = await attempt
            finally:
                lease.handler_task = None
                if lease.is_overdue:
                    self._check_stuck_handlers()
            if task in self._stuck:
                return
        except BaseException as error:
            if asyncio.current_task(loop) is not task:
                raise  # The garbage collector is closing this coroutine.
            if is_raised_by_signal(error):
                release(message)
                raise
            if task in self._stuck:
                return
            # A handler can also get CancelledError from something that it awaits.
            if lease.is_interrupted or lease.is_stopped_by(error) or self._is_cancelled(error):
                if not (is_stop(error) or isinstance(error, asyncio.CancelledError)):
                    _log.exception("Worker %s: message %s failed while stopping", name, message.id)
                self._release_stopped(source, message)
                return
            job = self._router.describe(message) if self._router else f"message {message.id}"
            _log.exception("Worker %s: %s failed on attempt %d", name, job, message.attempt)
            if self._router is None:
                failure = lease.reason_for(error)
            else:
                failure = self._router.describe_failure(message, error)
                is_final = is_final or self._router.is_final_failure(message, error)
            lease.attach_error(error)
            # The exception refers to this frame, so keep it only if it is needed.
            raised = None if self._final_failures is None else error
            if runner is not None and reply_id is not None and not lease.is_nacked:
                reply = runner.encode_failure(error)
        if runner is not None and reply_id is not None and reply is not None:
            await runner.reply(message, reply_id, reply)
        if self._final_failures is not None and lease.stop_reason != "cancelled":
            failure = await self._report_if_final(name, message, raised, is_final) or failure
        await self._settle(source, message, failure, is_final=is_final)

    async def _report_if_final(
        self, name: str, message: LeasedMessage, error: BaseException | None, is_terminated: bool
    ) -> str | None:
        """Call the hook if this attempt dead-letters the message. Return a reason with a traceback."""
        failures, lease = self._final_failures, message.lease
        assert failures is not None
        if lease.is_settled:
            if lease.failure_reason is None:
                return None
            is_terminated = lease.term_reason is not None
            error = JobRejected(lease.failure_reason) if error is None else error
        elif error is None:
            return None
        if not (is_terminated or await failures.is_last_attempt(name, message)):
            return None
        await failures.call_hook(name, message, error)
        if lease.is_settled or lease.is_confidential or not failures.keeps_traceback:
            return None
        return with_traceback(lease.reason_for(error), error)

    async def _settle(
        self, source: Source, message: LeasedMessage, failure: str | None, *, is_final: bool
    ) -> None:
        """Send the outcome of an attempt, unless the handler has settled the message itself."""
        lease = message.lease
        if lease.result is not None:
            await asyncio.wait([source.track(message, lease.result)])
        if lease.is_settled or (failure is None and self._defer_ack(source, message)):
            return
        if failure is None:
            await asyncio.wait([source.track(message, message.ack())])
            return
        delay_s = None if self._router is None else self._router.retry_delay_s(message)
        if (result := source.fail(message, failure, delay_s, is_final=is_final)) is not None:
            await asyncio.wait([result])

    def _defer_ack(self, source: Source, message: LeasedMessage) -> bool:
        """Acknowledge a message in the background. Return False if the caller has to do it."""
        if self._is_ending:
            return False
        if not message.lease.requires_start_confirmation:
            return self._puller.acknowledge(source, message)
        # If the next handler crashed the worker first, this message could become a dead letter.
        result = source.track(message, message.ack())
        self._acks_before_start.add(result)
        result.add_done_callback(self._acks_before_start.discard)
        return True

    def _check_stuck_handlers(self) -> None:
        """Stop the worker before handlers that never return exhaust the process."""
        busy_count = len(self._running) if self._threads is None else self._threads.busy_count
        if busy_count + len(self._stuck) > self._concurrency + bounds.STUCK_THREADS_MAX:
            self._fatal_error = Timeout(
                f"worker {self.name} stopped, because more than {bounds.STUCK_THREADS_MAX} handlers "
                "are still running after their timeout; restart the process"
            )
            self.stop()

    def _is_cancelled(self, error: BaseException) -> bool:
        """Return whether ``run`` was cancelled along with a handler, as ``asyncio.run`` does."""
        is_cancelling = self._run_task is not None and self._run_task.cancelling() > 0
        return is_cancelling and isinstance(error, asyncio.CancelledError)


class BlockingWorker:
    """The blocking form of ``Worker``, returned by ``sprawl.client.sync.Client.worker``."""

    def __init__(self, worker: Worker) -> None:
        self.name: Final = worker.name
        self._worker = worker

    def run(self, *, handle_signals: bool = True) -> None:
        """Process messages until ``stop`` or a signal. See ``Worker.run``."""
        # A separate loop, because handlers may make calls that wait for the client's own loop.
        if not is_gevent_patched():
            asyncio.run(self._worker.run(handle_signals=handle_signals))
            return
        from sprawl.client.background import BackgroundLoop

        with ExitStack() as stack:
            if handle_signals:
                stack.enter_context(on_stop_signal(self._worker._on_signal))  # noqa: SLF001
            loop = BackgroundLoop()
            stack.callback(loop.stop)
            loop.call(self._worker.run(handle_signals=False))

    def stop(self) -> None:
        """Make ``run`` return once the running handlers finish. See ``Worker.stop``."""
        self._worker.stop()


async def _wait(tasks: set[asyncio.Task[None]], timeout_s: float) -> None:
    if tasks and timeout_s:
        await asyncio.wait(tasks, timeout=timeout_s)


def _topics_by_name(names: Sequence[str], topics: WorkerTopics | None) -> dict[str, Sequence[str]]:
    """Validate a worker's subscription names, and return the topics that are given for each."""
    if not names or len(set(names)) < len(names):
        raise invalid_parameter(
            f"a worker needs one or more distinct subscription names, not {names}"
        )
    if topics is None:
        return {}
    if not isinstance(topics, Mapping) and len(names) > 1:
        raise TypeError(
            f"topics of several subscriptions must be a mapping, such as {{{names[0]!r}: [...]}}"
        )
    by_name = dict(topics) if isinstance(topics, Mapping) else {names[0]: topics}
    for name, given in by_name.items():
        if name not in names:
            raise invalid_parameter(f"topics has the key {name!r}, which is not one of {names}")
        if isinstance(given, str):
            raise TypeError(f"topics must be a list of names, such as [{given!r}]")
    return by_name


def _check_ack_mode(mode: str) -> None:
    if mode != "explicit":
        raise invalid_parameter(f'a worker needs ack="explicit" to retry messages, not "{mode}"')


def _is_async(handler: Handler) -> bool:
    return any(map(inspect.iscoroutinefunction, (handler, type(handler).__call__)))
