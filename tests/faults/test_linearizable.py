"""The linearizability search, and the admin history checks built on it."""

import itertools
import random
from collections.abc import Sequence
from dataclasses import dataclass

import pytest

from tests.faults.checker import check
from tests.faults.history import Administered, Content, Outcome, Record, Table
from tests.faults.linearizable import unexplained


@dataclass
class Swap:
    """Writes ``new`` to a register that had ``old``."""

    t_inv: int
    t_ret: int
    old: int
    new: int
    is_answered: bool


def swap(state: int, op: Swap) -> list[int]:
    return [op.new] if state == op.old or not op.is_answered else []


def is_an_order(order: Sequence[Swap]) -> bool:
    states = [0, *(op.new for op in order)]
    pairs = itertools.combinations(order, 2)
    return all(map(swap, states, order, strict=False)) and not any(
        later.is_answered and later.t_ret < earlier.t_inv for earlier, later in pairs
    )


def has_an_order(operations: Sequence[Swap]) -> bool:
    """Check linearizability by brute force."""
    answered_count = sum(op.is_answered for op in operations)
    return any(
        sum(op.is_answered for op in order) == answered_count and is_an_order(order)
        for count in range(answered_count, len(operations) + 1)
        for order in itertools.permutations(operations, count)
    )


def test_the_search_matches_brute_force() -> None:
    verdicts = []
    for draw in map(random.Random, range(300)):
        operations = [
            Swap(
                t, t + draw.randrange(6), draw.randrange(2), draw.randrange(2), draw.random() < 0.7
            )
            for t in draw.choices(range(10), k=5)
        ]
        verdicts.append(has_an_order(operations))
        assert (not unexplained(operations, 0, swap)) == verdicts[-1], operations
    assert 50 < sum(verdicts) < 250


def test_the_search_reports_the_blocking_operations() -> None:
    good = [Swap(2 * at, 2 * at + 1, at, at + 1, is_answered=True) for at in range(200)]
    good[150].old = -1
    assert unexplained(good, 0, swap) == [good[150]]


def put(
    t_inv: int, t_ret: int, value: int, observed: Content | None = None, outcome: Outcome = "ok"
) -> Administered:
    """Build a group put. The first generation means that the put created the group."""
    was_there = observed is not None and observed[1] > 1
    return Administered(t_inv, t_ret, "group", "g", "put", outcome, 0, value, was_there, observed)


def delete(t_inv: int, t_ret: int, *, was_there: bool = True) -> Administered:
    return Administered(t_inv, t_ret, "group", "g", "delete", "ok", was_there=was_there)


def get(t: int, observed: Content | None, *, final: bool = False) -> Administered:
    there = observed is not None
    return Administered(t, t + 1, "group", "g", "get", "ok", 0, 0, there, observed, final)


def last(observed: Content | None) -> Administered:
    return get(100, observed, final=True)


def topic(first: int) -> list[Record]:
    """Create a topic with ``ttl_s`` 7, then set ``dedup_window_s`` 8 and see a TTL of ``first``."""
    return [
        Administered(0, 1, "topic", "t", "put", "ok", 0, 7, observed=(7, 600)),
        Administered(2, 3, "topic", "t", "put", "ok", 1, 8, was_there=True, observed=(first, 8)),
        Administered(
            4, 5, "topic", "t", "get", "ok", was_there=True, observed=(first, 8), final=True
        ),
    ]


MADE = put(0, 1, 7, (7, 1))
UNKNOWN = put(2, 3, 8, outcome="unknown")
GOOD: dict[str, list[Record]] = {
    "one after another": [MADE, put(2, 3, 8, (8, 2)), delete(4, 5), last(None)],
    "the later call first": [put(0, 9, 7, (7, 2)), put(1, 2, 8, (8, 1)), last((7, 2))],
    "unknown, never": [MADE, UNKNOWN, last((7, 1))],
    "unknown, at once": [MADE, UNKNOWN, put(4, 5, 9, (9, 3)), last((9, 3))],
    "unknown, after its caller gave up": [MADE, UNKNOWN, put(4, 5, 9, (9, 2)), last((8, 3))],
    "a stale read": [MADE, get(2, None), delete(4, 5, was_there=False), last((7, 1))],
    "a read of what is never committed": [MADE, UNKNOWN, get(4, (8, 2)), last((7, 1))],
    "a topic keeps what is not named": topic(7),
    "an older table later": [Table(2, [(5, 2, "b")]), Table(1, [(5, 1, "a")])],
    "an epoch before it has a leader": [Table(1, [(5, 1, None)]), Table(2, [(5, 1, "a")])],
}
BAD: dict[str, tuple[list[Record], str]] = {
    "made twice": ([MADE, put(0, 1, 8, (8, 1)), last((8, 1))], "not-linearizable"),
    "lost": ([MADE, put(2, 3, 8, (8, 2)), last((7, 1))], "not-linearizable"),
    "back after its deletion": ([MADE, delete(2, 3), last((7, 1))], "not-linearizable"),
    "deleted twice": ([MADE, delete(2, 5), delete(3, 4), last(None)], "not-linearizable"),
    "against time": (
        [put(0, 1, 8, (8, 2)), put(2, 3, 7, (7, 1)), last((8, 2))],
        "not-linearizable",
    ),
    "answered with another one": (
        [put(0, 9, 7, (8, 2)), put(1, 2, 8, (8, 2)), last((8, 2))],
        "not-linearizable",
    ),
    "unknown, twice": ([MADE, UNKNOWN, last((8, 3))], "not-linearizable"),
    "unknown, before its call": ([put(0, 1, 7, (7, 2)), UNKNOWN, last((7, 2))], "not-linearizable"),
    "refused and done": ([MADE, put(2, 3, 8, outcome="fail"), last((8, 2))], "not-linearizable"),
    "a topic forgets what is not named": (topic(0), "not-linearizable"),
    "a read of what nobody put": ([MADE, get(2, (9, 2)), last((7, 1))], "phantom"),
    "not read at last": ([MADE], "no-final-read"),
    "two leaders": ([Table(1, [(5, 1, "a")]), Table(2, [(5, 1, "b")])], "two-leaders"),
    "two tables": ([Table(1, [(5, 1, "a")]), Table(1, [(5, 2, "a")])], "forked-table"),
    "an epoch falls": ([Table(1, [(5, 2, "a")]), Table(2, [(5, 1, "a")])], "forked-table"),
}


@pytest.mark.parametrize("name", GOOD)
def test_a_valid_history_passes(name: str) -> None:
    report = check(GOOD[name])
    assert report.is_good, report.lines()


@pytest.mark.parametrize("name", BAD)
def test_an_invalid_history_fails_the_expected_check(name: str) -> None:
    records, found = BAD[name]
    assert found in check(records).counts
