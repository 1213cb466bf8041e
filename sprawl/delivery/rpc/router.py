"""Send subscription requests to slot leaders, retrying while leadership changes."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Protocol

from sprawl.common.features import FeatureSupport
from sprawl.common.model import Slots, slot_bits
from sprawl.delivery.rpc.messages import (
    Address,
    LeaderEnd,
    NextChunk,
    Query,
    Request,
    Response,
)
from sprawl.errors import SprawlError, Timeout, Unavailable
from sprawl.rpc.leaders import call_leaders, no_leader_error
from sprawl.rpc.request import decode_message


class CommitConfirmation(Protocol):
    """Lets a follower confirm a commit. Implemented by ``broker.follower_commits``."""

    def can_confirm(self, slots: Slots) -> bool:
        """Return whether this node is an in-sync follower of all these slots."""

    async def sync_as_leader(self, slots: Slots) -> list[LeaderEnd]:
        """Sync the writes to led slots, and return the ends to confirm, if any. Raises Timeout."""

    async def confirm(self, ends: Sequence[LeaderEnd]) -> None:
        """Wait until the result of ``sync_as_leader`` is committed. Raises Timeout."""


class ShardRouter(FeatureSupport, Protocol):
    """Routes requests to slot leaders, including this node. Implemented by ``LocalShards``."""

    @property
    def node_id(self) -> str:
        """This node's id."""

    @property
    def follower_commits(self) -> CommitConfirmation:
        """The commits that a follower confirms."""

    async def await_commit(self, written: asyncio.Future[None] | None) -> object:
        """Wait until this node's changes so far are committed. Raises Timeout."""

    def leaders(self, slots: Slots) -> Mapping[str | None, Slots]:
        """Group ``slots`` by leader. The key None holds leaderless slots."""

    def request(
        self, node_id: str | None, address: Address, request: Request
    ) -> Awaitable[Response]:
        """Execute a subscription request on a partition leader, which may be this node.

        Raises SprawlError, whose outcome ``none`` means that it had no effect. A ``node_id`` of
        None stands for leaderless slots and always fails.
        """

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine as a background task."""

    def new_consumer(self) -> int:
        """Allocate an unused consumer id."""


async def at_all_leaders[T](
    router: ShardRouter,
    slots: Slots,
    do: Callable[[str | None, Slots], Awaitable[T]],
    seconds: float,
) -> list[T]:
    """Run ``do`` for each leader of ``slots``, and return the results.

    Retries failures that had no effect. Raises Unavailable after ``seconds``, or Timeout as soon as
    an outcome is unknown.
    """
    results: list[T] = []

    async def attempt() -> None:
        nonlocal slots
        leaders = list(router.leaders(slots).items())
        done: Sequence[T | BaseException]
        if len(leaders) == 1:
            # The usual case needs no task.
            try:
                done = [await do(*leaders[0])]
            except SprawlError as error:
                done = [error]
        else:
            done = await asyncio.gather(*(do(*one) for one in leaders), return_exceptions=True)
        failure: SprawlError | None = None
        for (_, led), result in zip(leaders, done, strict=True):
            if not isinstance(result, BaseException):
                slots &= ~led
                results.append(result)
            elif not isinstance(result, SprawlError):
                raise result
            elif result.outcome != "none":
                raise unknown_outcome_error(result) from result
            else:
                failure = result
        if failure is not None:
            raise unreachable_error(failure) from failure

    await call_leaders(attempt, seconds)
    return results


async def query_leader[T](
    router: ShardRouter, node_id: str | None, slots: Slots, query: Query, kind: type[T]
) -> T:
    """Return the result of a query about ``slots``. Raises SprawlError, which is safe to retry."""
    try:
        response = await router.request(node_id, Address(0, 0, slot_bits(slots)), query)
        await read_chunks(router, node_id, response)
    except SprawlError as error:
        if error.outcome == "none":
            raise
        raise no_leader_error(error.detail) from error
    return decode_message(response.data, kind)


async def read_chunks(router: ShardRouter, node_id: str | None, response: Response) -> None:
    """Append the remaining chunks of an oversized response to its data."""
    while response.rest:
        more = await router.request(node_id, Address(0, 0, b""), NextChunk(response.rest))
        response.data, response.rest = response.data + more.data, more.rest


def unreachable_error(failure: SprawlError) -> Unavailable:
    """Build the error for a request that reached no partition leader."""
    return no_leader_error(
        f"a partition leader of this subscription is unreachable: {failure.detail}"
    )


def unknown_outcome_error(failure: SprawlError) -> Timeout:
    """Build the error for a request that some partition leaders may have applied."""
    detail = f"the request may not have been applied to all partitions: {failure.detail}"
    return Timeout(detail, code="leader_lost")
