"""Detection of last copies, and the requests for pruned data."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any, cast

import msgspec
import pytest

from sprawl.cluster.control import ClusterState
from sprawl.cluster.slot_copies import (
    SlotCopies,
)
from sprawl.common.model import ALL_SLOTS, Slots
from sprawl.errors import LinkBroken, Unavailable
from sprawl.limits import REMOTE_FETCH_BATCHES_MAX, SLOTS_COUNT
from sprawl.rpc.channels import Channel
from tests.support.fakes.direct_links import DirectLinks
from tests.support.storage.storage_nodes import NAMES, retained_slots_by_node, state_of

SHARES = retained_slots_by_node(frozenset(NAMES))
# A slot that neither ``a`` nor ``b`` has to retain.
SLOT = next(slot for slot in range(SLOTS_COUNT) if not (SHARES["a"] | SHARES["b"]) >> slot & 1)


@dataclass
class Node(DirectLinks):
    """A fake log and fake links for one ``SlotCopies``."""

    state: ClusterState
    others: Mapping[str, Node]
    pruned_slots: Slots = 0
    ends: dict[int, int] = field(default_factory=lambda: {SLOT: 9})
    has_booted: bool = True
    is_sound: bool = True
    is_silent: bool = False
    says: bytes | None = None

    def __post_init__(self) -> None:
        self.shares = SlotCopies(
            self.state.node_id,
            cast(Any, self),
            lambda: self.state,
            cast(Any, self),
            has_booted=lambda: self.has_booted,
            is_sound=lambda: self.is_sound,
        )

    def kept_ends(self) -> Mapping[int, int]:
        return self.ends

    async def call(self, node_id: str, channel: int, body: bytes, _timeout_s: float) -> bytes:
        other = self.others[node_id]
        if other.is_silent:
            raise Unavailable(f"no link to node {node_id}")
        return other.says or await other.serve(channel, body)


@pytest.fixture
def five(monkeypatch: pytest.MonkeyPatch) -> dict[str, Node]:
    monkeypatch.setattr("sprawl.cluster.slot_copies.REMOTE_FETCH_RETRY_S", 0)
    nodes: dict[str, Node] = {}
    nodes.update({name: Node(state_of(name, NAMES, 1), nodes) for name in NAMES})
    return nodes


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


async def test_removal_is_not_blocked_if_every_node_has_every_slot(five: dict[str, Node]) -> None:
    five["a"].state = state_of("a", "abc", 1)
    for node in five.values():
        node.is_sound = False
    assert await five["a"].shares.count_sole_copies("c") == 0


@pytest.mark.parametrize("asker", "ac")
async def test_lagging_node_does_not_count_as_a_copy(five: dict[str, Node], asker: str) -> None:
    """It has pruned nothing, but still needs data that the others have pruned."""
    five["d"].pruned_slots = 1 << SLOT
    five["e"].ends = {SLOT: 8}
    assert await five[asker].shares.count_sole_copies("c") == 1
    five["e"].ends = {SLOT: 9}
    assert await five[asker].shares.count_sole_copies("c") == 0


async def test_briefly_lagging_node_counts_as_a_copy(
    five: dict[str, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    five["d"].pruned_slots = 1 << SLOT
    for name, first in (("d", 9), ("e", 8)):
        ends = iter(range(first, 99))
        monkeypatch.setattr(five[name], "kept_ends", lambda ends=ends: {SLOT: next(ends)})
    assert await five["a"].shares.count_sole_copies("c") == 0


@pytest.mark.parametrize(
    "question",
    [
        [0],
        [5],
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
        await five["a"].serve(Channel.TABLE, msgspec.msgpack.encode(question))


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


async def test_compaction_waits_for_refills_and_for_peers_that_never_reported(five) -> None:
    five["d"].pruned_slots, five["e"].is_silent = SHARES["d"], True
    copies = five["c"].shares
    assert await copies.unpruned_slots() == SHARES["c"] & ~SHARES["d"] & ~SHARES["e"]
    five["d"].pruned_slots = 0
    for five["e"].is_silent in (False, True):
        assert await copies.unpruned_slots() == SHARES["c"]
