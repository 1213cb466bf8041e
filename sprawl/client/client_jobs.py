"""The methods of the asyncio client that concern one published job."""

from collections.abc import AsyncIterator
from typing import Any

from sprawl.client import bounds, lazy
from sprawl.client._values import TextLike
from sprawl.client.client_base import ClientBase
from sprawl.client.durations import Seconds, WholeSeconds, to_seconds, to_whole_seconds
from sprawl.client.message import Receipt
from sprawl.client.urls import id_of


class JobMethods(ClientBase):
    """Follows, signals, cancels and promotes jobs."""

    async def status(
        self, job: Receipt | TextLike, *, subscription: str | None = None, topic: str | None = None
    ) -> lazy.job_status.JobStatus:
        """Get a job's state, attempts, error and progress.

        Args:
            job: Its receipt, or any of its ids. An id that was used again means the newest job.
            subscription: Needed only if several subscriptions deliver it.
            topic: Match the id only in this topic.

        Returns:
            The job's status in one subscription.

        Raises:
            Conflict: Several subscriptions deliver it, and none is named.
            NotFound: The job or the subscription does not exist.
            Expired: No record of the job is left.
        """
        return await lazy.job_status.JobQuery(self._caller, job, subscription, topic).status()

    async def wait(
        self,
        job: Receipt | TextLike,
        *,
        timeout_s: Seconds = bounds.CALL_TIMEOUT_S,
        subscription: str | None = None,
        topic: str | None = None,
        wait_for_publish: bool | None = None,
    ) -> lazy.job_status.JobStatus:
        """Wait until a job is final, whatever its outcome. Its subscription must keep a history.

        A timeout or a cancelled task ends only the wait. A timeout takes up to half a second more
        to get the job's ``state`` for its ``members``, and omits that if many waits time out
        together.

        The calls of ``wait`` and ``result`` on one event loop, or in all threads of a blocking
        client, share 16 connections that no other request uses. More than about 16,000 waits can
        use more. While all are busy, a new wait is sent after 5 to 250 ms. Waits continue through a
        failover.

        Args:
            job: Its receipt, or any of its ids.
            timeout_s: Time to wait, including the job's retries.
            subscription: Needed only if several subscriptions deliver it.
            topic: Match the id only in this topic.
            wait_for_publish: Wait for a job that does not exist yet, instead of raising
                ``NotFound``. The default is true for an id that the outbox has generated.

        Returns:
            The job's status. It is ``final``, unless it is that of a held job batch.

        Raises:
            Timeout: It has not finished in time. It may still do so.
            Conflict: Its subscription keeps no history, or the id or the subscription is ambiguous.
            NotFound: The job or the subscription does not exist.
            Expired: No record of the job is left.
        """
        query = lazy.job_status.JobQuery(self._caller, job, subscription, topic, wait_for_publish)
        return await query.wait(to_seconds(timeout_s))

    async def result(
        self,
        job: Receipt | TextLike,
        *,
        timeout_s: Seconds = bounds.CALL_TIMEOUT_S,
        subscription: str | None = None,
        topic: str | None = None,
        wait_for_publish: bool | None = None,
    ) -> Any:
        """Wait for a job to finish, and return its result. Its subscription must keep a history.

        The job's worker needs ``store_results=True``. A completed job batch without a final job
        returns None.

        Args:
            job: Its receipt, or any of its ids.
            timeout_s: Time to wait, including the job's retries.
            subscription: Needed only if several subscriptions deliver it.
            topic: Match the id only in this topic.
            wait_for_publish: Wait for a job that does not exist yet, instead of raising
                ``NotFound``. The default is true for an id that the outbox has generated.

        Returns:
            The handler's result: bytes unchanged, and any other value as decoded JSON.

        Raises:
            HandlerFailed: The job was dead-lettered, cancelled, skipped, filtered or replaced, is
                a held job batch, or its result is an error. See ``members["state"]``.
            Timeout: It has not finished in time. It may still do so.
            Conflict: The job was acknowledged without a result (code ``result_not_stored``), its
                subscription keeps no history (``subscription_conflict``), or the id or the
                subscription is ambiguous.
            NotFound: The job or the subscription does not exist.
            Expired: No record of the job is left.
        """
        query = lazy.job_status.JobQuery(self._caller, job, subscription, topic, wait_for_publish)
        return await query.result(to_seconds(timeout_s), self._replies.decode)

    async def signal(
        self,
        job: Receipt | TextLike,
        name: str,
        value: object = None,
        *,
        id: TextLike | None = None,  # noqa: A002
        subscription: str | None = None,
        topic: str | None = None,
    ) -> lazy.job_timeline.SignalReceipt:
        """Send a signal to a job. It is stored until one of the job's waits receives it.

        The retries of one call store one signal. Pass ``id`` if the application can repeat the
        call.

        Args:
            job: Its receipt, or any of its ids.
            name: The name that the job waits for.
            value: Bytes or a JSON value. It is encrypted like a result.
            id: A job stores one signal with each id. The default is a new one for each call.
            subscription: Needed only if several subscriptions deliver the job.
            topic: Match the job's id only in this topic.

        Returns:
            The job's broker id, and whether it already had a signal with this ``id``.

        Raises:
            Conflict: The job has finished (code ``job_finished``), or its id is ambiguous.
            NotFound: The job or the subscription does not exist.
            NotAllowed: This client is neither the job's publisher nor one of its consumers.
        """
        steps = lazy.job_steps.JobSteps(self._caller, self._replies, job, subscription, topic)
        return await steps.signal(name, value, id)

    async def timeline(
        self,
        job: Receipt | TextLike,
        *,
        values: bool = False,
        subscription: str | None = None,
        topic: str | None = None,
    ) -> list[lazy.job_timeline.TimelineEntry]:
        """List a job's steps, waits, signals and children, oldest first.

        Args:
            job: Its receipt, or any of its ids.
            values: Include the decoded values. A stored error becomes a ``HandlerFailed`` value.
            subscription: Needed only if several subscriptions deliver the job.
            topic: Match the id only in this topic.

        Returns:
            All entries except the job's output.

        Raises:
            NotFound: The job or the subscription does not exist.
            NotAllowed: This client may not see the job's result.
        """
        steps = lazy.job_steps.JobSteps(self._caller, self._replies, job, subscription, topic)
        return await steps.timeline(has_values=values)

    def output(
        self,
        job: Receipt | TextLike,
        *,
        after: int = 0,
        subscription: str | None = None,
        topic: str | None = None,
        wait_for_publish: bool | None = None,
    ) -> AsyncIterator[lazy.job_steps.OutputEvent]:
        """Follow a job's output until the job ends. It resumes after a lost connection.

        The iterator raises after five minutes without a node.

        Args:
            job: Its receipt, or any of its ids.
            after: Continue after the event with this id.
            subscription: Needed only if several subscriptions deliver the job.
            topic: Match the id only in this topic.
            wait_for_publish: Wait for a job that does not exist yet, instead of raising
                ``NotFound``. The default is true for an id that the outbox has generated.

        Returns:
            An iterator over the job's writes and discards. Its last event is ``end``.

        Raises:
            NotFound: The job or the subscription does not exist.
            NotAllowed: This client may not see the job's result.
        """
        steps = lazy.job_steps.JobSteps(self._caller, self._replies, job, subscription, topic)
        return steps.output(after, wait_for_publish)

    async def output_url(
        self,
        job: Receipt | TextLike,
        *,
        ttl_s: WholeSeconds = 3600,
        subscription: str | None = None,
        topic: str | None = None,
        wait_for_publish: bool | None = None,
    ) -> str:
        """Return a URL with which a browser's ``EventSource`` follows one job's output.

        Args:
            job: Its receipt, or any of its ids.
            ttl_s: Time for which the URL can connect and reconnect, at most a week.
            subscription: Needed only if several subscriptions deliver the job.
            topic: Match the id only in this topic.
            wait_for_publish: Accept a job that does not exist yet, for which the browser then
                waits. The default is true for an id that the outbox has generated.

        Returns:
            A URL of one of this client's nodes. With authentication, it contains a ticket.

        Raises:
            NotFound: The job or the subscription does not exist.
            NotAllowed: This client may not see the job's result.
        """
        steps = lazy.job_steps.JobSteps(self._caller, self._replies, job, subscription, topic)
        return await steps.output_url(to_whole_seconds(ttl_s), wait_for_publish)

    async def explain(
        self,
        message_id: Receipt | str,
        *,
        subscription: str | None = None,
        topic: str | None = None,
    ) -> lazy.explain.Explanation:
        """Find out where a message is stored and what each subscription has done with it.

        Args:
            message_id: Its receipt, its id, or its idempotency key.
            subscription: Explain only this subscription.
            topic: Match the id only in this topic.

        Returns:
            The message's tier, replicas, expiry and delivery states.

        Raises:
            NotFound: The message or the subscription does not exist.
            Expired: No record of the message is left.
        """
        return await lazy.explain.explain_message(
            self._caller, id_of(message_id), subscription, topic
        )

    async def cancel(
        self,
        message_id: Receipt | str,
        *,
        subscription: str | None = None,
        topic: str | None = None,
        dry_run: bool = False,
    ) -> lazy.cancellation.Cancellation:
        """Cancel a waiting message, or tell the worker of a running one to stop.

        With a receipt, a credential that may only publish can cancel its own job.

        Args:
            message_id: Its receipt, its id, or its idempotency key, which can then be reused.
            subscription: Cancel it only in this subscription.
            topic: Match the id only in this topic.
            dry_run: Change nothing, and only report the effects.

        Returns:
            The result in each subscription. It is false if the job has finished in any of them, or
            is ``stopping`` and may still finish.

        Raises:
            Conflict: The idempotency key matches several messages, so none was cancelled.
            NotFound: The message or the subscription does not exist.
            Expired: No record of the message is left.
        """
        return await lazy.cancellation.cancel_message(
            self._caller, message_id, subscription, topic, dry_run=dry_run
        )

    async def promote(
        self,
        message_id: Receipt | str,
        *,
        subscription: str | None = None,
        topic: str | None = None,
    ) -> lazy.promotion.Promotion:
        """Make a delayed or retrying message due now.

        Args:
            message_id: Its receipt, its id, or its idempotency key.
            subscription: Promote it only in this subscription.
            topic: Match the id only in this topic.

        Returns:
            The result in each subscription. It is false if the message was delayed in none.

        Raises:
            Conflict: The idempotency key matches several messages, so none was promoted.
            NotFound: The message or the subscription does not exist.
            Expired: No record of the message is left.
        """
        return await lazy.promotion.promote_message(
            self._caller, id_of(message_id), subscription, topic
        )
