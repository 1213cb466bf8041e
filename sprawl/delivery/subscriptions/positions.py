"""Resolve start positions and seek targets on the leaders of a subscription's partitions.

The owner's own copy of a partition may be missing or behind. Resolving changes nothing, so an
invalid target is rejected before any partition moves.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from sprawl._native import Engine, SlotSet, Subscription, cursor_decode, cursor_encode, slot_of
from sprawl.common.model import Slots, slot_bits, slots_of
from sprawl.delivery.rpc.messages import (
    CheckCursor,
    ClampOffsets,
    CursorEntry,
    Position,
    Query,
    Resolve,
)
from sprawl.delivery.rpc.router import ShardRouter, at_all_leaders, query_leader
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.subscriptions.factory import SubscriptionFactory
from sprawl.delivery.subscriptions.table import SubscriptionTable
from sprawl.errors import Expired, InvalidRequest, SprawlError, Unavailable
from sprawl.limits import SHARD_LEADER_WAIT_S, SLOTS_COUNT

Offsets = Sequence[tuple[str, int, int]]
"""Seek targets as (topic, partition, offset)."""

Positions = list[tuple[int, Position]]
"""Resolved targets, each with the slot of its partition."""

PartitionOffsets = dict[tuple[int, int], int]
"""An offset for each (topic id, partition)."""

_CURSOR_PREFIX: Final = "cursor:"

_TargetForSlots = Callable[[Slots], str | Offsets]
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
    """Queries partition leaders about positions, and handles those queries as a leader."""

    def __init__(
        self,
        engine: Engine,
        table: SubscriptionTable,
        factory: SubscriptionFactory,
        now_ns: Callable[[], int],
    ) -> None:
        self._engine: Final = engine
        self._table: Final = table
        self._factory: Final = factory
        self._now_ns: Final = now_ns
        self.router: ShardRouter | None = None
        """Set once the node is connected to other slot leaders."""

    @property
    def is_local(self) -> bool:
        """Whether this node serves every slot, so that no other leader has to be asked."""
        return self.router is None or len(self._table.slots) == SLOTS_COUNT

    async def resolve(
        self, name: str, config: SubscriptionConfig, start: str | Offsets, overrides: Offsets = ()
    ) -> Positions | None:
        """Resolve ``start`` in the topics of ``config``, followed by the ``overrides`` that exist.

        Returns None without waiting if this node leads every partition. Raises InvalidRequest or
        Expired for an invalid target, and Unavailable if a leader is unreachable.
        """
        if self.is_local:
            return None
        known = self._table.by_name.get(name)
        number = 0 if known is None else known.number
        whole = self._factory.create(number, name, config).native
        if self._table.slots.issuperset(whole.slots):
            return None

        async def resolve_target(target: str | Offsets) -> Positions:
            slots, select = self._split_target_by_slot(whole, target)
            request = partial(Resolve, number, name, config.topics, config.dead_letter)
            return await self._query_leaders(slots, lambda led: request(select(led)), Positions)

        found = await resolve_target(start)
        return found + await resolve_target([one for one in overrides if whole.reads(*one[:2])])

    async def resolve_all(
        self, name: str, config: SubscriptionConfig, start: str | Offsets, overrides: Offsets = ()
    ) -> Positions:
        """Like ``resolve``, but also return the positions if this node leads every partition."""
        if (positions := await self.resolve(name, config, start, overrides)) is not None:
            return positions
        # Without the other settings, the temporary subscription holds no messages.
        plain = SubscriptionConfig(topics=config.topics, dead_letter=config.dead_letter)
        known = self._table.by_name.get(name)
        native = self._factory.create(0 if known is None else known.number, name, plain).native
        seek_locally(native, start, self._now_ns())
        native.seek_in([one for one in overrides if native.reads(*one[:2])])
        return native.seek_positions()

    async def clamp(self, offsets: Offsets) -> Offsets:
        """Limit each offset to its partition's end, which is 0 if the partition does not exist.

        The result is in arbitrary order. Raises Unavailable if a leader is unreachable.
        """
        if self.is_local:
            return self.clamp_locally(offsets)
        slots, select = _by_slot([(slot_of(*one[:2]), one) for one in offsets])
        kind = list[tuple[str, int, int]]
        return await self._query_leaders(slots, lambda led: ClampOffsets(select(led)), kind)

    def clamp_locally(self, offsets: Offsets) -> Offsets:
        """Like ``clamp``, for partitions that this node leads."""
        ends = {
            (topic, number): partition["high_offset"]
            for topic in {one[0] for one in offsets}
            if (found := self._engine.topics.get(topic)) is not None
            for number, partition in enumerate(found["partitions"])
        }
        return [(topic, at, min(offset, ends.get((topic, at), 0))) for topic, at, offset in offsets]

    async def check_cursor(self, entries: Sequence[tuple[str, CursorEntry]]) -> list[CursorEntry]:
        """Send ``CheckCursor`` to the leader of each (topic, entry). Raises Unavailable."""
        slots, select = _by_slot([(slot_of(topic, one[1]), one) for topic, one in entries])
        return await self._query_leaders(
            slots, lambda led: CheckCursor(select(led)), list[CursorEntry]
        )

    async def _query_leaders[T](
        self, slots: Slots, query: Callable[[Slots], Query], kind: type[list[T]]
    ) -> list[T]:
        """Query the leaders of ``slots`` concurrently, and concatenate their results."""
        router = self.router
        assert router is not None, "there are other leaders"
        found: list[T] = []
        rejections: list[SprawlError] = []

        async def query_at(node_id: str | None, led: Slots) -> None:
            try:
                found.extend(await query_leader(router, node_id, led, query(led), kind))
            except (InvalidRequest, Expired) as error:
                # Retrying cannot fix these.
                rejections.append(error)

        await at_all_leaders(router, slots, query_at, SHARD_LEADER_WAIT_S)
        if rejections:
            raise rejections[0]
        return found

    def _split_target_by_slot(
        self, whole: Subscription, start: str | Offsets
    ) -> tuple[Slots, _TargetForSlots]:
        """Return the slots that a target affects. Rejects partitions that ``whole`` lacks."""
        if not isinstance(start, str):
            seek_locally(whole, [one for one in start if not whole.reads(*one[:2])], self._now_ns())
            return _by_slot([(slot_of(*one[:2]), one) for one in start])
        if not (entries := cursor_entries(start)):
            return slots_of(whole.slots), lambda _: start
        slots = {partition: slot for slot, partition, *_ in whole.snapshot()}
        if foreign := [one for one in entries if one[:2] not in slots]:
            seek_locally(whole, _CURSOR_PREFIX + cursor_encode(foreign), self._now_ns())
        own, select = _by_slot([(slots[one[:2]], one) for one in entries if one[:2] in slots])
        return own, lambda led: _CURSOR_PREFIX + cursor_encode(select(led))

    def resolve_locally(self, slots: Slots, request: Resolve) -> Positions:
        """Resolve a target in ``slots``, which this node leads."""
        config = SubscriptionConfig(topics=request.topics, dead_letter=request.dead_letter)
        native = self._factory.create(request.number, request.name, config, revision=1).native
        native.serve(SlotSet(slot_bits(slots)), ())
        if isinstance(start := request.start, str):
            is_known = all(native.serves(one[:2]) for one in cursor_entries(start))
        else:
            is_known = all(native.reads(*one[:2]) for one in start)
        if not is_known:
            raise Unavailable("the topic's metadata has not reached its leader", retry_after_s=1)
        seek_locally(native, start, self._now_ns())
        return native.seek_positions()


def limit_positions(positions: Positions, offsets: PartitionOffsets) -> Positions:
    """Move start positions back to ``offsets``. A partition that has none is newer than they are."""
    return [
        (slot, (partition, min(offset, offsets.get(partition, 0)), since_ns))
        for slot, (partition, offset, since_ns) in positions
    ]


def cursor_entries(start: str) -> list[CursorEntry]:
    """Decode a cursor. Returns no entries for any other target, including a malformed cursor."""
    try:
        return (
            cursor_decode(start.removeprefix(_CURSOR_PREFIX))
            if start.startswith(_CURSOR_PREFIX)
            else []
        )
    except InvalidRequest:
        return []


def _by_slot[T](items: Sequence[tuple[int, T]]) -> tuple[Slots, Callable[[Slots], list[T]]]:
    """Return the slots of (slot, item) pairs, and a function that selects items by their slots."""
    slots = slots_of(slot for slot, _ in items)
    return slots, lambda some: [item for slot, item in items if some >> slot & 1]
