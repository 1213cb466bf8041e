"""A tombstone cannot expire before the value that it deletes."""

import httpx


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
    ]:
        response = httpx.put(f"{node.url}/v1/topics/t", json=config, timeout=60)
        assert response.status_code == status, (config, response.text)
