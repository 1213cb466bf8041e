"""Send a transaction's markers to the leaders of its partitions and consumer groups."""

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from sprawl.broker.operations.requests.transactions import Participants, WriteMarkers
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.transactions.records import TransactionRecord, slot_of_producer
from sprawl.delivery.transactions.state_machine import marker_of
from sprawl.errors import SprawlError
from sprawl.system.clock import backoff

_log: Final = logging.getLogger("sprawl.transactions")

_RETRY_S_MIN: Final = 0.01
_RETRY_S_MAX: Final = 0.5

_WaitDecided = Callable[[], Awaitable[None]]
"""Waits until the decision is durable, or raises SprawlError."""


class MarkerSender:
    """Writes markers with one request per leader, and retries while leaders change."""

    def __init__(self, slots: ServedSlots, router: OperationRouter) -> None:
        self._slots: Final = slots
        self._router: Final = router
        self._attempt_numbers: Final = itertools.count()

    async def send(
        self, record: TransactionRecord, wait_decided: _WaitDecided, *, is_retry: bool
    ) -> None:
        """Return once every participant has the marker durably. Raises like ``wait_decided``.

        ``is_retry`` means that markers may have been sent before, also by an earlier coordinator.
        """
        own_slot = slot_of_producer(record.producer.producer_id)
        remaining = {one.slot for one in record.partitions} | set(map(slot_of_group, record.groups))
        if not is_retry and self._has_follower_among(own_slot, remaining):
            remaining -= await self._send_early(record, remaining, wait_decided)
            is_retry = True
        await wait_decided()
        for pause_s in backoff(_RETRY_S_MIN, _RETRY_S_MAX):
            if remaining and own_slot in self._slots:
                requests = self._requests(record, remaining, is_retry=is_retry)
                for done in await asyncio.gather(*map(self._run, requests.values())):
                    remaining.difference_update(done)
                is_retry = True
            if not remaining:
                return
            await asyncio.sleep(pause_s)

    def _has_follower_among(self, own_slot: int, slots: set[int]) -> bool:
        """Return whether a leader of ``slots`` can confirm a commit in ``own_slot``."""
        followers = self._slots.followers_of(own_slot)
        return bool(followers) and any(
            self._slots.leader_of(slot)[0] in followers for slot in slots
        )

    async def _send_early(
        self, record: TransactionRecord, slots: set[int], wait_decided: _WaitDecided
    ) -> set[int]:
        """Make one attempt, in which followers get their requests before the decision commits.

        Returns the slots that are done.
        """
        own_slot = slot_of_producer(record.producer.producer_id)
        decision = await self._slots.follower_commits.sync_as_leader(1 << own_slot)
        if own_slot not in self._slots:
            return set()
        followers = self._slots.followers_of(own_slot)

        async def send_to(leader: str, request: WriteMarkers) -> list[int]:
            if decision and leader in followers:
                return await self._run(replace(request, unconfirmed_decision=decision))
            try:
                await wait_decided()
            except SprawlError:
                return []
            return await self._run(request)

        requests = self._requests(record, slots, is_retry=False).items()
        return set().union(*await asyncio.gather(*itertools.starmap(send_to, requests)))

    def _requests(
        self, record: TransactionRecord, slots: set[int], *, is_retry: bool
    ) -> dict[str, WriteMarkers]:
        _, coordinator_epoch = self._slots.leader_of(slot_of_producer(record.producer.producer_id))
        marker, number = marker_of(record, coordinator_epoch), next(self._attempt_numbers)
        epochs_by_leader: dict[str, dict[int, int]] = {}
        for slot in slots:
            leader, epoch = self._slots.leader_of(slot)
            if leader is not None:
                epochs_by_leader.setdefault(leader, {})[slot] = epoch
        requests = {}
        for leader, epochs in epochs_by_leader.items():
            participants = Participants(
                tuple(one for one in record.partitions if one.slot in epochs),
                tuple(one for one in record.groups if slot_of_group(one) in epochs),
            )
            requests[leader] = WriteMarkers(marker, participants, epochs, number, is_retry)
        return requests

    async def _run(self, request: WriteMarkers) -> list[int]:
        try:
            return await self._router.run(request)
        except SprawlError as error:
            _log.debug("Will retry transaction markers: %s", error.detail)
            return []
