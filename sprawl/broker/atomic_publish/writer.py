"""Send the batches of an HTTP transaction to their leaders, with one request per leader."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from msgspec.structs import replace

from sprawl.broker.operations.requests.transactions import (
    AppendResult,
    AppendTransaction,
    BatchReceipt,
    ReserveKeys,
    TransactionBatch,
    UnconfirmedReservations,
)
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.common.model import slots_of
from sprawl.delivery.transactions.records import Producer, slot_of_transaction
from sprawl.errors import SprawlError, Unavailable

_LOST_ATTEMPT_CODES: Final = frozenset(
    {"transaction_aborted", "producer_fenced", "invalid_transaction_state"}
)


class Appended(NamedTuple):
    """A receipt per batch, and the result of each leader."""

    receipts: list[BatchReceipt]
    results: list[AppendResult]


class AppendFailure(NamedTuple):
    """Why a transaction must abort, and the numbers of the batches that the error is about."""

    error: SprawlError
    batch_numbers: list[int]


class TransactionWriter:
    """Appends to the partitions of transactions that have begun."""

    def __init__(self, slots: ServedSlots, router: OperationRouter) -> None:
        self._node_view: Final = slots.view
        self._commits: Final = slots.follower_commits
        self._router: Final = router

    def group_by_leader(self, slots: Sequence[int]) -> list[list[int]]:
        """Return the indexes in ``slots`` that each leader serves."""
        table = self._node_view.cluster.table
        if table is None:
            return [list(range(len(slots)))]
        groups: dict[str | int, list[int]] = {}
        for index, slot in enumerate(slots):
            # Leaderless slots may get different leaders.
            groups.setdefault(table.leader_id(slot) or slot, []).append(index)
        return list(groups.values())

    async def reserve(self, request: ReserveKeys) -> list[int]:
        """Durably reserve keys of one leader, and return the indexes of the rejected ones."""
        slots = slots_of(
            slot_of_transaction(reservation.key_id) for reservation in request.reservations
        )
        confirms = self._commits.can_confirm(slots)
        result = await self._router.run(replace(request, sender_confirms=confirms))
        if not isinstance(result, UnconfirmedReservations):
            return result
        await self._commits.confirm(result.unconfirmed)
        return result.rejected

    async def append(
        self,
        producer: Producer,
        batches: Sequence[TransactionBatch],
        address: str,
        *,
        publisher: str,
        sender_verifies: bool = False,
    ) -> Appended | AppendFailure:
        """Append durably, and wait for every leader. A final error precedes a retryable one."""

        async def append_group(group: list[int]) -> AppendResult:
            own = [batches[number] for number in group]
            confirms = self._commits.can_confirm(slots_of(batch.target.slot for batch in own))
            result = await self._router.run(
                AppendTransaction(producer, own, address, sender_verifies, confirms, publisher)
            )
            await self._commits.confirm(result.unconfirmed)
            return result

        groups = self.group_by_leader([batch.target.slot for batch in batches])
        found = await gather_results(append_group, groups)
        receipts, results, failures = dict[int, BatchReceipt](), [], []
        for group, result in zip(groups, found, strict=True):
            if isinstance(result, SprawlError):
                failures.append(append_failure(result, batches, group))
            else:
                receipts.update(zip(group, result.receipts, strict=True))
                results.append(result)
        if failures:
            return min(failures, key=lambda failure: failure.error.retryable)
        return Appended([receipts[number] for number in range(len(batches))], results)


async def gather_results[Item, T](
    call: Callable[[Item], Awaitable[T]], items: Iterable[Item]
) -> list[T | SprawlError]:
    """Make a call for each item concurrently, and return each result or SprawlError."""

    async def result_of(item: Item) -> T | SprawlError:
        try:
            return await call(item)
        except SprawlError as error:
            return error

    first, *others = items
    if not others:
        return [await result_of(first)]
    return await asyncio.gather(*map(result_of, (first, *others)))


@contextmanager
def not_committed() -> Iterator[None]:
    """Report an unknown outcome before the commit as a definite, retryable failure."""
    try:
        yield
    except SprawlError as error:
        if _is_lost_attempt(error):
            raise retry_error(error) from error
        raise


def retry_error(cause: SprawlError) -> Unavailable:
    """Return the error for an attempt that has definitely not committed, and may be repeated."""
    reason = cause.detail.removesuffix("; the outcome is unknown")
    detail = f"this attempt did not commit: {reason}; retry with the same Idempotency-Key, if any"
    return Unavailable(detail, retry_after_s=1)


def _is_lost_attempt(error: SprawlError) -> bool:
    return error.outcome == "unknown" or error.code in _LOST_ATTEMPT_CODES


def append_failure(
    error: SprawlError, batches: Sequence[TransactionBatch], numbers: list[int]
) -> AppendFailure:
    """Return the failure of the batches ``numbers``, or of the one that the error points to."""
    if error.location.startswith("/messages/"):
        index = int(error.location.split("/")[2])
        numbers = [one for one in numbers if index in dict(batches[one].messages)]
    return AppendFailure(retry_error(error) if _is_lost_attempt(error) else error, numbers)
