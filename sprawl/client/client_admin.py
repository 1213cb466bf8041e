"""The methods of the asyncio client that administer a cluster or call any route."""

from collections.abc import Sequence

from sprawl.client import lazy
from sprawl.client.client_base import ClientBase
from sprawl.client.durations import WholeSeconds
from sprawl.client.encryption import is_publish_path
from sprawl.errors import InvalidRequest


class AdminMethods(ClientBase):
    """Returns the administration APIs, and sends requests that have no method of their own."""

    def topics(self) -> lazy.topics.Topics:
        """Return the topic administration API."""
        return lazy.topics.Topics(self._caller, self._partitions)

    def subscriptions(self) -> lazy.subscriptions.Subscriptions:
        """Return the subscription administration API."""
        return lazy.subscriptions.Subscriptions(self._caller)

    def dead_letters(self, subscription: str) -> lazy.dead_letters.DeadLetters:
        """Return the API that lists, redrives and purges a subscription's dead letters."""
        return lazy.dead_letters.DeadLetters(self._caller, subscription)

    def job_batches(self) -> lazy.job_batches.JobBatches:
        """Return the API that follows and cancels job batches."""
        return lazy.job_batches.JobBatches(self._caller)

    def schedules(self) -> lazy.schedules.Schedules:
        """Return the schedule administration API."""
        return lazy.schedules.Schedules(self._caller, self._encryption)

    async def create_ticket(
        self, topics: Sequence[str], *, subscription: str | None = None, ttl_s: WholeSeconds = 60
    ) -> lazy.tickets.Ticket:
        """Issue a ticket with which a browser can read topics without this client's credential.

        Args:
            topics: Topics or patterns that the ticket may read.
            subscription: Also allow streaming this subscription. ``topics`` must cover its topics.
            ttl_s: Time for which the ticket can open streams, at most 3,600 seconds.

        Returns:
            The ticket and its expiry.

        Raises:
            NotAllowed: This client may not read the topics.
            NotAvailable: Authentication is off, so no ticket is needed.
        """
        return await lazy.tickets.issue_ticket(self._caller, topics, subscription, ttl_s)

    async def get(self, path: str) -> object:
        """Send a ``GET`` request to any JSON route.

        Args:
            path: Encoded path and query, such as ``/v1/node``.

        Returns:
            The decoded response.

        Raises:
            SprawlError: The request failed or the response is not JSON.
        """
        if not path.startswith("/"):
            raise InvalidRequest(f'path "{path}" must start with /', code="invalid_parameter")
        return await self._caller.call_json("GET", path, None, object)

    async def post(self, path: str, body: object = None) -> object:
        """Send a ``POST`` request to a JSON route that is safe to retry.

        A publish or a transaction under ``/v1`` gets an idempotency key.

        Args:
            path: Encoded path and query.
            body: Value to send as JSON, or None for an empty body.

        Returns:
            The decoded response.

        Raises:
            SprawlError: The request failed or the response is not JSON.
        """
        if self._encryption is not None and is_publish_path(path):
            raise InvalidRequest(
                "post() does not encrypt messages; use publish()", code="invalid_parameter"
            )
        needs_key = path.startswith("/v1/") and is_publish_path(path)
        key = self._caller.state.next_idempotency_key() if needs_key else ""
        return await self._caller.call_json("POST", path, body, object, idempotency_key=key)

    async def put(self, path: str, body: object = None) -> object:
        """Send a ``PUT`` request to any JSON route.

        Args:
            path: Encoded path and query.
            body: Value to send as JSON, or None for an empty body.

        Returns:
            The decoded response.

        Raises:
            SprawlError: The request failed or the response is not JSON.
        """
        if self._encryption is not None and path.startswith("/v1/job-batches/"):
            raise InvalidRequest(
                "put() does not encrypt jobs; use submit_batch()", code="invalid_parameter"
            )
        return await self._caller.call_json("PUT", path, body, object)

    async def delete(self, path: str) -> None:
        """Send a ``DELETE`` request to any route.

        Args:
            path: Encoded path and query.

        Raises:
            SprawlError: The request failed.
        """
        await self._caller.delete(path)
