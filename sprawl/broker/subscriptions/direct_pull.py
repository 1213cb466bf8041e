"""Serve a pull from this node's shard, under a delegation from the subscription's owner.

A direct pull never waits for new messages. If it leases none, the owner must serve it.
"""

import asyncio
from collections.abc import Awaitable
from typing import Final

from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.pending_pull import Client
from sprawl.broker.subscriptions.pull import Pulls
from sprawl.broker.subscriptions.pull_ids import PullKey
from sprawl.delivery.subscriptions.consumer import PulledBatch, PullOptions
from sprawl.delivery.subscriptions.delegate import Delegate
from sprawl.delivery.subscriptions.workers import Worker
from sprawl.errors import SprawlError
from sprawl.limits import SHARD_READ_WAIT_S


class DirectPull:
    """One pull request, with the acks that it carries."""

    def __init__(
        self,
        pulls: Pulls,
        acks: Acks,
        delegate: Delegate,
        *,
        worker: Worker,
        options: PullOptions,
        key: PullKey | None,
        client: Client,
    ) -> None:
        self._pulls: Final = pulls
        self._acks: Final = acks
        self._delegate: Final = delegate
        self._worker: Final = worker
        self._options: Final = options
        self._key: Final = key
        self._client: Final = client
        self._loop: Final = asyncio.get_running_loop()
        self._stopped: Final = asyncio.Event()
        self.is_repeated = False
        """Whether a repeat has taken over, so that the owner must not get this request too."""
        self.ack_results = b""
        """The JSON response to the acks, once they are durable. Empty if none were applied."""

    def hand_over(self) -> Awaitable[None]:
        """End the pull for its repeat. The result completes once it can lease nothing more."""
        self.is_repeated = True
        return self._wait_until_stopped()

    async def _wait_until_stopped(self) -> None:
        await self._stopped.wait()

    async def run(self, ack_body: bytes) -> PulledBatch | None:
        """Apply the acks in a JSON body, if it is not empty, and then lease messages.

        Returns None if it leases none. Raises Unavailable or Timeout if a commit fails.
        """
        ids, key, live = self._pulls.ids, self._key, self._delegate.live
        if key is None:
            batch, _ = await self._ack_and_lease(ack_body)
            return batch
        if key in ids:
            return None
        ids.running[key] = self
        try:
            if not await self._delegate.reserve_pull_id(
                key.credential, key.pull_id, self._options.consumer
            ):
                return None
            batch, acked = await self._ack_and_lease(ack_body)
            if batch is not None:
                ids.add(key, batch, live.config.topics, self._options.consumer)
        finally:
            del ids.running[key]
            self._stopped.set()
        committed: asyncio.Future[SprawlError | None] = self._loop.create_future()
        if batch is not None:
            self._pulls.commit_leases(live, batch, committed.set_result)
        if acked is not None:
            await self._wait_for_acks(acked)
        if batch is not None and (error := await asyncio.shield(committed)) is not None:
            raise error
        return batch

    async def _ack_and_lease(
        self, ack_body: bytes
    ) -> tuple[PulledBatch | None, asyncio.Future[bytes | SprawlError] | None]:
        """Return the leased messages, and the result of the acks if they are not yet durable."""
        if not self._delegate.may_lease:
            return None, None
        if not ack_body:
            return await self._lease(), None
        live = self._delegate.live
        if (applied := self._acks.apply_json(live, ack_body, self._delegate)) is None:
            return None, None
        acked: asyncio.Future[bytes | SprawlError] = self._loop.create_future()
        self._acks.when_durable(applied, acked.set_result)
        if self._key is not None and isinstance(applied[0], bytes):
            # The response waits for the commit of the leases, so let local acks share that commit.
            return await self._lease(), acked
        await self._wait_for_acks(acked)
        return await self._lease(), None

    async def _wait_for_acks(self, acked: asyncio.Future[bytes | SprawlError]) -> None:
        if isinstance(result := await asyncio.shield(acked), SprawlError):
            raise result
        self.ack_results = result

    async def _lease(self) -> PulledBatch | None:
        delegate = self._delegate
        if self.is_repeated or self._client.is_closing or delegate.remaining_s <= 0:
            return None
        try:
            async with asyncio.timeout(min(SHARD_READ_WAIT_S, delegate.remaining_s)):
                batch = await delegate.live.pull(self._options, 0, is_shard=True)
        except TimeoutError, SprawlError:
            # The owner tries the other shards, and reports an error if they have no messages.
            batch = None
        delegate.record_pull(self._worker, has_leased=batch is not None)
        return batch
