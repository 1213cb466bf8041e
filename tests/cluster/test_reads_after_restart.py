"""After a full restart, no read presents a partial log as complete."""

import time

import httpx
import pytest

from tests.support.api.calls import ask, payloads, retry_unavailable, store
from tests.support.kafka.wire import FETCH, Wire, fetch_request, values
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until
from tests.support.ports import free_port

PARTITIONS, COUNT = 16, 64
READS = (
    "/v1/topics/t/messages?from=earliest",
    "/v1/topics/t/messages?from=earliest&read=follower",
    "/v1/topics/t/messages?from=earliest&wait=0.1",
    "/v1/topics/t/messages?from=cursor:{cursor}&wait=0.1",
    "/v1/topics/%3E/messages?from=earliest",
)


def _wrong_responses(node, cursor):
    """Yield each response that claims to be complete but is not."""

    def get(path):
        response = httpx.get(node.url + path, timeout=60)
        assert response.status_code in (200, 503), (path, response.text)
        is_qualified = response.status_code == 503 or "Sprawl-Warning" in response.headers
        return None if is_qualified else response.json()

    for path in READS:
        page = get(path.format(cursor=cursor))
        if page and page["up_to_date"] and len(page["messages"]) != COUNT:
            yield path, len(page["messages"])
    if (topic := get("/v1/topics/t")) and topic["messages"] != COUNT:
        yield "description", topic["messages"]
    if (listed := get("/v1/topics")) and listed["topics"][0]["messages"] != COUNT:
        yield "list", listed["topics"]
    # ``get`` rejects a 404.
    if (found := get("/v1/messages/last")) and found["payload"] != str(COUNT - 1):
        yield "lookup by idempotency key", found
    with Wire(int(node.settings["SPRAWL_KAFKA_PORT"])) as wire:
        for number in range(PARTITIONS):
            response = wire.receive(*wire.send(FETCH, 11, fetch_request("t", partition=number)))
            (fetched,) = response.responses[0].partitions
            if not fetched.error_code and len(values(fetched)) != COUNT // PARTITIONS:
                yield "Kafka", number, fetched.high_watermark


def _has_leaders(node):
    try:
        return sum(member["leads"] for member in ask(node, "/v1/cluster")["members"]) == 4_096
    except httpx.TransportError:
        return False


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("count", [3, 4])
def test_reads_are_not_complete_until_the_leaders_have_committed(nodes, tmp_path, count):
    cluster = start_sharded(nodes, count)
    first, url = cluster[0], f"{cluster[0].url}/v1/topics/t"
    retry_unavailable(lambda: httpx.put(url, json={"partitions": PARTITIONS}, timeout=60))
    cursor = ask(first, "/v1/topics/t/messages?from=earliest")["cursor"]
    for number in range(COUNT):
        headers = {"Idempotency-Key": "last"} if number == COUNT - 1 else {}
        store(first, "t", str(number), params={"partition": number % PARTITIONS}, headers=headers)
    for node in cluster:
        node.kill()

    hold = tmp_path / "hold"
    hold.touch()
    for node in cluster:
        node.program = "impaired"
        node.settings.update(HOLD_ACKS=str(hold), SPRAWL_KAFKA_PORT=str(free_port()))
        node.spawn()
    for node in cluster:
        until(lambda node=node: node.is_ready() and _has_leaders(node), timeout_s=120)
    for node in cluster:
        assert not list(_wrong_responses(node, cursor))

    # Leaders now become current one after another, while the reads continue.
    hold.unlink()
    deadline_s = time.monotonic() + 2
    while time.monotonic() < deadline_s:
        assert not [wrong for node in cluster for wrong in _wrong_responses(node, cursor)]
    for node in cluster:
        # The first page can be short if other nodes store some of the partitions.
        for topic in ("t", "%3E"):
            assert sorted(map(int, payloads(node, topic))) == list(range(COUNT))
        absent = f"{node.url}/v1/messages/absent"
        until(lambda absent=absent: httpx.get(absent, timeout=60).status_code == 404)
