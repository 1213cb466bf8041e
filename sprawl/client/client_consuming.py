"""The methods of the asyncio client that create readers, consumers and workers."""

from collections.abc import Mapping, Sequence
from typing import Unpack

from sprawl.client import bounds, lazy
from sprawl.client._values import TextLike
from sprawl.client.client_base import ClientBase
from sprawl.client.durations import Seconds, to_seconds


class ConsumingMethods(ClientBase):
    """Reads topics and consumes subscriptions."""

    def read(
        self,
        topic: str,
        *,
        from_: str = "earliest",
        partition: int | None = None,
        follow: bool = True,
        limit: int | None = None,
        key: bytes | TextLike | None = None,
        headers: Mapping[str, TextLike] | None = None,
        on_gap: lazy.reader.OnGap = "raise",
        wait_for_topic: bool = False,
    ) -> lazy.reader.Reader:
        """Create a reader for a topic or pattern.

        Args:
            topic: Topic name, or a pattern such as ``orders.*`` or ``orders.>``.
            from_: ``earliest``, ``latest``, ``offset:N``, ``time:RFC3339``, ``-10m`` or
                ``cursor:C``.
            partition: Read only this partition.
            follow: Wait for new messages instead of stopping at the current end.
            limit: Stop after this many messages.
            key: Return only messages with this key.
            headers: Return only messages with all of these headers.
            on_gap: Whether to ``raise`` or ``skip`` when messages have expired, were lost, or were
                deleted with their topic.
            wait_for_topic: Treat a topic that does not exist yet as empty, instead of raising
                ``NotFound``.

        Returns:
            An iterator over the messages. It sends no request until it is used.
        """
        return lazy.reader.Reader(
            self._caller,
            self._partitions,
            topic,
            from_=from_,
            partition=partition,
            follow=follow,
            limit=limit,
            key=key,
            headers=headers,
            on_gap=on_gap,
            wait_for_topic=wait_for_topic,
            encryption=self._encryption,
        )

    def subscription(
        self,
        name: str,
        *,
        topics: Sequence[str] | None = None,
        prefetch: int = bounds.PREFETCH,
        worker_name: str | None = None,
        outage_timeout_s: Seconds | None = None,
        **options: Unpack[lazy.subscriptions.SubscriptionOptions],
    ) -> lazy.subscription.Subscription:
        """Create a consumer for a subscription (a work queue).

        An existing subscription keeps its settings. Opening it raises ``Conflict`` if it has
        another ``ack`` mode or reads none of ``topics``.

        Args:
            name: Subscription name.
            topics: Topics or patterns with which to create the subscription. If omitted, the
                subscription must exist.
            prefetch: Messages per pull. One further pull runs ahead. 0 pulls one message on demand.
            worker_name: Name in the subscription's list of workers. The default is ``host:pid``.
            outage_timeout_s: Time to retry an unreachable cluster. None waits indefinitely.
            **options: Settings for a new subscription. See ``SubscriptionOptions``.

        Returns:
            A consumer, to be opened as a context manager and then iterated.

        Raises:
            InvalidRequest: ``prefetch`` is out of range, or options are given without ``topics``.
        """
        return lazy.subscription.Subscription(
            self._caller,
            name,
            topics=topics,
            prefetch=prefetch,
            worker_name=worker_name,
            outage_retry=lazy.outage_log.retry_during_outage(
                self._caller.retry, name, to_seconds(outage_timeout_s)
            ),
            options=options,
            encryption=self._encryption,
        )

    def worker(
        self,
        name: str | Sequence[str],
        handler: lazy.worker.Handler,
        *,
        topics: lazy.worker.WorkerTopics | None = None,
        concurrency: int = 1,
        max_prefetch: int = bounds.WORKER_PREFETCH_MAX,
        timeout_s: Seconds | None = None,
        drain_timeout_s: Seconds = bounds.WORKER_DRAIN_S,
        update: bool = False,
        worker_name: str | None = None,
        outage_timeout_s: Seconds | None = None,
        on_final_failure: lazy.final_failure.FailureHook | None = None,
        keep_traceback: bool = False,
        store_results: bool = False,
        **options: Unpack[lazy.subscriptions.SubscriptionOptions],
    ) -> lazy.worker.Worker:
        """Create a worker that calls ``handler`` for each message of a subscription.

        A message is acknowledged when the handler returns, and retried on the subscription's
        ``retry`` schedule when it raises. Its lease is extended in the meantime.

        An existing subscription keeps its position. The worker raises ``Conflict`` if it reads none
        of ``topics``. With ``update``, the settings that you do not pass stay, and the worker that
        starts last decides.

        ## Priorities

        A worker with several subscriptions takes its next message from the first one that has any.
        So that none starves, the second also gets one message for every 10 from the first, the
        third one for every 20 from those before it, and so on. They share ``concurrency`` and the
        options.

        ## Prefetch

        A worker prefetches quick jobs, and releases them if handlers slow down. A job uses no
        attempt until it starts, even if the worker crashes. A crash repeats the jobs that finished
        since the last pull.

        A running job is reported with its first progress value, or within about a second. From then
        on, the attempt counts and has a history record even if the worker is killed. If the worker
        is killed or frozen before that and another worker gets the job, the attempt is not counted.
        That happens once per job at most.

        A cancellation or a pause recalls prefetched jobs. Before a worker starts a job that has
        waited for over 50 ms and six round trips, it checks its whole buffer in one request. A job
        that starts sooner is stopped like any running one. ``subscription`` and Celery check their
        buffers once a second.

        Prefetching is off with ``max_rate``, ``max_in_flight_per_key`` or a ``max_in_flight`` below
        1,000. With ``fair``, it is off once the worker has received a message with a key or a
        priority. A running worker notices such an edit within about 10 s.

        ## Final failures

        An attempt is final if it fails as attempt ``max_attempts``, if the handler calls ``term``,
        or if it fails a request. After the handler's own ``term`` or ``nack``, ``on_final_failure``
        gets a ``JobRejected`` with the reason. The hook has 30 seconds. If it fails, the worker
        logs the error and the message still becomes a dead letter.

        The hook is not called if the worker crashes during the last attempt or cannot decrypt the
        message, and a worker can take 10 seconds to notice an edit of ``max_attempts``. To act on
        every dead letter, run a worker on the dead-letter topic instead.

        A reason with its traceback has at most 1,024 characters. It names files, lines and
        functions, but no variables. Tracebacks are off by default, because they change the
        ``dead-letter-reason`` header, which redrive filters match exactly. Encrypted messages get
        none.

        Args:
            name: Subscription name, or several in order of priority, highest first.
            handler: A coroutine function, or a plain function, which runs in a thread.
            topics: Topics or patterns with which to create the subscription if it does not exist.
                For several subscriptions, a mapping from their names to such lists.
            concurrency: Maximum number of messages that are handled at once.
            max_prefetch: Maximum number of further messages to lease from each subscription. The
                worker prefetches only what it expects to start within three round trips.
            timeout_s: Time after which a running handler fails its attempt. One that keeps running
                can overlap the next attempt, but can no longer settle its message.
            drain_timeout_s: Time that running handlers get to finish when the worker stops.
            update: Apply ``topics`` and ``options`` to an existing subscription if they differ.
                Otherwise the worker logs the difference and uses the stored settings.
            worker_name: Name in the subscription's list of workers. The default is ``host:pid``.
            outage_timeout_s: Time to retry an unreachable cluster. None waits indefinitely.
            on_final_failure: Called with the message and the exception when an attempt makes the
                message a dead letter. A coroutine function, or a plain one, which runs in a thread.
            keep_traceback: Append the innermost frames of that exception to the dead letter's reason.
            store_results: Keep what the handler returns, up to 1 MiB, and the error of each
                failed attempt in the subscription's history.
            **options: See ``SubscriptionOptions``. ``from_`` defaults to ``earliest``, and
                ``history`` to true.

        Returns:
            A worker. Call its ``run`` method.

        Raises:
            TypeError: ``handler`` is not a function, or an option is unknown.
            InvalidRequest: An option is invalid, or options are given without ``topics``.
        """
        return lazy.worker.Worker(
            [
                self.subscription(one, worker_name=worker_name, outage_timeout_s=outage_timeout_s)
                for one in ([name] if isinstance(name, str) else name)
            ],
            lazy.subscriptions.Subscriptions(self._caller),
            handler,
            topics=topics,
            concurrency=concurrency,
            max_prefetch=max_prefetch,
            drain_timeout_s=to_seconds(drain_timeout_s),
            options=options,
            update=update,
            runner=lazy.job_runner.JobRunner(
                self._replies, self._tracing, to_seconds(timeout_s), stores_results=store_results
            ),
            final_failures=lazy.final_failure.FinalFailures(
                lazy.subscriptions.Subscriptions(self._caller),
                on_final_failure,
                keeps_traceback=keep_traceback,
            )
            if on_final_failure is not None or keep_traceback
            else None,
        )
