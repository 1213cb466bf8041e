"""A growing cluster returns to three copies and frees the space of the slots that moved."""

import pytest

from tests.compat.cases import call, local_messages
from tests.support.api.calls import ask, payloads
from tests.support.cloud.queries import rows_of, settings_of
from tests.support.nodes.sharded import SETTLE_S, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long

SENT = {f"t{topic}": [f"{n}".ljust(20_000, ".") for n in range(4)] for topic in range(40)}
COUNT = sum(map(len, SENT.values()))


def used_bytes(cluster):
    return sum(ask(node, "/v1/tiers")["tiers"][1]["stored_bytes"] for node in cluster)


def until_three_copies(cluster):
    until_settled(cluster)
    until(lambda: sum(map(local_messages, cluster)) == 3 * COUNT, timeout_s=SETTLE_S)
    assert {topic: payloads(cluster[0], topic) for topic in SENT} == SENT


def grow_from_three_to_five(nodes, **settings):
    cluster = start_sharded(nodes, 3, **settings)
    for texts in zip(*SENT.values(), strict=True):
        for topic, text in zip(SENT, texts, strict=True):
            headers = {"Idempotency-Key": text[0]}
            call(cluster[0], "POST", f"/v1/topics/{topic}/messages", content=text, headers=headers)
    full_bytes = 3 * COUNT * 20_000
    for name in ("n3", "n4"):
        cluster.append(nodes.make(name, cluster[0], **settings))
        cluster[-1].spawn()
    until_three_copies(cluster)
    until(lambda: 0.4 * full_bytes < used_bytes(cluster[:3]) < 0.85 * full_bytes)
    return cluster


def test_slots_leave_and_return(nodes):
    cluster = grow_from_three_to_five(nodes, SPRAWL_STORAGE_MEMORY_TO_DISK_AGE="2")
    cluster[1].kill()
    cluster[1].start()
    until_three_copies(cluster)
    for name in ("n3", "n4"):
        call(cluster[0], "POST", f"/v1/cluster/members/{name}:decommission")
    until_three_copies(cluster[:3])
    until(lambda: not any(map(local_messages, cluster[3:])))
    for topic, texts in SENT.items():
        path, headers = f"/v1/topics/{topic}/messages", {"Idempotency-Key": "0"}
        call(cluster[0], "POST", path, content=texts[0], headers=headers)
        assert payloads(cluster[1], topic) == texts
    assert not [node.name for node in cluster if "Traceback" in node.log.read_text()]


@pytest.mark.needs("duckdb")
def test_windows_with_dropped_slots_are_uploaded_once(nodes, tmp_path):
    cluster = grow_from_three_to_five(nodes, **settings_of(tmp_path / "objects"))
    call(cluster[0], "POST", "/store/tiers", {"topic": "t0", "tier": "cloud"})
    query = 'select count(*), count(distinct (topic_id, "offset")) from messages'
    until(lambda: any(ask(node, "/v1/tiers")["tiers"][2]["messages"] for node in cluster))
    until(lambda: rows_of(tmp_path / "objects", query)[0][1] == COUNT, timeout_s=SETTLE_S)
    assert rows_of(tmp_path / "objects", query)[0][0] == COUNT
    until_three_copies(cluster)
