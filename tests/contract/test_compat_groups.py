"""Legacy consumer groups and offsets on a real node, including across crashes."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx

from tests.support.api.tiers import WAIT_S, Start, publish, put
from tests.support.nodes.process import NodeProcess


def _call(node: NodeProcess, method: str, path: str, body: object = None) -> tuple[int, Any]:
    response = httpx.request(method, f"{node.url}{path}", json=body, timeout=WAIT_S)
    return response.status_code, response.json()


def test_put_returns_its_own_result_under_concurrent_updates(start: Start) -> None:
    node = start()

    def read_back(numbers: range) -> list[object]:
        # A pool that threads share can close a connection on which another thread is reading.
        with httpx.Client(base_url=node.url, timeout=WAIT_S) as http:
            bodies = ({"topic": "jobs", "metadata": number} for number in numbers)
            return [http.put("/consumer-groups/g", json=one).json()["metadata"] for one in bodies]

    shares = [range(first, 100, 8) for first in range(8)]
    with ThreadPoolExecutor(len(shares)) as threads:
        assert list(threads.map(read_back, shares)) == [list(one) for one in shares]


def test_members_of_a_group_divide_the_partitions(start: Start) -> None:
    node = start()
    put(node, "jobs", partitions=3)
    body = {"group_id": "g", "topic": "jobs", "members": ["a", "b"]}
    status, group = _call(node, "POST", "/consumer-groups", body)
    assert (status, group["generation"], group["leader"], group["status"]) == (201, 1, "a", "ok")
    places = {name: [p["partition"] for p in held] for name, held in group["assignments"].items()}
    assert places == {"a": [0, 2], "b": [1]}
    assert _call(node, "PUT", "/consumer-groups/g", body) == (200, group)
    status, changed = _call(node, "PUT", "/consumer-groups/g", body | {"members": ["b"]})
    assert (status, changed["generation"], len(changed["assignments"]["b"])) == (200, 2, 3)
    node.kill()
    node.start()
    assert _call(node, "GET", "/consumer-groups/g") == (200, changed)
    assert _call(node, "GET", "/consumer-groups") == (200, {"count": 1, "groups": [changed]})
    assert _call(node, "DELETE", "/consumer-groups/g")[0] == 200
    assert _call(node, "GET", "/consumer-groups/g")[0] == 404
    assert _call(node, "POST", "/consumer-groups", {"group_id": "g"}) == (
        400,
        {
            "error": "Missing required field: topic",
            "code": "missing_field",
            "status": 400,
            "retryable": False,
            "outcome": "none",
        },
    )
    for path, body in (
        ("/consumer-groups", {"topic": "t"}),
        ("/offsets", {"topic": "t", "offset": 1}),
    ):
        status, rejected = _call(node, "POST", path, body | {"group_id": "é" * 513})
        assert (status, rejected["code"]) == (400, "invalid_member")
        assert _call(node, "POST", path, body | {"group_id": "a/b"})[1]["group_id"] == "a/b"
        assert _call(node, "DELETE", "/consumer-groups/a%2Fb")[0] == 200


def test_adding_partitions_starts_new_generation(start: Start) -> None:
    node = start()
    group = {"group_id": "g", "topic": "jobs", "members": ["a", "b"]}
    assert _call(node, "POST", "/consumer-groups", group)[1]["generation"] == 1
    publish(node, "jobs", 1)
    assert _call(node, "GET", "/consumer-groups/g")[1]["generation"] == 1
    put(node, "jobs", partitions=3)
    late = {"group_id": "g", "topic": "jobs", "generation": 1, "offset": 1}
    assert _call(node, "POST", "/offsets", late)[1]["code"] == "stale_generation"
    node.kill()
    node.start()
    described = _call(node, "GET", "/consumer-groups/g")[1]
    assert (described["generation"], len(described["assignments"]["a"])) == (2, 2)


def test_group_consumers_share_messages_from_committed_offset(start: Start) -> None:
    node = start()
    publish(node, "jobs", 4)
    ours = {"topic": "jobs", "group_id": "my group"}
    assert _call(node, "POST", "/offsets", ours | {"offset": 1})[0] == 200
    subscribed = [_call(node, "POST", "/subscribe", ours)[1] for _ in range(2)]
    assert subscribed[0] == subscribed[1]
    alone = _call(node, "POST", "/subscribe", ours | {"id": "mine"})[1]
    assert alone["id"] == "mine", "an explicit id must name the subscription"

    def pull(count: int) -> list[int]:
        messages = _call(node, "POST", subscribed[0]["pull"], {"max": count})[1]["messages"]
        return [message["offset"] for message in messages]

    assert pull(2) == [1, 2]
    # A departing member does not affect the others.
    assert _call(node, "POST", "/unsubscribe", {"id": subscribed[0]["id"]})[0] == 200
    assert pull(1) == [3]
    # A reset seeks the group's consumers. Past the log end, they wait for new messages.
    assert _call(node, "POST", "/offsets", ours | {"offset": 0})[0] == 200
    assert pull(1) == [0]
    assert _call(node, "POST", "/offsets", ours | {"offset": 9})[0] == 200
    assert pull(9) == []
    publish(node, "jobs", 1)
    assert pull(9) == [4]


def test_only_reset_can_move_offset_backward_or_past_log_end(start: Start) -> None:
    node = start()
    publish(node, "jobs", 10)
    _call(node, "POST", "/consumer-groups", {"group_id": "g", "topic": "jobs", "members": ["a"]})
    ours = {"topic": "jobs", "group_id": "g"}
    assert _call(node, "GET", "/offsets/jobs/g")[0] == 404

    def commit(offset: int, **more: int) -> tuple[int, object]:
        status, response = _call(node, "POST", "/offsets", ours | {"offset": offset} | more)
        return status, response.get("committed_offset", response.get("code"))

    assert commit(7, generation=1) == (200, 7)
    assert commit(5, generation=1) == (200, 7)
    assert commit(11, generation=1) == (400, "invalid_member")
    assert commit(8, generation=2) == (409, "stale_generation")
    node.kill()
    node.start()
    assert _call(node, "GET", "/offsets/jobs/g")[1]["committed_offset"] == 7
    assert commit(100) == (200, 100) and commit(2) == (200, 2)
    assert commit(-1) == (400, "invalid_member")
    # This also applies to a topic and group that do not exist yet.
    status, response = _call(node, "PUT", "/offsets/later/new", {"offset": 3, "partition": 2})
    assert (status, response["partition"], response["committed_offset"]) == (200, 2, 3)


def test_committed_offsets_do_not_apply_to_recreated_topic(start: Start) -> None:
    node = start()
    publish(node, "jobs", 5)
    group = {"group_id": "g", "topic": "jobs", "members": ["a"]}
    generation = _call(node, "POST", "/consumer-groups", group)[1]["generation"]
    committed = {"group_id": "g", "topic": "jobs", "generation": generation}
    assert _call(node, "POST", "/offsets", committed | {"offset": 5})[0] == 200
    assert httpx.delete(f"{node.url}/v1/topics/jobs", timeout=WAIT_S).is_success
    publish(node, "jobs", 3)
    assert _call(node, "GET", "/offsets/jobs/g")[0] == 404
    node.kill()
    node.start()
    assert _call(node, "GET", "/offsets/jobs/g")[0] == 404
    # Otherwise the commit would look stale.
    status, found = _call(node, "POST", "/offsets", committed | {"offset": 2})
    assert (status, found["committed_offset"]) == (200, 2)
    # Offsets without a group can be deleted too.
    alone = {"group_id": "alone", "topic": "jobs", "offset": 1}
    assert _call(node, "POST", "/offsets", alone)[0] == 200
    assert _call(node, "DELETE", "/consumer-groups/alone")[0] == 200
    assert _call(node, "DELETE", "/consumer-groups/alone")[0] == 404
