"""Who has which share, who vouches for what, and whether a node is the last one with something."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any, cast

import msgspec
import pytest

from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import FEATURE_HOLDERS
from sprawl.cluster.history_placement import HistoryPlacement, is_about_shares, shares_of
from sprawl.errors import LinkBroken, Unavailable
from sprawl.limits import BORROW_BATCHES_MAX, SLOTS_COUNT
from sprawl.model import ALL_SLOTS, Slots
from tests.unit.log.holders import NAMES, state_of

SHARES = shares_of(frozenset(NAMES))
# One of which ``a`` and ``b`` need nothing.
SLOT = next(slot for slot in range(SLOTS_COUNT) if not (SHARES["a"] | SHARES["b"]) >> slot & 1)


@dataclass
class Node:
    """What ``HistoryPlacement`` knows of its node and its log, and its links to the others."""

    state: ClusterState
    others: Mapping[str, "Node"]
    shed_slots: Slots = 0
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
        assert is_about_shares(body)
        if other.is_silent:
            raise Unavailable(f"no link to node {node_id}")
        return other.says or await other.shares.answer(body)

    async def vouched(self) -> Mapping[int, int]:
        assert self.shares.share is not None
        return await self.shares.vouched(self.shares.share)


@pytest.fixture
def five(monkeypatch: pytest.MonkeyPatch) -> dict[str, Node]:
    monkeypatch.setattr("sprawl.cluster.history_placement.BORROW_AGAIN_S", 0)
    nodes: dict[str, Node] = {}
    nodes.update({name: Node(state_of(name, NAMES, 1), nodes) for name in NAMES})
    return nodes


@pytest.mark.parametrize("count", range(1, 6))
def test_each_slot_is_in_three_shares_of_about_one_size(count: int) -> None:
    shares = shares_of(frozenset(NAMES[:count])).values()
    wanted = min(count, 3)
    assert {sum(one >> slot & 1 for one in shares) for slot in range(SLOTS_COUNT)} == {wanted}
    assert max(one.bit_count() for one in shares) <= 1.15 * SLOTS_COUNT * wanted / count


def test_a_share_is_one_object_for_as_long_as_its_table_and_none_before_the_boot(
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
        a.shares.lenders()


async def test_the_lowest_end_of_the_three_counts_and_no_word_of_a_fourth(
    five: dict[str, Node],
) -> None:
    five["d"].ends, five["b"].ends = {SLOT: 4}, {SLOT: 2}
    assert await five["a"].vouched() == {SLOT: 4}
    assert await five["c"].vouched() == {}
    five["d"].is_silent = True
    assert await five["a"].vouched() == {}


@pytest.mark.parametrize(
    "change",
    [
        {"shed_slots": 1 << SLOT},
        {"is_sound": False},
        {"has_booted": False},
        {"ends": {}},
        {"says": b"\x90"},
        {"state": state_of("d", NAMES, 2)},
    ],
    ids=lambda change: next(iter(change)),
)
async def test_two_words_are_not_enough(five: dict[str, Node], change: dict[str, object]) -> None:
    assert await five["a"].vouched() == {SLOT: 9}
    vars(five["d"]).update(change)
    assert await five["a"].vouched() == {}


async def test_nobody_is_asked_for_a_share_of_an_older_table(five: dict[str, Node]) -> None:
    share = five["a"].shares.share
    assert share is not None
    five["a"].state = state_of("a", "abcd", 2)
    assert await five["a"].shares.vouched(share) == {}


async def test_a_node_is_the_last_one_with_the_slots_whose_other_two_are_silent(
    five: dict[str, Node],
) -> None:
    for name, node in five.items():
        node.shed_slots = ALL_SLOTS & ~SHARES[name]
    for silent in (*combinations("bde", 1), *combinations("bde", 2)):
        for name, node in five.items():
            node.is_silent = name in silent
        sole = SHARES["c"] & SHARES[silent[0]] & SHARES[silent[-1]] if len(silent) == 2 else 0
        for asker in "ac":
            assert await five[asker].shares.left_without("c") == sole.bit_count()
    assert sole


async def test_nothing_holds_a_node_before_shedding_has_begun(five: dict[str, Node]) -> None:
    five["a"].state = state_of("a", NAMES, 1, FEATURE_HOLDERS)
    for node in five.values():
        node.is_sound = False
    assert await five["a"].shares.left_without("c") == 0


@pytest.mark.parametrize("asker", "ac")
async def test_a_node_that_is_behind_does_not_stand_in_for_the_last_one(
    five: dict[str, Node], asker: str
) -> None:
    """It has shed nothing, and has to get from that one what the others have shed."""
    five["a"].shed_slots = five["b"].shed_slots = 1 << SLOT
    five["d"].is_silent = True
    five["e"].ends = {SLOT: 8}
    assert await five[asker].shares.left_without("c") == 1
    five["e"].ends = {SLOT: 9}
    assert await five[asker].shares.left_without("c") == 0


async def test_one_that_is_behind_by_a_moment_does(
    five: dict[str, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    five["a"].shed_slots = five["b"].shed_slots = 1 << SLOT
    five["d"].is_silent = True
    for name, first in (("a", 9), ("b", 9), ("e", 8)):
        ends = iter(range(first, 99))
        monkeypatch.setattr(five[name], "kept_ends", lambda ends=ends: {SLOT: next(ends)})
    assert await five["a"].shares.left_without("c") == 0


@pytest.mark.parametrize(
    "question",
    [
        [0],
        [4],
        [1, 1],
        [3, SLOTS_COUNT, 0, 1],
        [2, [[9, 0, [-1]]]],
        [2, [[9, 0, [0] * BORROW_BATCHES_MAX], [9, 1, [0]]]],
    ],
    ids=lambda question: str(question)[:24],
)
async def test_what_is_no_question_ends_the_link(five: dict[str, Node], question: object) -> None:
    with pytest.raises(LinkBroken):
        await five["a"].shares.answer(msgspec.msgpack.encode(question))


async def test_an_answer_about_something_else_is_refused(five: dict[str, Node]) -> None:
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
