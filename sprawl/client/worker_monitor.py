"""The hooks through which a supervised process observes its worker."""

from collections.abc import Coroutine
from typing import Any, Protocol

from sprawl.client.lease import LeasedMessage


class WorkerMonitor(Protocol):
    """Observes a worker's pulls and handlers, on its event loop."""

    def on_pull(self, subscription: str, pull_id: str, lease_s: float, acked: list[str]) -> None:
        """Note a pull that is about to be sent, with the ack ids that it acknowledges."""

    def on_pull_end(self, subscription: str, pull_id: str, leased: list[str]) -> None:
        """Note the ack ids in the response to a pull, which has none if it failed."""

    async def run[T](
        self,
        subscription: str,
        message: LeasedMessage,
        timeout_s: float | None,
        attempt: Coroutine[Any, Any, T],
    ) -> T:
        """Await an attempt, whose timeout starts only then."""
