"""Row K1 for work queue disk usage: ack records are reclaimed, and acks survive a crash."""

import uuid
from collections.abc import Iterator, Sequence
from typing import Final

import httpx
import pytest

from tests.faults.faults import Kill9
from tests.faults.harness import Harness, note_result, per_form

pytestmark = [pytest.mark.fault, pytest.mark.K1, pytest.mark.timeout(3_600)]

ROUNDS: Final = per_form(10, 20, 200)
MESSAGES: Final = 2_000
"""Messages per round and the topic's limit. All are delivered before the first is settled."""
LAST: Final = 60
"""Messages in flight when the node is killed."""
LEASE_S: Final = 3_600


def _publish(client: httpx.Client, topic: str, numbers: Sequence[int]) -> None:
    body = "".join(f'{{"payload":"{number}"}}\n' for number in numbers)
    headers = {"Content-Type": "application/x-ndjson"}
    response = client.post(f"/v1/topics/{topic}/messages", content=body, headers=headers)
    assert response.status_code == 200 and response.text.count('"offset"') == len(numbers)


def _pull(client: httpx.Client, count: int, *, attempt: int = 1) -> dict[int, str]:
    """Pull messages and return their ack ids by payload."""
    found: dict[int, str] = {}
    while len(found) < count:
        asked = {"max": count - len(found), "wait_s": 10, "lease_s": LEASE_S}
        # Only a pull with an id guarantees that its leases survive a crash.
        headers = {"Pull-Id": str(uuid.uuid4())}
        response = client.post("/v1/subscriptions/work:pull", json=asked, headers=headers)
        assert response.status_code == 200, response.text
        messages = response.json()["messages"]
        assert messages, f"{len(found)} of {count} messages came"
        assert all(message["attempt"] == attempt for message in messages)
        found |= {int(message["payload"]): message["ack_id"] for message in messages}
    return found


def _ack(client: httpx.Client, ack_ids: Sequence[str]) -> None:
    response = client.post("/v1/subscriptions/work:ack", json={"ack_ids": ack_ids})
    assert set(response.json()["results"]) == {"ok"}, response.text


def _spread(ack_ids: Sequence[str]) -> Iterator[Sequence[str]]:
    """Split into 100 chunks, alternate ones first, to make the ack state large and fragmented."""
    return (ack_ids[at::100] for at in (*range(0, 100, 2), *range(1, 100, 2)))


def _used_bytes(client: httpx.Client) -> int:
    """Return the disk tier's size after cleaning."""
    assert client.post("/store/compact").status_code == 200
    used = client.get("/store").json()["disk"]["stored_bytes"]
    assert isinstance(used, int)
    return used


@pytest.mark.long
def test_a_queue_reclaims_settled_data_and_resumes_after_kill_9(harness: Harness) -> None:
    harness.node.start()
    fault, used = Kill9(harness.history), list[int]()
    with httpx.Client(base_url=harness.node.url, timeout=120) as client:
        kept = {"retention": {"count": MESSAGES}}
        assert client.put("/v1/topics/jobs", json=kept).status_code == 201
        # This pins the oldest window.
        _publish(client, "quiet", [0])
        config = {
            "topics": ["jobs"],
            "from": "earliest",
            "max_in_flight": MESSAGES,
            "order": "none",
        }
        assert client.put("/v1/subscriptions/work", json=config).status_code == 201
        for number in range(ROUNDS):
            _publish(client, "jobs", range(number * MESSAGES, (number + 1) * MESSAGES))
            given = _pull(client, MESSAGES)
            assert min(given) == number * MESSAGES
            for part in _spread(list(given.values())):
                _ack(client, part)
            used.append(_used_bytes(client))
        # Settle every third message of the last round, then kill the node.
        last = range(ROUNDS * MESSAGES, ROUNDS * MESSAGES + LAST)
        _publish(client, "jobs", last)
        given = _pull(client, len(last))
        _ack(client, [given[number] for number in last[::3]])
    fault.start(harness.node)
    harness.node.start()
    fault.stop()
    with httpx.Client(base_url=harness.node.url, timeout=120) as client:
        # The leases survive the crash, so the unacknowledged messages return only after a nack.
        unacked = sorted(set(last) - set(last[::3]))
        assert (
            client.post("/v1/subscriptions/work:pull", json={"wait_s": 1}).json()["messages"] == []
        )
        assert client.get("/v1/subscriptions/work").json()["in_flight"] == len(unacked)
        nack = {"ack_ids": [given[number] for number in unacked], "delay_s": 0}
        response = client.post("/v1/subscriptions/work:nack", json=nack)
        assert set(response.json()["results"]) == {"ok"}, response.text
        again = _pull(client, len(unacked), attempt=2)
        assert sorted(again) == unacked
        _ack(client, list(again.values()))
        (standing,) = client.get("/v1/subscriptions/work").json()["partitions"]
        assert (standing["cursor"], standing["in_flight"]) == (last.stop, 0)
    # Each round wrote 100 acks of up to 2 KB. Only the metadata of a cleaned window remains.
    assert max(used) < 300_000, used
    figures = {"acks": ROUNDS * MESSAGES, "used_bytes": used[-1], "used_bytes_max": max(used)}
    note_result("K1-room", "kill -9 after many acks", harness.seed, figures)
