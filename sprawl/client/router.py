"""The interface of a handler that treats each message of a worker differently."""

from abc import ABC, abstractmethod
from typing import Any

from sprawl.client.job_runner import AsyncHandler
from sprawl.client.lease import LeasedMessage
from sprawl.client.subscriptions import Subscriptions


class Router(ABC):
    """A handler that chooses the function, the timeout and the retries of each message."""

    @abstractmethod
    async def declare(self, subscription: str, admin: Subscriptions) -> None:
        """Create a subscription unless it exists. ``admin`` retries during an outage."""

    @abstractmethod
    async def maintain(self) -> None:
        """Do periodic work, from the worker's connection until this call is cancelled."""

    @abstractmethod
    async def route(self, in_thread: AsyncHandler, message: LeasedMessage) -> object:
        """Handle a message on the worker's loop. ``in_thread`` runs ``__call__`` in a thread."""

    @abstractmethod
    def __call__(self, message: Any) -> object:
        """Handle the blocking form of a message that ``route`` has passed to a thread."""

    @abstractmethod
    def describe(self, message: LeasedMessage) -> str:
        """Return how the log refers to a message."""

    @abstractmethod
    def timeout_s(self, message: LeasedMessage) -> float | None:
        """Return the timeout of this attempt, or None for that of the worker."""

    @abstractmethod
    def describe_failure(self, message: LeasedMessage, error: BaseException) -> str:
        """Return the reason that is recorded for a failed attempt."""

    @abstractmethod
    def is_final_failure(self, message: LeasedMessage, error: BaseException) -> bool:
        """Return whether a failed attempt makes the message a dead letter."""

    @abstractmethod
    def retry_delay_s(self, message: LeasedMessage) -> float | None:
        """Return the delay after a failure of this attempt, or None for the subscription's."""
