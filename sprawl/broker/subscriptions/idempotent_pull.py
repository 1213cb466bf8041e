"""Serve the repeat of a pull that has a ``Pull-Id``, and a first one that the engine did not parse.

The native consumer queues keep the running pulls and their batches.

A repeat extends the batch's leases, which also commits them, and returns those that are still
valid. A lease outlives the removal of its message, so this extension is marked as a delivery. The
partition's leader rejects it for a message that was removed, cancelled or replaced.
"""

import asyncio
from datetime import UTC, datetime
from typing import Final, cast

import msgspec

from sprawl._hot.consumers import QueueDriver
from sprawl._native import AckRequest, Completion, is_valid_pull_id
from sprawl.broker.subscriptions.acks import Acks
from sprawl.delivery.rpc.messages import REPEATED_PULL, GetLeasedBatch, ReservePullId
from sprawl.delivery.subscriptions.consumer import PulledBatch, PullKey, PullOptions
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.remote_shards import RemoteShards
from sprawl.errors import InvalidRequest, SprawlError
from sprawl.security.principal import Principal
from sprawl.system.clock import SECOND_NS


class _Delivered(msgspec.Struct):
    ack_id: str
    lease_until: str


_split_messages: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_leases: Final = msgspec.json.Decoder(list[_Delivered]).decode


def pull_key(
    pull_id: bytes | None, live: LiveSubscription, principal: Principal | None
) -> PullKey | None:
    """Return the key of a pull that has a ``Pull-Id`` header. Raises InvalidRequest."""
    if pull_id is None:
        return None
    if not is_valid_pull_id(pull_id):
        raise InvalidRequest(
            f"Pull-Id is {pull_id[:80].decode('latin-1')!r}; use 1 to 64 printable ASCII "
            "characters without spaces",
            code="invalid_parameter",
        )
    return PullKey("" if principal is None else principal.name, live.number, pull_id)


class IdempotentPulls:
    """Makes the repeat of a pull return the leases of the first, or take over its wait."""

    def __init__(self, queues: QueueDriver, acks: Acks) -> None:
        self._queues: Final = queues
        self._acks: Final = acks

    async def pull(
        self,
        live: LiveSubscription,
        options: PullOptions,
        wait_s: float,
        key: PullKey,
        *,
        has_acked: bool,
    ) -> PulledBatch | None:
        """Like ``Pulls.pull``, for a subscription with explicit acks. The leases are durable.

        Raises Timeout if it is unknown whether they are.
        """
        renewed = None
        # Each wait lets another repeat start or finish.
        while (leased := await self._stop_and_find(key)) is not None:
            stored, topics, node_id, sequence, is_committed = leased
            if sequence == renewed or tuple(topics) != live.config.topics:
                break
            batch: PulledBatch | None = PulledBatch.from_native(stored)
            if node_id is not None:
                batch = await cast("RemoteShards", live.shards).leased_batch(
                    node_id, key.credential, key.pull_id
                )
            if batch is not None:
                batch = await self._renew(live, options, batch)
            if batch is not None and (is_committed or self._is_committed(key, sequence)):
                return batch
            renewed = sequence
        ended: asyncio.Future[Completion | SprawlError] = asyncio.get_running_loop().create_future()
        request = live.queue.open_pull(options, wait_s, key, False)
        request.on_done = ended.set_result
        try:
            request.start(has_acked)
            result = await asyncio.shield(ended)
        finally:
            request.cancel()
        if isinstance(result, SprawlError):
            raise result
        return (
            None
            if (stored_batch := result.batch) is None
            else PulledBatch.from_native(stored_batch)
        )

    def reserve(self, live: LiveSubscription, query: ReservePullId) -> bool:
        """Record that another node serves a pull. Return False if the pull is a repeat."""
        key = PullKey(query.credential, query.number, query.pull_id)
        return live.queue.reserve_pull_id(key, query.node_id, query.consumer)

    async def hand_over(self, query: GetLeasedBatch) -> PulledBatch:
        """End a direct pull on this node for its repeat, and return its batch, which may be empty."""
        leased = await self._stop_and_find(PullKey(query.credential, query.number, query.pull_id))
        return PulledBatch(b"", 0) if leased is None else PulledBatch.from_native(leased[0])

    async def _stop_and_find(
        self, key: PullKey
    ) -> tuple[tuple[bytes, int, bytes], list[str], str | None, int, bool] | None:
        """End the running pull with this key, and return what any pull with it has leased."""
        while (at_shards := self._queues.stop_for_repeat(key)) is not None:
            await asyncio.wait([at_shards])
        return self._queues.native.leased_batch(key)

    def _is_committed(self, key: PullKey, sequence: int) -> bool:
        """Check a batch that was leased before its commit. A new leader may have reused its offsets."""
        if (leased := self._queues.native.leased_batch(key)) is None:
            return False
        *_, current, is_committed = leased
        return current == sequence and is_committed

    async def _renew(
        self, live: LiveSubscription, options: PullOptions, batch: PulledBatch
    ) -> PulledBatch | None:
        """Restart the leases of a batch, and return the messages that may still be delivered."""
        array = b"[%b]" % batch.data
        leases = _decode_leases(array)
        until = datetime.fromtimestamp((live.now_ns() + options.lease_ns) / SECOND_NS, UTC)
        renewed = _lease_field(until.isoformat(timespec="milliseconds").replace("+00:00", "Z"))
        ack_ids, lease_s = [lease.ack_id for lease in leases], options.lease_ns / SECOND_NS
        # Taking back an expired lease is a delivery, which a pause forbids.
        extend = AckRequest(
            "extend", ack_ids, lease_s, REPEATED_PULL, accepts_late=not live.is_paused
        )
        results = await self._acks.execute(live.name, extend)
        valid = [
            bytes(message).replace(_lease_field(lease.lease_until), renewed)
            for message, lease, result in zip(_split_messages(array), leases, results, strict=True)
            if result == "ok"
        ]
        return PulledBatch(b",".join(valid), len(valid), batch.gaps) if valid else None


def _lease_field(until: str) -> bytes:
    return b'"lease_until":"%b"' % until.encode()
