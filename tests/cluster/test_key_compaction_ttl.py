"""A tombstone cannot expire before the value that it deletes."""

import httpx

from tests.support.api.calls import payloads, store
from tests.support.api.tiers import to_disk
from tests.support.polling import until


def test_the_ttl_of_a_compacted_topic_cannot_shrink(nodes):
    node = nodes.start("a")
    for config, status in [
        ({"compaction": True, "ttl_s": 60}, 201),
        ({"ttl_s": 60}, 200),
        ({"ttl_s": 59}, 409),
        ({"ttl_s": 61}, 200),
        ({"ttl_s": 0}, 200),
        ({"ttl_s": 60}, 409),
        ({"compaction": False, "ttl_s": 60}, 200),
        ({"cleanup_policy": "compact,delete", "ttl_s": 30}, 409),
        ({"ttl_s": 30}, 200),
        ({"compaction": True}, 409),
        ({"compaction": True, "ttl_s": 0}, 200),
    ]:
        response = httpx.put(f"{node.url}/v1/topics/t", json=config, timeout=60)
        assert response.status_code == status, (config, response.text)


def test_compaction_cannot_be_enabled_until_earlier_ttls_have_expired(nodes):
    node = nodes.start("a")

    def enable(topic):
        url = f"{node.url}/v1/topics/{topic}"
        return httpx.put(url, json={"compaction": True}, timeout=60).status_code

    for topic, ttl_s in (("long", "3600"), ("short", "1")):
        store(node, topic, "old", headers={"Sprawl-Key": "k"})
        store(node, topic, "new", headers={"Sprawl-Key": "k", "Sprawl-TTL": ttl_s})
    assert enable("long") == 409
    to_disk(node, "long")
    assert enable("long") == 409
    node.kill()
    node.start()
    assert enable("long") == 409
    until(lambda: enable("short") == 200)
    assert "new" not in payloads(node, "short")
