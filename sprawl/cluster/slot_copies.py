"""Ask peers which slots they have in full, and fetch pruned batches from them.

A node confirms a slot only if it is an assigned replica, its log is healthy, and it lacks none of
the slot's history.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain, repeat, starmap
from typing import Annotated, Final, NamedTuple, Protocol

import msgspec
from msgspec import Meta

from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import Count, SlotNumber
from sprawl.cluster.links import Links
from sprawl.cluster.placement import placement_of
from sprawl.cluster.slot_index import SlotEntry
from sprawl.common.model import ALL_SLOTS, Absence, Slots, slot_bits, slots_of
from sprawl.errors import LinkBroken, SprawlError, Unavailable
from sprawl.limits import (
    OFFSET_MAX,
    REMOTE_FETCH_BATCHES_MAX,
    REMOTE_FETCH_RETRY_S,
    REMOTE_FETCH_TIMEOUT_S,
    REPLICAS_WANTED_COUNT,
    SLOTS_COUNT,
)
from sprawl.log.compaction.plan import CleanOffset
from sprawl.log.index.slot_entries import Envelopes
from sprawl.rpc.channels import Channel
from sprawl.rpc.request import PeerRequest, Wire

BatchIds = Sequence[tuple[int, int, Sequence[int]]]
"""Requested batches, as (topic id, partition, base offsets)."""


class StoredLog(Protocol):
    """The local log, as needed to report, serve and drop slots."""

    @property
    def pruned_slots(self) -> Slots:
        """A bitmap of the slots whose old data may have been pruned, since peers retain it."""

    def kept_ends(self) -> Mapping[int, int]:
        """Return, per slot, the sequence below which everything is committed and fsynced here.

        A slot for which it is 0 may be omitted.
        """

    async def drop_surplus(self, slots: Collection[int], is_allowed: Callable[[], bool]) -> None:
        """Drop slots if ``is_allowed`` still holds at that moment. Raises Unavailable."""

    def clean_offsets(self, wanted: Sequence[CleanOffset]) -> list[int]:
        """Return, per partition, the offset below which no tombstone has an older record here."""

    async def serve_batches(self, asked: BatchIds) -> Sequence[bytes | Absence]:
        """Read batches for a peer that pruned them. Return each batch or why it is absent.

        ``asked`` lists (topic id, partition, base offsets).
        """

    async def serve_entries(self, slot: int, first: int, end: int) -> Envelopes | Absence:
        """Read a slot's log entries for a peer, from sequence ``first`` up to at most ``end``.

        Return the encoded entries and the next sequence, or why they are absent.
        """


_TopicId = Annotated[int, Meta(ge=0)]
_Offset = Annotated[int, Meta(ge=0, lt=2**63 - 1)]
_Partition = Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
_Bitmap = Annotated[bytes, Meta(max_length=SLOTS_COUNT // 8)]
_BatchCountLimit: Final = Meta(max_length=REMOTE_FETCH_BATCHES_MAX)


class CopyStatus(msgspec.Struct, array_like=True):
    """Bitmaps of a node's ``intact`` replicas and ``pruned`` slots, and its committed ends."""

    intact: _Bitmap
    pruned: _Bitmap
    ends: dict[SlotNumber, int]
    is_installing: bool = False

    @property
    def complete(self) -> Slots:
        """The assigned slots whose full history the node has, up to their end sequence."""
        return int.from_bytes(self.intact, "little") & ~int.from_bytes(self.pruned, "little")

    @property
    def refilling(self) -> Slots:
        """The assigned slots whose history the node has yet to fetch."""
        return int.from_bytes(self.intact, "little") & int.from_bytes(self.pruned, "little")

    def confirms(self, slot: int, end: int) -> bool:
        """Return whether the node is a replica with all of a slot's entries below ``end``."""
        return self.ends.get(slot, 0) >= end and bool(self.complete >> slot & 1)


class Layout(NamedTuple):
    """The slot ``entries``, the slots ``assigned`` to each node, and those ``stored`` here."""

    entries: Sequence[SlotEntry]
    assigned: Mapping[str, Slots]
    stored: Slots
    is_placed: bool


