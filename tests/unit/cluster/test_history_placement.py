"""Assignment of retained slots, retention confirmations, and detection of last copies."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any, cast

import msgspec
import pytest

from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import FEATURE_STORAGE_NODES
from sprawl.cluster.history_placement import (
    HistoryPlacement,
    is_history_request,
    retained_slots_by_node,
)
from sprawl.errors import LinkBroken, Unavailable
from sprawl.limits import REMOTE_FETCH_BATCHES_MAX, SLOTS_COUNT
from sprawl.model import ALL_SLOTS, Slots
from tests.unit.log.storage_nodes import NAMES, state_of

SHARES = retained_slots_by_node(frozenset(NAMES))
# A slot that neither ``a`` nor ``b`` has to retain.
SLOT = next(slot for slot in range(SLOTS_COUNT) if not (SHARES["a"] | SHARES["b"]) >> slot & 1)


@dataclass
class Node:
    """A fake log and fake links for one ``HistoryPlacement``."""

    state: ClusterState
    others: Mapping[str, "Node"]
    pruned_slots: Slots = 0
    ends: dict[int, int] = field(default_factory=lambda: {SLOT: 9})
    has_booted: bool = True
    is_sound: bool = True
    is_silent: bool = False
    says: bytes | None = None

    def __post_init__(self) -> None:
        self.shares = HistoryPlacement(
            self.state.node_id,
            cast(Any, self),
            lambda: self.state,
            cast(Any, self),
            has_booted=lambda: self.has_booted,
            is_sound=lambda: self.is_sound,
        )

    def kept_ends(self) -> Mapping[int, int]:
        return self.ends

    async def call(self, node_id: str, _channel: int, body: bytes, _timeout_s: float) -> bytes:
        other = self.others[node_id]
        assert is_history_request(body)
        if other.is_silent:
            raise Unavailable(f"no link to node {node_id}")
        return other.says or await other.shares.handle(body)

    async def prunable_sequences(self) -> Mapping[int, int]:
        assert self.shares.share is not None
        return await self.shares.prunable_sequences(self.shares.share)


@pytest.fixture
def five(monkeypatch: pytest.MonkeyPatch) -> dict[str, Node]:
    monkeypatch.setattr("sprawl.cluster.history_placement.REMOTE_FETCH_RETRY_S", 0)
    nodes: dict[str, Node] = {}
    nodes.update({name: Node(state_of(name, NAMES, 1), nodes) for name in NAMES})
    return nodes


@pytest.mark.parametrize("count", range(1, 6))
def test_each_slot_is_retained_by_three_evenly_loaded_nodes(count: int) -> None:
    shares = retained_slots_by_node(frozenset(NAMES[:count])).values()
    wanted = min(count, 3)
    assert {sum(one >> slot & 1 for one in shares) for slot in range(SLOTS_COUNT)} == {wanted}
    assert max(one.bit_count() for one in shares) <= 1.15 * SLOTS_COUNT * wanted / count


def test_assignment_is_cached_per_table_and_absent_before_registration(
    five: dict[str, Node],
) -> None:
    a = five["a"]
    share = a.shares.share
    assert share == (1, SHARES["a"], True)
    a.state = state_of("a", NAMES, 1)
    assert a.shares.share is share
    a.state = state_of("a", NAMES, 2)
    assert a.shares.share == (2, SHARES["a"], True)
    a.has_booted = False
    assert a.shares.share is None
    with pytest.raises(Unavailable):
        a.shares.peer_slots()


async def test_confirmation_is_the_lowest_end_of_the_three_assigned_nodes(
    five: dict[str, Node],
) -> None:
    five["d"].ends, five["b"].ends = {SLOT: 4}, {SLOT: 2}
    assert await five["a"].prunable_sequences() == {SLOT: 4}
    assert await five["c"].prunable_sequences() == {}
    five["d"].is_silent = True
    assert await five["a"].prunable_sequences() == {}


@pytest.mark.parametrize(
    "change",
    [
        {"pruned_slots": 1 << SLOT},
        {"is_sound": False},
        {"has_booted": False},
        {"ends": {}},
        {"says": b"\x90"},
        {"state": state_of("d", NAMES, 2)},
    ],
    ids=lambda change: next(iter(change)),
)
async def test_two_confirmations_are_not_enough(
    five: dict[str, Node], change: dict[str, object]
) -> None:
    assert await five["a"].prunable_sequences() == {SLOT: 9}
    vars(five["d"]).update(change)
    assert await five["a"].prunable_sequences() == {}


async def test_outdated_assignment_gets_no_confirmations(five: dict[str, Node]) -> None:
    share = five["a"].shares.share
    assert share is not None
    five["a"].state = state_of("a", "abcd", 2)
    assert await five["a"].shares.prunable_sequences(share) == {}


async def test_node_has_the_last_copy_if_the_other_two_are_unreachable(
    five: dict[str, Node],
) -> None:
    for name, node in five.items():
        node.pruned_slots = ALL_SLOTS & ~SHARES[name]
    for silent in (*combinations("bde", 1), *combinations("bde", 2)):
        for name, node in five.items():
            node.is_silent = name in silent
        sole = SHARES["c"] & SHARES[silent[0]] & SHARES[silent[-1]] if len(silent) == 2 else 0
        for asker in "ac":
            assert await five[asker].shares.count_sole_copies("c") == sole.bit_count()
    assert sole


async def test_removal_is_not_blocked_before_pruning_is_enabled(five: dict[str, Node]) -> None:
    five["a"].state = state_of("a", NAMES, 1, FEATURE_STORAGE_NODES)
    for node in five.values():
        node.is_sound = False
    assert await five["a"].shares.count_sole_copies("c") == 0


@pytest.mark.parametrize("asker", "ac")
async def test_lagging_node_does_not_count_as_a_copy(five: dict[str, Node], asker: str) -> None:
    """It has pruned nothing, but still needs data that the others have pruned."""
    five["a"].pruned_slots = five["b"].pruned_slots = 1 << SLOT
    five["d"].is_silent = True
    five["e"].ends = {SLOT: 8}
    assert await five[asker].shares.count_sole_copies("c") == 1
    five["e"].ends = {SLOT: 9}
    assert await five[asker].shares.count_sole_copies("c") == 0


async def test_briefly_lagging_node_counts_as_a_copy(
    five: dict[str, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    five["a"].pruned_slots = five["b"].pruned_slots = 1 << SLOT
    five["d"].is_silent = True
    for name, first in (("a", 9), ("b", 9), ("e", 8)):
        ends = iter(range(first, 99))
        monkeypatch.setattr(five[name], "kept_ends", lambda ends=ends: {SLOT: next(ends)})
    assert await five["a"].shares.count_sole_copies("c") == 0


@pytest.mark.parametrize(
    "question",
    [
        [0],
        [4],
        [1, 1],
        [3, SLOTS_COUNT, 0, 1],
        [2, [[9, 0, [-1]]]],
        [2, [[9, 0, [0] * REMOTE_FETCH_BATCHES_MAX], [9, 1, [0]]]],
    ],
    ids=lambda question: str(question)[:24],
)
async def test_malformed_request_raises_link_broken(
    five: dict[str, Node], question: object
) -> None:
    with pytest.raises(LinkBroken):
        await five["a"].shares.handle(msgspec.msgpack.encode(question))


async def test_mismatched_response_is_rejected(five: dict[str, Node]) -> None:
    shares = five["a"].shares
    five["b"].says = msgspec.msgpack.encode([b"one", 0])
    assert await shares.batches("b", [(9, 0, [0, 1])]) == [b"one", 0]
    with pytest.raises(LinkBroken):
        await shares.batches("b", [(9, 0, [0])])
    five["b"].says = msgspec.msgpack.encode([b"some", 5])
    assert await shares.stream("b", SLOT, 4, 5) == (b"some", 5)
    for first, end in ((5, 9), (1, 4)):
        with pytest.raises(LinkBroken):
            await shares.stream("b", SLOT, first, end)
