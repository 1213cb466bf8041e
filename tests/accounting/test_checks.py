"""The checks accept a correct snapshot, and detect each kind of wrong state."""

from collections.abc import Callable
from typing import Any

import pytest

from tests.accounting.checks import check_removed_data, differences
from tests.accounting.model import Lease, Message, Model, Subscription, Topic
from tests.accounting.snapshot import Snapshot

Mutation = Callable[[Snapshot], object]

STATES = {"leased": 1, "waiting": 2, "blocked": 0, "delayed": 0, "exact": False}


def stored(offset: int) -> dict[str, Any]:
    return {"id": f"t-0-{offset}", "payload": f"m{offset}"}


def letter(offset: int, name: str) -> dict[str, Any]:
    return {**stored(offset), "id": name, "headers": {"dead-letter-origin": f"t-0-{offset}"}}


def explained(state: str) -> dict[str, Any]:
    return {"subscriptions": [{"subscription": "work", "state": state}]}


def make_model() -> Model:
    """Return m0 lost, m1 acked, m2 dead-lettered, m3 redriven, m4 leased and m5 unread."""
    topic = Topic("t", "jobs", "jobs", is_compacted=False)
    work = Subscription("work", {"topics": ["jobs"], "max_attempts": 0})
    model = Model([topic], [work])
    for offset in range(6):
        model.publish(Message(f"t-0-{offset}", f"m{offset}", topic, 0, offset))
    model.remove(topic.messages[0], "retention")
    for payload, verb in [("m1", "ack"), ("m2", "term"), ("m3", "term"), ("m4", None)]:
        work.deliveries[payload].lease = Lease("ack-id", "id", 1, 60, model.epoch)
        if verb:
            work.settle(work.deliveries[payload], verb)
    work.dead_letters[1].id = "redriven"
    work.redrive(work.dead_letters[1])
    return model


def make_snapshot() -> Snapshot:
    partitions = [
        {"topic": "jobs", "topic_id": "t", "partition": 0, "backlog": 2},
        {"topic": "~redrive.1", "topic_id": "r", "partition": 0, "backlog": 1},
    ]
    stats = {"dead": 0, "dropped": 0, "states": STATES}
    counts = {"backlog": 3, "in_flight": 1, "lost": 1, "dead_letters": 2, "dead_letter_depth": 1}
    stats["config"] = {"topics": ["jobs"]}
    states = ["acknowledged", "dead_lettered", "waiting", "leased", "waiting"]
    return Snapshot(
        topics=[{"topic_id": "t", "name": "jobs", "messages": 5, "bytes": 700}],
        deleted_topics=[],
        reads={"t": [stored(offset) for offset in range(1, 6)]},
        stats={"work": {**stats, **counts, "estimated": [], "partitions": partitions}},
        dead_letters={"work": [letter(2, "listed")]},
        explanations={"m0": {"code": "message_expired"}}
        | {f"m{offset}": explained(state) for offset, state in enumerate(states, 1)},
        taken_s=0,
    )


def findings(snapshot: Snapshot) -> list[str]:
    model = make_model()
    return [
        str(one) for one in (*check_removed_data(model, snapshot), *differences(model, snapshot))
    ]


def set_stats(**fields: object) -> Mutation:
    return lambda snapshot: snapshot.stats["work"].update(fields)


def set_state(payload: str, state: str) -> Mutation:
    return lambda snapshot: snapshot.explanations.update({payload: explained(state)})


def estimate_too_little(snapshot: Snapshot) -> None:
    snapshot.stats["work"].update(backlog=2, estimated=["backlog"])
    snapshot.stats["work"]["partitions"][0]["backlog"] = 1


MUTATIONS: dict[str, Mutation] = {
    "readable again after retention": lambda found: found.reads["t"].append(stored(0)),
    "was not published": lambda found: found.reads["t"].append(stored(9)),
    "m5 (t-0-5) 0 times": lambda found: found.reads["t"].pop(),
    "m5 (t-0-5) 2 times": lambda found: found.reads["t"].append(stored(5)),
    "is listed as ('jobs', 6)": lambda found: found.topics[0].update(messages=6),
    "deleted topics is wrong": lambda found: found.deleted_topics.append({"topic_id": "t"}),
    "lists the dead letters []": lambda found: found.dead_letters["work"].clear(),
    "the redriven dead letter": lambda found: found.dead_letters["work"].append(
        letter(3, "redriven")
    ),
    "dead_letters=3": set_stats(dead_letters=3),
    "work has {'topics': []}": set_stats(config={"topics": []}),
    "9000 bytes for 5 messages": lambda found: found.topics[0].update(bytes=9_000),
    "lost=0": set_stats(lost=0),
    "lost=2": set_stats(lost=2),
    "in_flight=0": set_stats(in_flight=0),
    "exceeds backlog": set_stats(states=STATES | {"waiting": 3}),
    "backlog=4": set_stats(backlog=4),
    "backlog=1 in ('t', 0)": estimate_too_little,
    "explain of the removed message m0": set_state("m0", "waiting"),
    "explain of m1": set_state("m1", "waiting"),
    "explain of m2": set_state("m2", "acknowledged"),
    "explain of m3": set_state("m3", "acknowledged"),
    "explain of m4": set_state("m4", "waiting"),
    "explain of m5": set_state("m5", "leased"),
}


def test_correct_snapshot_passes() -> None:
    assert findings(make_snapshot()) == []


@pytest.mark.parametrize("expected", MUTATIONS)
def test_wrong_state_is_detected(expected: str) -> None:
    snapshot = make_snapshot()
    MUTATIONS[expected](snapshot)
    assert any(expected in finding for finding in findings(snapshot))
