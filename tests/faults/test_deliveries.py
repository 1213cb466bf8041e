"""The checker accepts valid subscription histories and detects each kind of violation."""

import random
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.faults.checker import Report
from tests.faults.checker import check as check_records
from tests.faults.good_queue import good_queue
from tests.faults.history import record_of

Event = dict[str, Any]
Mutation = Callable[[list[Event], random.Random], None]


def check(events: list[Event]) -> Report:
    return check_records(map(record_of, events))


def of(events: list[Event], op: str) -> list[Event]:
    return [event for event in events if event.get("op") == op]


def acked(events: list[Event]) -> list[Event]:
    """Return the successful acks with no crash between delivery and ack."""
    return [event for event in of(events, "ack") if event["results"][0][1] == "ok"]


def never_give_one(events: list[Event], draw: random.Random) -> None:
    lost = draw.choice(of(events, "pub"))["offset"]
    for give in of(events, "give"):
        give["seen"] = [entry for entry in give["seen"] if entry[0] != lost]


def settle_what_nobody_did(events: list[Event], draw: random.Random) -> None:
    lost = draw.choice(of(events, "pub"))["offset"]
    for ack in of(events, "ack"):
        ack["results"] = [result for result in ack["results"] if result[0] != lost]


def end_before_the_last(events: list[Event], _draw: random.Random) -> None:
    events[-1]["offset"] -= 1


def forget_how_it_ended(events: list[Event], _draw: random.Random) -> None:
    events.pop()


def give_after_ack(events: list[Event], draw: random.Random) -> None:
    ack = draw.choice(acked(events))
    give = next(e for e in of(events, "give") if e["seen"][0][0] == ack["results"][0][0])
    last = events[-1]["t_inv"]
    events.append(give | {"t_inv": last + 1, "t_ret": last + 2})


def give_while_it_is_held(events: list[Event], draw: random.Random) -> None:
    ack = draw.choice(acked(events))
    offset = ack["results"][0][0]
    give = max(
        (e for e in of(events, "give") if offset in [entry[0] for entry in e["seen"]]),
        key=lambda event: event["t_inv"],
    )
    events.append(give | {"t_inv": give["t_ret"] + 1, "t_ret": give["t_ret"] + 2, "proc": "other"})


def overtake(events: list[Event], draw: random.Random) -> None:
    """Deliver a key's second message together with its first."""
    key = draw.choice(of(events, "pub"))["key"]
    first, second = [e["offset"] for e in of(events, "pub") if e["key"] == key][:2]
    earliest = next(e for e in of(events, "give") if first in [entry[0] for entry in e["seen"]])
    entry = next(entry for e in of(events, "give") for entry in e["seen"] if entry[0] == second)
    earliest["seen"].append(list(entry))


def overtake_what_came_again(events: list[Event], draw: random.Random) -> None:
    """Lose an ack in a crash, then redeliver its message together with the key's next one."""
    keys = {event["offset"]: event["key"] for event in of(events, "pub")}
    lost: set[int] = set()
    again = []
    for event in events:
        if event.get("op") == "ack":
            lost |= {offset for offset, result in event["results"] if result == "unknown"}
        elif event.get("op") == "give":
            again += [(event, entry[0]) for entry in event["seen"] if entry[0] in lost]
    behind = [
        (give, [later for later in keys if later > offset and keys[later] == keys[offset]])
        for give, offset in again
    ]
    give, (second, *_) = draw.choice([(give, later) for give, later in behind if later])
    entry = next(entry for e in of(events, "give") for entry in e["seen"] if entry[0] == second)
    give["seen"].append(list(entry))


def take_two_acks(events: list[Event], draw: random.Random) -> None:
    events.append(dict(draw.choice(acked(events))))


def give_other_bytes(events: list[Event], draw: random.Random) -> None:
    draw.choice(draw.choice(of(events, "give"))["seen"])[2] = "f" * 16


def give_what_nobody_published(events: list[Event], draw: random.Random) -> None:
    draw.choice(of(events, "give"))["seen"].append([10_000, "nobody", "0" * 16, 1])


MUTATIONS: list[tuple[Mutation, str]] = [
    (never_give_one, "never-given"),
    (settle_what_nobody_did, "settled-unsaid"),
    (end_before_the_last, "queue-unfinished"),
    (forget_how_it_ended, "queue-unfinished"),
    (give_after_ack, "given-after-ack"),
    (give_while_it_is_held, "given-early"),
    (overtake, "key-overtaken"),
    (overtake_what_came_again, "key-overtaken"),
    (take_two_acks, "acked-twice"),
    (give_other_bytes, "wrong-bytes"),
    (give_what_nobody_published, "phantom"),
]


@given(
    seed=st.integers(0, 1 << 32),
    messages=st.integers(1, 300),
    keys=st.integers(1, 20),
    consumers=st.integers(1, 8),
)
@settings(max_examples=40, deadline=None)
def test_a_valid_subscription_history_passes(
    seed: int, messages: int, keys: int, consumers: int
) -> None:
    report = check(good_queue(seed, messages, keys, consumers))
    assert not report.counts, report.lines()


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("mutate", "found"), MUTATIONS, ids=lambda x: getattr(x, "__name__", x))
def test_a_violation_is_detected(mutate: Mutation, found: str, seed: int) -> None:
    events = good_queue(seed)
    mutate(events, random.Random(seed))
    assert found in check(events).counts


def test_redeliveries_are_counted_by_cause() -> None:
    figures = check(good_queue(1)).figures
    assert figures["redelivered after a crash"] and figures["redelivered after lease expiry"]
