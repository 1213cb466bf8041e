"""The model tracks a partition's leader when a follower serves the read of a compacted topic."""

from random import Random
from unittest.mock import Mock

import httpx
import pytest

from tests.accounting.checks import check_removed_data, check_topics
from tests.accounting.client import Client
from tests.accounting.context import Context
from tests.accounting.deployment import Deployment
from tests.accounting.model import Message, Model, Topic
from tests.accounting.snapshot import Snapshot

OLD, NEW = "t-1-0", "t-1-1"


def findings(on_leader: list[str], read: list[str], count: int, *, is_cluster: bool) -> list[str]:
    """Observe and check a topic in which NEW has replaced OLD."""
    topic = Topic("t", "state", "state", is_compacted=True)
    model = Model([topic], is_cluster=is_cluster)
    model.publish(Message(OLD, OLD, topic, 1, 0, "key", removable_by="compaction"))
    model.publish(Message(NEW, NEW, topic, 1, 1, "key"))
    messages = [{"id": one, "payload": one} for one in read]
    client = Mock(Client)
    client.read_all.return_value = messages
    client.request.side_effect = lambda _, path: httpx.Response(
        200 if path.removeprefix("/v1/messages/") in on_leader else 410
    )
    context = Context(Mock(Deployment), Random(0), model, ["compact"], restored_client=client)
    context.observe_removals()
    snapshot = Snapshot(
        topics=[{"topic_id": "t", "name": "state", "messages": count}],
        deleted_topics=[],
        reads={"t": messages},
        stats={},
        dead_letters={},
        explanations={},
        taken_s=0,
    )
    return [
        str(one) for one in (*check_removed_data(model, snapshot), *check_topics(model, snapshot))
    ]


@pytest.mark.parametrize(
    ("on_leader", "read"),
    [([NEW], [OLD, NEW]), ([OLD, NEW], [NEW])],
    ids=["leader_first", "follower_first"],
)
def test_read_may_differ_only_in_a_cluster(on_leader: list[str], read: list[str]) -> None:
    assert findings(on_leader, read, len(on_leader), is_cluster=True) == []
    assert findings(on_leader, read, len(on_leader), is_cluster=False)


@pytest.mark.parametrize(
    ("read", "count", "expected"),
    [
        ([OLD, NEW], 1, "is listed as ('state', 1)"),
        ([OLD], 2, f"({NEW}) 0 times"),
        ([OLD, OLD, NEW], 2, f"({OLD}) 2 times"),
    ],
    ids=["low_count", "latest_value_missing", "duplicate"],
)
def test_wrong_state_is_detected(read: list[str], count: int, expected: str) -> None:
    (finding,) = findings([OLD, NEW], read, count, is_cluster=True)
    assert expected in finding
