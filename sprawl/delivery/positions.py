"""Resolve start positions and seek targets on the leaders of a subscription's partitions.

The owner's own copy of a partition may be missing or behind. Resolving changes nothing, so an
invalid target is rejected before any partition moves.
"""

from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from sprawl._native import SlotSet, Subscription, cursor_decode, cursor_encode, slot_of
from sprawl.delivery.config import SubscriptionConfig
from sprawl.delivery.factory import SubscriptionFactory
from sprawl.delivery.live import not_leader_error
from sprawl.delivery.shard_router import ShardRouter, at_all_leaders, query_leader
from sprawl.delivery.shard_rpc import Position, Resolve
from sprawl.delivery.table import SubscriptionTable
from sprawl.errors import Expired, InvalidRequest, SprawlError, Unavailable
from sprawl.limits import SHARD_LEADER_WAIT_S, SLOTS_COUNT
from sprawl.model import Slots, slot_bits, slots_of

Offsets = Sequence[tuple[str, int, int]]
"""Seek targets as (topic, partition, offset)."""

Positions = list[tuple[int, Position]]
"""Resolved targets, each with the slot of its partition."""

_CURSOR: Final = "cursor:"
_T = TypeVar("_T")

_Select = Callable[[Slots], str | Offsets]
"""Returns the part of a seek target that concerns the given slots."""


def seek_locally(native: Subscription, start: str | Offsets, now_ns: int) -> None:
    """Seek the partitions that ``native`` serves. Raises InvalidRequest or Expired."""
    try:
        if isinstance(start, str):
            native.seek(start, now_ns)
        else:
            native.seek_in(start)
    except InvalidRequest as error:
        location = "/from" if isinstance(start, str) else "/offsets"
        raise InvalidRequest(error.detail, code=error.code, location=location) from error


class PositionResolver:
    """Sends ``Resolve`` requests as a subscription's owner, and handles them as a leader."""

    def __init__(
        self, table: SubscriptionTable, factory: SubscriptionFactory, now_ns: Callable[[], int]
    ) -> None:
        self._table: Final = table
        self._factory: Final = factory
        self._now_ns: Final = now_ns
        self.router: ShardRouter | None = None
        """Set once the node is connected to other slot leaders."""

    async def resolve(
        self, name: str, config: SubscriptionConfig, start: str | Offsets, overrides: Offsets = ()
    ) -> Positions | None:
        """Resolve ``start`` in the topics of ``config``, followed by the ``overrides`` that exist.

        Returns None without waiting if this node leads every partition. Raises InvalidRequest or
        Expired for an invalid target, and Unavailable if a leader is unreachable.
        """
        if self.router is None or len(self._table.slots) == SLOTS_COUNT:
            return None
        known = self._table.by_name.get(name)
        number = 0 if known is None else known.number
        whole = self._factory.create(number, name, config).native
        if self._table.slots.issuperset(whole.slots):
            return None
        router, found = self.router, Positions()
        rejections: list[SprawlError] = []

        async def resolve_target(slots: Slots, select: _Select) -> None:
            async def resolve_at(node_id: str | None, led: Slots) -> None:
                request = Resolve(number, name, config.topics, config.dead_letter, select(led))
                try:
                    found.extend(await query_leader(router, node_id, led, request, Positions))
                except (InvalidRequest, Expired) as error:
                    rejections.append(error)

            await at_all_leaders(router, slots, resolve_at, SHARD_LEADER_WAIT_S)
            if rejections:
                raise rejections[0]

        await resolve_target(*self._split(whole, start))
        if existing := [one for one in overrides if whole.reads(*one[:2])]:
            await resolve_target(*self._split(whole, existing))
        return found

    def _split(self, whole: Subscription, start: str | Offsets) -> tuple[Slots, _Select]:
        """Return the slots that a target affects. Rejects partitions that ``whole`` lacks."""
        if not isinstance(start, str):
            seek_locally(whole, [one for one in start if not whole.reads(*one[:2])], self._now_ns())
            offsets = [(slot_of(*one[:2]), one) for one in start]
            return slots_of(slot for slot, _ in offsets), lambda led: _within(led, offsets)
        if not (entries := _cursor_entries(start)):
            return slots_of(whole.slots), lambda _: start
        slots = {partition: slot for slot, partition, *_ in whole.snapshot()}
        if foreign := [one for one in entries if one[:2] not in slots]:
            seek_locally(whole, _CURSOR + cursor_encode(foreign), self._now_ns())
        own = [(slots[one[:2]], one) for one in entries if one[:2] in slots]
        return (
            slots_of(slot for slot, _ in own),
            lambda led: _CURSOR + cursor_encode(_within(led, own)),
        )

    def handle(self, slots: Slots, request: Resolve) -> Positions:
        """Resolve a target in ``slots``. Raises Unavailable unless this node serves them all."""
        if slots & ~self._table.served:
            raise not_leader_error()
        config = SubscriptionConfig(topics=request.topics, dead_letter=request.dead_letter)
        native = self._factory.create(request.number, request.name, config, revision=1).native
        native.serve(SlotSet(slot_bits(slots)), ())
        if isinstance(start := request.start, str):
            is_known = all(native.serves(one[:2]) for one in _cursor_entries(start))
        else:
            is_known = all(native.reads(*one[:2]) for one in start)
        if not is_known:
            raise Unavailable("the topic's metadata has not reached its leader", retry_after_s=1)
        seek_locally(native, start, self._now_ns())
        return native.seek_positions()


def _cursor_entries(start: str) -> list[tuple[int, int, int, int]]:
    """Decode a cursor. Returns no entries for any other target, including a malformed cursor."""
    try:
        return cursor_decode(start.removeprefix(_CURSOR)) if start.startswith(_CURSOR) else []
    except InvalidRequest:
        return []


def _within(slots: Slots, items: Sequence[tuple[int, _T]]) -> list[_T]:
    return [item for slot, item in items if slots >> slot & 1]
