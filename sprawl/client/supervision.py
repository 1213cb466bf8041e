# ruff: noqa: SLF001 - this is the only module through which a supervisor reaches a worker's state
"""Control a supervised worker, and send requests on behalf of a dead one."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress

from sprawl.client._pull_request import PullRequest
from sprawl.client._worker_name import consumer_headers
from sprawl.client.ack_batcher import AckBatcher
from sprawl.client.client import Client
from sprawl.client.http import Request
from sprawl.client.lease import LeasedMessage, describe_error, reason_of
from sprawl.client.outage_log import retry_during_outage
from sprawl.client.subscriptions import path_of
from sprawl.client.worker import Worker
from sprawl.client.worker_monitor import WorkerMonitor
from sprawl.errors import SprawlError


class WorkerControl:
    """Attaches a monitor to a worker that is not running yet."""

    def __init__(self, worker: Worker, monitor: WorkerMonitor) -> None:
        self._worker = worker
        self._concurrency = worker._concurrency
        worker._monitor = monitor
        for subscription in worker._subscriptions:
            subscription._monitor = monitor

    def limit_concurrency(self, limit: int | None) -> None:
        """Start handlers only while fewer than ``limit`` run. None removes the limit."""
        wanted = self._concurrency if limit is None else min(limit, self._concurrency)
        self._worker._concurrency_limit = wanted
        self._worker._puller.wake()

    def has_thread(self, message: LeasedMessage) -> bool:
        """Return whether a thread is running a message's handler, even after its timeout."""
        threads = self._worker._threads
        return threads is not None and threads.thread_of(message.lease) is not None

    def unsettled_ack_ids(self) -> Iterator[tuple[str, list[str]]]:
        """Yield each subscription's ack ids that may be leased, except those in a pending pull."""
        for one in self._worker._subscriptions:
            held = [lease.ack_id for lease in one._leases.values() if not lease.is_settled]
            yield one.name, held + one._acks.pending_ack_ids()


class OrphanedLeases:
    """Settles the leases of a worker that has died or is blocked, and retries through an outage.

    A stale ack id has no effect, so the caller may include those that it is unsure about.
    """

    def __init__(self, client: Client, subscription: str) -> None:
        self._client = client
        self._path = path_of(subscription)
        self._retry = retry_during_outage(client._caller.retry, subscription)
        self._acks = AckBatcher(client._caller, self._path, self._retry)
        self._acks.is_for_worker = True

    async def extend(self, ack_ids: Iterable[str], lease_s: float) -> None:
        """Extend leases to ``lease_s`` from now."""
        await asyncio.gather(*(self._acks.say("extend", one, lease_s=lease_s) for one in ack_ids))

    async def release(self, ack_ids: Iterable[str]) -> None:
        """Return messages without using an attempt."""
        await asyncio.gather(*(self._acks.say("nack", one, untried=True) for one in ack_ids))

    async def release_pull(self, pull_id: str, lease_s: float) -> None:
        """Repeat a pull whose response was not read, and return the messages that it has leased."""
        headers = (*consumer_headers(None), ("Pull-Id", pull_id), ("Prefetch", "true"))
        template = Request("POST", f"{self._path}:pull", headers, is_idempotent=True)
        request = PullRequest(self._client._caller, template, self._retry, lease_s)
        page = await request.send(1, 0, (), None)
        await self.release(message.ack_id for message in page.messages)

    async def fail(self, ack_id: str, error: Exception, delay_s: float | None) -> None:
        """Fail an attempt, and retry it after ``delay_s``. None makes the message a dead letter."""
        output, reason = None, reason_of(error)
        with suppress(SprawlError):  # It cannot be encrypted. The attempt must still end.
            output = self._client._replies.encode_error(*describe_error(error))
        if delay_s is None:
            await self._acks.say("term", ack_id, output, reason=reason)
        else:
            await self._acks.say("nack", ack_id, output, reason=reason, delay_s=delay_s)