def _layout_of(state: ClusterState) -> Layout:
    assert state.table is not None, "the cluster is not bootstrapped"
    entries, assigned = state.slot_index.entries, state.slot_index.by_replica
    target = slots_of(placement_of(state.placement).slots_of(state.node_id))
    return Layout(entries, assigned, assigned.get(state.node_id, 0) | target, bool(state.placement))


class _CopiesRequest[Result](PeerRequest[Result], frozen=True):
    wire = Wire(Channel.TABLE, REMOTE_FETCH_TIMEOUT_S)


class _GetStatus(_CopiesRequest[CopyStatus], tag=1, frozen=True):
    pass


class _Batches(_CopiesRequest[list[bytes | Absence]], tag=2, frozen=True):
    asked: Annotated[
        list[tuple[_TopicId, _Partition, Annotated[list[_Offset], _BatchCountLimit]]],
        _BatchCountLimit,
    ]


class _Stream(_CopiesRequest[tuple[bytes, int] | Absence], tag=3, frozen=True):
    slot: SlotNumber
    first: Count
    end: Count


class _PauseRepairs(_CopiesRequest[bool], tag=4, frozen=True):
    pass


class _GetCleanOffsets(_CopiesRequest[list[int]], tag=9, frozen=True):
    wanted: list[tuple[_TopicId, _Partition, SlotNumber, _Offset]]


def _pruned_ends(statuses: Iterable[CopyStatus]) -> dict[int, int]:
    """Return, per slot, an upper bound on the sequences that these nodes have pruned."""
    ends: dict[int, int] = {}
    for status in statuses:
        refilling = status.refilling
        for slot, end in status.ends.items():
            if refilling >> slot & 1:
                ends[slot] = max(end, ends.get(slot, 0))
    return ends


def _slots_without_full_history(
    slots: Slots, statuses: Iterable[CopyStatus], ends: Mapping[int, int]
) -> Slots:
    """Return a bitmap of the ``slots`` whose full history no node in ``statuses`` has.

    A node lacks a slot if it has pruned it or has not reached the slot's sequence in ``ends``.
    """
    for status in statuses:
        behind = slots_of(slot for slot, end in ends.items() if status.ends.get(slot, 0) < end)
        slots &= ~status.complete | behind
    return slots


