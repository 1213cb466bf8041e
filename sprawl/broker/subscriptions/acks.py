"""Apply ack, nack, extend and term commands, and report their results once they are durable."""

import asyncio
from collections.abc import Callable, Sequence

from sprawl._native import ForwardedAcks
from sprawl.broker.disk_waits import DiskWaits, leader_lost
from sprawl.broker.operations.requests.subscriptions import AckCommand
from sprawl.delivery.subscriptions.ack_forwarding import AcksCommitted
from sprawl.delivery.subscriptions.acks import AckDelegate
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import SprawlError

Applied = tuple[list[str], asyncio.Future[None] | None]
"""The result for each ack id, and the log write that must finish before they are reported."""

AppliedJson = tuple[bytes | ForwardedAcks, asyncio.Future[None] | None]
"""Like ``Applied``, with the response body or the acks that other leaders must still apply."""


class Acks:
    """The acknowledgement operations of one node."""

    def __init__(
        self, subscriptions: Subscriptions, disk: DiskWaits, mark: Callable[[], int]
    ) -> None:
        """``mark`` returns the commit sequence that covers all writes so far."""
        self._subscriptions = subscriptions
        self._disk_waits = disk
        self._commit_sequence = mark
        self.complete_late_acks: Callable[[str, Sequence[str], Applied], Applied] | None = None
        """Handles the late acks of last attempts. Set before the node starts serving."""

    async def execute(self, name: str, command: AckCommand) -> list[str]:
        """Apply a command to the subscription ``name`` and wait until it is durable.

        Returns the result for each ack id. Raises NotFound, Unavailable, or Timeout if the outcome
        is unknown.
        """
        results, written = self.apply(name, command)
        if written is not None:
            await asyncio.shield(written)
        if not isinstance(written, AcksCommitted):
            await self._disk_waits.synced(self._commit_sequence())
        return results

    def apply(self, name: str, command: AckCommand) -> Applied:
        """Apply a command without waiting for durability. Pass the result to ``wait_until_durable``."""
        verb, ack_ids, seconds, reason, accepts_late = command
        applied = self._subscriptions.acks.apply_nowait(
            name, verb, ack_ids, seconds, reason, accepts_late=accepts_late
        )
        if accepts_late and verb == "ack" and self.complete_late_acks is not None:
            return self.complete_late_acks(name, ack_ids, applied)
        return applied

    async def wait_until_durable(self, applied: Sequence[Applied]) -> list[list[str] | SprawlError]:
        """Wait for several applied commands with one sync. Return each one's results or error."""
        # Local commands of one loop iteration share a write. Each remote command has its own.
        errors: dict[asyncio.Future[None] | None, SprawlError] = {}
        for written in dict.fromkeys(written for _, written in applied if written is not None):
            try:
                await asyncio.shield(written)
            except SprawlError as error:
                errors[written] = error
        is_committed = all(isinstance(written, AcksCommitted) for _, written in applied)
        try:
            await self._disk_waits.synced(0 if is_committed else self._commit_sequence())
        except SprawlError as error:
            return [error] * len(applied)
        return [errors.get(written, results) for results, written in applied]

    def ack_json(
        self, live: LiveSubscription, body: bytes, done: Callable[[bytes | SprawlError], None]
    ) -> bool:
        """Acknowledge the ids in a JSON ``body`` in native code.

        Calls ``done`` with the JSON results once they are durable, or with an error. Returns False,
        having acknowledged nothing, if the request needs ``execute``.
        """
        applied = self.apply_json(live, body)
        if applied is not None:
            self.when_durable(applied, done)
        return applied is not None

    def apply_json(
        self, live: LiveSubscription, body: bytes, delegate: AckDelegate | None = None
    ) -> AppliedJson | None:
        """Do the first half of ``ack_json``. A node other than the owner passes its ``delegate``."""
        return self._subscriptions.acks.ack(live, body, delegate)

    def when_durable(
        self, applied: AppliedJson, done: Callable[[bytes | SprawlError], None]
    ) -> None:
        """Call ``done`` with the JSON results of acks once they are durable, or with an error."""
        results, written = applied

        def on_synced(is_durable: bool) -> None:
            if not is_durable:
                done(leader_lost())
            else:
                done(results if isinstance(results, bytes) else results.response_body())

        def on_written(written: asyncio.Future[None]) -> None:
            error = written.exception()
            if isinstance(error, SprawlError):
                done(error)
            elif isinstance(written, AcksCommitted):
                on_synced(True)
            else:
                self._disk_waits.when_synced(self._commit_sequence(), on_synced)

        if written is None:
            self._disk_waits.when_synced(self._commit_sequence(), on_synced)
        else:
            written.add_done_callback(on_written)
