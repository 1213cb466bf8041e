"""Lease messages from a subscription. HTTP pulls, event streams and WebSockets all use this."""

from collections.abc import Callable
from dataclasses import replace

from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.operations.requests.subscriptions import WorkerIdentity
from sprawl.delivery.rpc.messages import Form
from sprawl.delivery.subscriptions.consumer import Outlet, PulledBatch, PullOptions
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import SprawlError
from sprawl.security.principal import Principal
from sprawl.system.clock import SECOND_NS

Consumer = tuple[LiveSubscription, PullOptions]
"""A subscription, and the id and limits of one of its consumers."""


def pull_bytes_max(requested: int, principal: Principal | None) -> int:
    """Limit a pull to one second of the read quota, because the next one may carry its acks."""
    rate = 0 if principal is None else principal.quotas.read_bytes_per_s
    return min(requested, rate or requested)


class Pulls:
    """The pull operation: ``open`` a consumer, ``pull`` a batch, send it, then ``confirm_sent``."""

    def __init__(
        self, subscriptions: Subscriptions, disk: DiskWaits, mark: Callable[[], int]
    ) -> None:
        """``mark`` returns the commit sequence that covers all writes so far."""
        self._subscriptions = subscriptions
        self._disk_waits = disk
        self._commit_sequence = mark

    @property
    def is_draining(self) -> bool:
        """Whether the node is shutting down, so that streams must stop pulling."""
        return self._subscriptions.table.is_draining

    def open(
        self,
        name: str,
        form: Form,
        identity: WorkerIdentity,
        *,
        messages_max: int,
        bytes_max: int,
        lease_s: float | None = None,
        is_stream: bool = False,
    ) -> Consumer:
        """Create a consumer that receives messages encoded as ``form``.

        The limits apply to each batch or, for a stream, to all its unacknowledged messages.
        Raises NotFound, or Conflict for a push subscription.
        """
        live, options = self._subscriptions.open_consumer(
            name,
            form,
            messages_max=messages_max,
            bytes_max=bytes_max,
            lease_s=lease_s,
            is_stream=is_stream,
            is_prefetch=identity.prefetches,
        )
        workers, name_and_address = self._subscriptions.workers, (identity.name, identity.address)
        if form == "json" and live.config.ack == "explicit":
            consumer = workers.touch(live, *name_and_address, lease_ns=options.lease_ns)
            return live, replace(options, consumer=consumer, is_stream=False)
        # Credit and automatic acks apply per consumer, so this one keeps its own id.
        workers.add_consumer(live, *name_and_address, options.consumer)
        return live, options

    def record_extension(self, name: str, identity: WorkerIdentity, lease_s: float) -> None:
        """Record that a worker extends leases. A busy worker may send no other request."""
        live = self._subscriptions.table.get(name)
        self._subscriptions.workers.touch(
            live, identity.name, identity.address, extension_ns=int(lease_s * SECOND_NS)
        )

    async def pull(
        self,
        live: LiveSubscription,
        pull_options: PullOptions,
        wait_s: float,
        *,
        outlet: Outlet | None = None,
        has_acked: bool = False,
    ) -> PulledBatch | None:
        """Lease the next batch, or return None if no message arrives within ``wait_s``.

        ``pull_options`` holds the consumer's format and limits. With explicit acks, messages that arrive
        during the wait may go straight to ``outlet``.

        Raises NotFound if the subscription is deleted, and Unavailable if it changes, moves or
        cannot be read. If the same request ``has_acked`` messages, returns None instead: an error
        would hide the ack results, and the next pull reports it anyway.
        """
        if live.config.ack != "explicit":
            outlet = None
        self._subscriptions.note_volatile_leases(live)
        try:
            batch = await live.pull(pull_options, 0 if self.is_draining else wait_s, outlet)
        except SprawlError:
            if has_acked:
                return None
            raise
        if batch and live.config.ack == "none":
            # At-most-once delivery: persist the progress before sending. There is no timeout,
            # because a batch that is dropped here would never be redelivered.
            await live.wait_until_appended()
            await self._disk_waits.synced(self._commit_sequence(), is_patient=True)
        return batch

    def confirm_sent(self, live: LiveSubscription, pull_options: PullOptions) -> None:
        """Record that the consumer's batch was sent. With ``ack: auto`` this acknowledges it."""
        self._subscriptions.acks.auto_ack_sent(live, pull_options)