class SlotCopies:
    """Reports and queries which nodes have complete copies of which slots.

    ``state()`` returns the latest Raft state, which may date from the previous boot until
    ``has_booted()``. ``is_sound()`` is True while the node replicates with no known corruption.
    ``installing()`` returns the slots that wait for a snapshot.
    """

    def __init__(
        self,
        node_id: str,
        links: Links,
        state: Callable[[], ClusterState],
        log: StoredLog | None,
        *,
        has_booted: Callable[[], bool],
        is_sound: Callable[[], bool],
        installing: Callable[[], Iterable[int]] = tuple,
    ) -> None:
        self._me: Final = node_id
        self._rpc: Final = links.rpc
        self._state: Final = state
        self._log: Final = log
        self._has_booted: Final = has_booted
        self._is_sound: Final = is_sound
        self._installing: Final = installing
        self.pause_repairs: Callable[[], None] = lambda: None
        """Called before the removal of a member can leave this node with the only copy."""
        self._cached_layout: tuple[object, Layout] | None = None
        # Nothing is pruned any more, so these peers need not be asked again.
        self._unpruned_peers: Final[set[str]] = set()
        links.rpc.register(_GetStatus, lambda *_: self._local_status())
        links.rpc.register(_Batches, self._serve_batches)
        links.rpc.register(_Stream, self._serve_stream)
        links.rpc.register(_PauseRepairs, self._serve_pause)
        links.rpc.register(
            _GetCleanOffsets, lambda _, one: [] if log is None else log.clean_offsets(one.wanted)
        )

    def layout(self) -> Layout | None:
        """Return the current assignments, or None if they may date from the previous boot."""
        state = self._state()
        if not self._has_booted() or state.table is None:
            return None
        version = state.table_epoch, state.placement
        if self._cached_layout is None or self._cached_layout[0] != version:
            self._cached_layout = version, _layout_of(state)
        return self._cached_layout[1]

    def stored(self) -> Slots:
        """Return the slots of which this node is known to be a replica or a learner."""
        layout = self.layout()
        return 0 if layout is None else layout.stored

    @property
    def replication_factor(self) -> int:
        """The number of copies that each slot should have."""
        return placement_of(self._state().placement).copies

    def incomplete(self) -> Slots:
        """Return the slots that wait for a snapshot."""
        return slots_of(self._installing())

    async def unpruned_slots(self) -> Slots:
        """Return the stored slots whose original batches no node needs for a refill."""
        if (layout := self.layout()) is None or self._log is None:
            return 0
        slots = layout.stored & ~self._log.pruned_slots & ~self.incomplete()
        peers = layout.assigned.keys() - self._unpruned_peers - {self._me}
        statuses = await self.fetch_statuses(peers)
        for name in peers:
            if name not in statuses:
                if len(layout.assigned) > REPLICAS_WANTED_COUNT:
                    slots &= ~layout.assigned[name]
            elif pruned := int.from_bytes(statuses[name].pruned, "little"):
                slots &= ~pruned
            else:
                self._unpruned_peers.add(name)
        return slots

    async def clean_offsets(self, wanted: Sequence[CleanOffset]) -> list[int]:
        """Return, per partition, the lowest clean offset of its other replicas and learners.

        A node that cannot report its offset counts as 0, because it may still serve old values.
        """
        state, layout = self._state(), self.layout()
        if layout is None:
            return [0] * len(wanted)
        targets = placement_of(state.placement).targets
        indexes: dict[str, list[int]] = {}
        for at, (_, _, slot, _) in enumerate(wanted):
            for name in {*layout.entries[slot].replicas, *targets[slot]} - {self._me}:
                indexes.setdefault(name, []).append(at)
        offsets = [OFFSET_MAX] * len(wanted)

        async def ask(name: str, asked: list[int]) -> None:
            found: list[int] = []
            with suppress(SprawlError):
                request = _GetCleanOffsets([wanted[at] for at in asked])
                found = await self._rpc.call(name, request)
            for at, offset in zip(asked, chain(found, repeat(0)), strict=False):
                offsets[at] = min(offsets[at], offset)

        await asyncio.gather(*starmap(ask, indexes.items()))
        return offsets

    async def prepare_removal(self, node_id: str) -> int:
        """Like ``count_sole_copies``, but no repair discards a last copy soon after a result of 0."""
        count, layout = await self.count_sole_copies(node_id), self.layout()
        if count or layout is None:
            return count
        replica_sets = {entry.replicas for entry in layout.entries}
        pairs = {one for one in replica_sets if len(one) == 2 and node_id in one}
        for name in sorted(set[str]().union(*pairs) - {node_id}):
            if name == self._me:
                self.pause_repairs()
            else:
                # The other checks reject a removal that depends on an unreachable node.
                with suppress(SprawlError):
                    await self._rpc.call(name, _PauseRepairs())
        return await self.count_sole_copies(node_id) if pairs else 0

    async def count_sole_copies(self, node_id: str) -> int:
        """Count the slots whose full history no responding node would have without ``node_id``.

        If that is the local node, count only the slots that it has in full.
        """
        state, layout = self._state(), self.layout()
        if layout is None:
            return 0

        async def staying() -> list[CopyStatus]:
            statuses = await self.fetch_statuses(state.storage_nodes - {self._me, node_id})
            return [*statuses.values(), *([] if node_id == self._me else [self._local_status()])]

        statuses = await staying()
        ends = _pruned_ends(statuses)
        is_partial = ends or any(status.is_installing for status in statuses)
        if not is_partial and all(slots == ALL_SLOTS for slots in layout.assigned.values()):
            # Every storage node has every slot, so the quorum rules protect the data.
            return 0
        # A refill may need a node that is not assigned to the slot.
        wanted = layout.assigned.get(node_id, 0) | slots_of(ends)
        if node_id == self._me:
            # A corrupt log still has most of its data, but a lost log has none.
            wanted = 0 if self._log is None else wanted & ~self._log.pruned_slots
            ours = {} if self._log is None else self._log.kept_ends()
            ends = {slot: min(end, ours.get(slot, 0)) for slot, end in ends.items()}
        lacking = _slots_without_full_history(wanted, statuses, ends)
        if lacking and not _slots_without_full_history(wanted, statuses, {}):
            # Under load some replica always lags slightly, so check once more.
            await asyncio.sleep(REMOTE_FETCH_RETRY_S)
            lacking = _slots_without_full_history(wanted, await staying(), ends)
        return lacking.bit_count()

    def peer_slots(self) -> Mapping[str, Slots]:
        """Map each peer to a bitmap of its assigned slots.

        Raises Unavailable until the members are known.
        """
        state = self._state()
        if (layout := self.layout()) is None:
            raise Unavailable("the cluster's members are not known yet", retry_after_s=1)
        return {name: layout.assigned.get(name, 0) for name in state.members if name != self._me}

    async def batches(self, node_id: str, asked: BatchIds) -> Sequence[bytes | Absence]:
        """Fetch batches from a peer, in request order, with an ``Absence`` for each missing one.

        ``asked`` lists (topic id, partition, base offsets). Raises LinkBroken for an invalid
        response.
        """
        request = _Batches([(*place, list(bases)) for *place, bases in asked])  # type: ignore[misc]
        found = await self._rpc.call(node_id, request)
        if len(found) != sum(len(bases) for *_, bases in asked):
            raise LinkBroken(f"the response has an unexpected number of batches: {len(found)}")
        return found

    async def stream(self, node_id: str, slot: int, first: int, end: int) -> Envelopes | Absence:
        """Fetch a slot's log entries from a peer, from sequence ``first`` up to at most ``end``.

        Return the encoded entries and the next sequence, or why the peer does not have them.
        """
        found = await self._rpc.call(node_id, _Stream(slot, first, end))
        if not isinstance(found, Absence) and not first < found[1] <= end:
            raise LinkBroken(f"the response ends at {found[1]}, outside the range {first} to {end}")
        return found

    async def _serve_batches(self, _sender: str, request: _Batches) -> Sequence[bytes | Absence]:
        if (count := sum(len(bases) for *_, bases in request.asked)) > REMOTE_FETCH_BATCHES_MAX:
            raise LinkBroken(
                f"{count} batches exceed borrow_batches_max {REMOTE_FETCH_BATCHES_MAX}"
            )
        if self._log is None:
            return [Absence.LACKING] * count
        return await self._log.serve_batches(request.asked)

    async def _serve_stream(self, _sender: str, request: _Stream) -> Envelopes | Absence:
        if self._log is None:
            return Absence.LACKING
        return await self._log.serve_entries(request.slot, request.first, request.end)

    def _serve_pause(self, _sender: str, _request: _PauseRepairs) -> bool:
        self.pause_repairs()
        return True

    def _local_status(self) -> CopyStatus:
        if self._log is None:
            return CopyStatus(b"", b"", {})
        layout, intact = self.layout(), 0
        if layout is not None and self._is_sound():
            intact = layout.assigned.get(self._me, 0) & ~self.incomplete()
        ends = {slot: end for slot, end in self._log.kept_ends().items() if end}
        return CopyStatus(
            slot_bits(intact), slot_bits(self._log.pruned_slots), ends, bool(self.incomplete())
        )

    async def fetch_statuses(self, node_ids: Iterable[str]) -> dict[str, CopyStatus]:
        """Fetch the copy status of the given nodes, omitting those that do not respond."""

        async def status(node_id: str) -> tuple[str, CopyStatus | None]:
            try:
                return node_id, await self._rpc.call(node_id, _GetStatus())
            except SprawlError:
                return node_id, None

        result = await asyncio.gather(*map(status, node_ids))
        return {node_id: one for node_id, one in result if one is not None}
