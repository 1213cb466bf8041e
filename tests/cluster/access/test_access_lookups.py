"""A lookup by idempotency key sees only the topics that the caller may read."""

import uuid


def test_a_newer_match_in_a_forbidden_topic_is_skipped(secured):
    key = uuid.uuid4().hex
    for topic in ("orders.eu", "secret.pay"):
        secured.publish(topic, headers={"Idempotency-Key": key})
    for node in secured.nodes:
        assert (
            secured.ok("consumer", "GET", f"/v1/messages/{key}", node=node)["topic"] == "orders.eu"
        )
        assert secured.call("outsider", "GET", f"/v1/messages/{key}", node).status_code == 404
