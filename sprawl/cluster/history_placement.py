"""Assign each slot's full history to three storage nodes, and fetch pruned data from them.

The assignment depends only on the set of storage nodes. A node confirms that it retains a slot only
for a stated table epoch, with a healthy log, and if it has pruned nothing from that slot.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Annotated, Final, Protocol, TypeVar

import msgspec
from msgspec import Meta

from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import FEATURE_PRUNING, Count, SlotNumber
from sprawl.cluster.links import Channel, Links
from sprawl.cluster.placement import PlacedNode, placement_of
from sprawl.errors import LinkBroken, SprawlError, Unavailable
from sprawl.limits import (
    REMOTE_FETCH_BATCHES_MAX,
    REMOTE_FETCH_RETRY_S,
    REMOTE_FETCH_TIMEOUT_S,
    REPLICAS_WANTED_COUNT,
    SLOTS_COUNT,
    SNAPSHOT_TIMEOUT_S,
)
from sprawl.log.pruning.remote_fetch import Asked, Envelopes
from sprawl.model import ALL_SLOTS, Absence, RetainedSlots, Slots, slot_bits, slots_of

T = TypeVar("T")

# These requests are msgpack arrays of one to four elements. Others on the channel are text.
_ARRAYS: Final = (b"\x91", b"\x92", b"\x93", b"\x94")


class PrunedLog(Protocol):
    """The local log, as needed to report and serve retained history."""

    @property
    def pruned_slots(self) -> Slots:
        """A bitmap of the slots whose old data may have been pruned, since peers retain it."""

    def kept_ends(self) -> Mapping[int, int]:
        """Return, per slot, the sequence below which everything is committed and fsynced here."""

    async def serve_batches(self, asked: Asked) -> Sequence[bytes | Absence]:
        """Read batches for a peer that pruned them. Return each batch or why it is absent.

        ``asked`` lists (topic id, partition, base offsets).
        """

    async def serve_entries(self, slot: int, first: int, end: int) -> Envelopes | Absence:
        """Read a slot's log entries for a peer, from sequence ``first`` up to at most ``end``.

        Return the encoded entries and the next sequence, or why they are absent.
        """


_Offset = Annotated[int, Meta(ge=0, lt=2**63 - 1)]
_Partition = Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
_Many: Final = Meta(max_length=REMOTE_FETCH_BATCHES_MAX)


class _GetStatus(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=1):
    pass


class _Batches(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=2):
    asked: Annotated[
        list[tuple[Annotated[int, Meta(ge=0)], _Partition, Annotated[list[_Offset], _Many]]], _Many
    ]


class _Stream(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=3):
    slot: SlotNumber
    first: Count
    end: Count


class _Status(msgspec.Struct, array_like=True):
    """A node's pruned slots (a bitmap) and committed end sequences, at ``table_epoch``."""

    table_epoch: int
    is_sound: bool
    pruned: Annotated[bytes, Meta(max_length=SLOTS_COUNT // 8)]
    ends: dict[SlotNumber, int]

    @property
    def complete(self) -> Slots:
        """The slots whose full history the node has, up to their end sequence."""
        return ALL_SLOTS & ~int.from_bytes(self.pruned, "little") if self.is_sound else 0


_Request = _GetStatus | _Batches | _Stream
_decoder: Final = msgspec.msgpack.Decoder(_Request)


@lru_cache(maxsize=2)
def retained_slots_by_node(storage_nodes: frozenset[str]) -> Mapping[str, Slots]:
    """Map each storage node to a bitmap of the slots whose full history it must retain."""
    replica_sets = placement_of(tuple(map(PlacedNode, sorted(storage_nodes)))).targets
    return {
        name: slots_of(slot for slot, named in enumerate(replica_sets) if name in named)
        for name in storage_nodes
    }


def is_history_request(request: bytes) -> bool:
    """Return True if a request on the ``TABLE`` channel is for ``HistoryPlacement``."""
    return request.startswith(_ARRAYS)


def _pruned_ends(statuses: Iterable[_Status]) -> dict[int, int]:
    """Return, per slot, an upper bound on the sequences that these nodes have pruned."""
    ends: dict[int, int] = {}
    for status in statuses:
        complete = status.complete
        for slot, end in status.ends.items():
            if not complete >> slot & 1:
                ends[slot] = max(end, ends.get(slot, 0))
    return ends


def _lacking(slots: Slots, statuses: Iterable[_Status], ends: Mapping[int, int]) -> Slots:
    """Return a bitmap of the ``slots`` whose full history no node in ``statuses`` has.

    A node lacks a slot if it has pruned it or has not reached the slot's sequence in ``ends``.
    """
    for status in statuses:
        behind = slots_of(slot for slot, end in ends.items() if status.ends.get(slot, 0) < end)
        slots &= ~status.complete | behind
    return slots


class HistoryPlacement:
    """Determines which slots this node must retain, and exchanges history with its peers.

    ``state()`` returns the latest Raft state, which may date from the previous boot until
    ``has_booted()``. ``is_sound()`` is True while the node replicates with no known corruption.
    """

    def __init__(
        self,
        node_id: str,
        links: Links,
        state: Callable[[], ClusterState],
        log: PrunedLog | None,
        *,
        has_booted: Callable[[], bool],
        is_sound: Callable[[], bool],
    ) -> None:
        self._me: Final = node_id
        self._links: Final = links
        self._state: Final = state
        self._log: Final = log
        self._has_booted: Final = has_booted
        self._is_sound: Final = is_sound
        # Cached for the table epoch and feature level in ``_seen``.
        self._share: RetainedSlots | None = None
        self._seen = 0, 0

    @property
    def share(self) -> RetainedSlots | None:
        """The slots that this node must retain; None if unknown or not a storage node.

        The object stays the same until the slot table or the feature level changes.
        """
        if not self._has_booted():
            return None
        state = self._state()
        if (seen := (state.table_epoch, state.feature_level)) != self._seen:
            self._seen, self._share = seen, None
            if self._me in (storage_nodes := state.storage_nodes):
                is_many = len(storage_nodes) > REPLICAS_WANTED_COUNT
                may_prune = is_many and state.feature_level >= FEATURE_PRUNING
                self._share = RetainedSlots(
                    state.table_epoch, retained_slots_by_node(storage_nodes)[self._me], may_prune
                )
        return self._share

    async def prunable_sequences(self, share: RetainedSlots) -> Mapping[int, int]:
        """Return, per slot, the sequence below which three peers confirm having all entries.

        This node may prune below it. ``share`` has the slots that this node must retain itself,
        which are omitted. Only peers with the same slot table version as ``share`` count.
        """
        state = self._state()
        if state.table_epoch != share.table_epoch:
            return {}
        shares = retained_slots_by_node(state.storage_nodes)
        confirmed: dict[int, list[int]] = {}
        for node_id, status in (
            await self._fetch_statuses(state.storage_nodes - {self._me})
        ).items():
            if status.table_epoch == share.table_epoch:
                slots = status.complete & shares[node_id] & ~share.slots
                for slot, end in status.ends.items():
                    if slots >> slot & 1:
                        confirmed.setdefault(slot, []).append(end)
        return {
            slot: min(ends)
            for slot, ends in confirmed.items()
            if len(ends) >= REPLICAS_WANTED_COUNT
        }

    async def unpruned_slots(self) -> Slots:
        """Return a bitmap of the slots whose old batches no storage node needs from its peers.

        If nodes may prune, all must respond and have caught up on the slot. They then know about its
        compacted topics, and no longer prune them.
        """
        if (share := self.share) is None or self._log is None:
            return 0
        ends = self._log.kept_ends() if share.may_prune else {}
        if ends:
            await asyncio.sleep(REMOTE_FETCH_RETRY_S)  # Under load, followers lag slightly.
        peers = self._state().storage_nodes - {self._me}
        statuses = await self._fetch_statuses(peers)
        if share.may_prune and len(statuses) < len(peers):
            return 0
        slots = ALL_SLOTS & ~self._log.pruned_slots
        for status in statuses.values():
            slots &= ~int.from_bytes(status.pruned, "little")
            slots &= ~slots_of(slot for slot, end in ends.items() if status.ends.get(slot, 0) < end)
        return slots

    async def catch_up(self) -> None:
        """Wait until this node has synced everything that the slot leaders have committed so far.

        Raise Unavailable if it is not a storage node, a leader is missing, or it stays behind.
        """
        state, log = self._state(), self._log
        if not state.others:
            return
        if log is None or self.share is None:
            raise Unavailable("this node is not a storage node of its cluster", retry_after_s=1)
        peers = {name for name in state.leaders if name is not None and name != self._me}
        reports = await self._fetch_statuses(peers)
        if state.leader_id is None or None in state.leaders or peers - reports.keys():
            raise Unavailable("some slots have no reachable leader", retry_after_s=1)
        targets = [target for report in reports.values() for target in report.ends.items()]
        deadline_s = asyncio.get_running_loop().time() + SNAPSHOT_TIMEOUT_S
        while targets:
            ends = log.kept_ends()
            if all(ends.get(slot, 0) >= end for slot, end in targets):
                return
            if asyncio.get_running_loop().time() >= deadline_s:
                raise Unavailable("this node is still behind the slot leaders", retry_after_s=1)
            await asyncio.sleep(REMOTE_FETCH_RETRY_S)

    async def count_sole_copies(self, node_id: str) -> int:
        """Count the slots whose full history no responding node would have without ``node_id``.

        If that is the local node, count only the slots that it has in full.
        """
        state = self._state()
        if state.feature_level < FEATURE_PRUNING:
            return 0

        async def staying() -> list[_Status]:
            statuses = await self._fetch_statuses(state.storage_nodes - {self._me, node_id})
            return [*statuses.values(), *([] if node_id == self._me else [self._local_status()])]

        statuses, wanted = await staying(), ALL_SLOTS
        ends = _pruned_ends(statuses)
        if node_id == self._me:
            # A corrupt log still has most of its data, but a lost log has none.
            wanted = 0 if self._log is None else ALL_SLOTS & ~self._log.pruned_slots
            ours = {} if self._log is None else self._log.kept_ends()
            ends = {slot: min(end, ours.get(slot, 0)) for slot, end in ends.items()}
        lacking = _lacking(wanted, statuses, ends)
        if lacking and not _lacking(wanted, statuses, {}):
            # Under load some replica always lags slightly, so check once more.
            await asyncio.sleep(REMOTE_FETCH_RETRY_S)
            lacking = _lacking(wanted, await staying(), ends)
        return lacking.bit_count()

    def peer_slots(self) -> Mapping[str, Slots]:
        """Map each peer to a bitmap of the slots whose full history it must retain.

        Raises Unavailable until the members are known.
        """
        state = self._state()
        if not self._has_booted():
            raise Unavailable("the cluster's members are not known yet", retry_after_s=1)
        shares = retained_slots_by_node(state.storage_nodes)
        return {name: shares.get(name, 0) for name in state.members if name != self._me}

    async def batches(self, node_id: str, asked: Asked) -> Sequence[bytes | Absence]:
        """Fetch batches from a peer, in request order, with an ``Absence`` for each missing one.

        ``asked`` lists (topic id, partition, base offsets). Raises LinkBroken for an invalid
        response.
        """
        request = _Batches([(*place, list(bases)) for *place, bases in asked])  # type: ignore[misc]
        found = await self._call(node_id, request, list[bytes | Absence])
        if len(found) != sum(len(bases) for *_, bases in asked):
            raise LinkBroken(f"the response has an unexpected number of batches: {len(found)}")
        return found

    async def stream(self, node_id: str, slot: int, first: int, end: int) -> Envelopes | Absence:
        """Fetch a slot's log entries from a peer, from sequence ``first`` up to at most ``end``.

        Return the encoded entries and the next sequence, or why the peer does not have them.
        """
        found: Envelopes | Absence = await self._call(
            node_id,
            _Stream(slot, first, end),
            tuple[bytes, int] | Absence,  # type: ignore[arg-type]
        )
        if not isinstance(found, Absence) and not first < found[1] <= end:
            raise LinkBroken(f"the response ends at {found[1]}, outside the range {first} to {end}")
        return found

    async def handle(self, body: bytes) -> bytes:
        """Serve a peer's request for retention status, batches or log entries.

        Raises LinkBroken if it is malformed.
        """
        try:
            request = _decoder.decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise LinkBroken(f"invalid history request: {error}") from error
        result: object
        if isinstance(request, _GetStatus):
            result = self._local_status()
        elif isinstance(request, _Stream):
            place = request.slot, request.first, request.end
            result = Absence.LACKING if self._log is None else await self._log.serve_entries(*place)
        elif (count := sum(len(bases) for *_, bases in request.asked)) > REMOTE_FETCH_BATCHES_MAX:
            raise LinkBroken(
                f"{count} batches exceed borrow_batches_max {REMOTE_FETCH_BATCHES_MAX}"
            )
        elif self._log is None:
            result = [Absence.LACKING] * count
        else:
            result = await self._log.serve_batches(request.asked)
        return msgspec.msgpack.encode(result)

    def _local_status(self) -> _Status:
        share = self.share
        if self._log is None or share is None or not self._is_sound():
            return _Status(0, is_sound=False, pruned=b"", ends={})
        ends = dict(self._log.kept_ends())
        return _Status(
            share.table_epoch, is_sound=True, pruned=slot_bits(self._log.pruned_slots), ends=ends
        )

    async def _fetch_statuses(self, node_ids: Iterable[str]) -> dict[str, _Status]:
        """Fetch the retention status of the given nodes, omitting those that do not respond."""

        async def status(node_id: str) -> tuple[str, _Status | None]:
            try:
                return node_id, await self._call(node_id, _GetStatus(), _Status)
            except SprawlError:
                return node_id, None

        result = await asyncio.gather(*map(status, node_ids))
        return {node_id: one for node_id, one in result if one is not None}

    async def _call(self, node_id: str, request: _Request, kind: type[T]) -> T:
        body = msgspec.msgpack.encode(request)
        response = await self._links.call(node_id, Channel.TABLE, body, REMOTE_FETCH_TIMEOUT_S)
        try:
            return msgspec.msgpack.decode(response, type=kind)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise LinkBroken(f"invalid history response: {error}") from error
