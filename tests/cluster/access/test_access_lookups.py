"""A lookup by id or idempotency key sees only the topics that the caller may read."""

import uuid

from tests.support.polling import until


def test_a_newer_match_in_a_forbidden_topic_is_skipped(secured):
    key = uuid.uuid4().hex
    for topic in ("orders.eu", "secret.pay"):
        secured.publish(topic, headers={"Idempotency-Key": key})
    for node in secured.nodes:
        assert (
            secured.ok("consumer", "GET", f"/v1/messages/{key}", node=node)["topic"] == "orders.eu"
        )
        assert secured.call("outsider", "GET", f"/v1/messages/{key}", node).status_code == 404


def test_a_forbidden_topic_does_not_reveal_that_a_message_was_removed(secured):
    assert secured.subscribe("outsider", "other-purged", "other.purged").is_success
    message_id = secured.publish("orders.purged")["id"]
    secured.ok("admin", "POST", "/v1/topics/orders.purged:purge")
    path = f"/v1/messages/{message_id}"
    until(lambda: secured.call("consumer", "GET", path).status_code == 410)
    for node in secured.nodes:
        for method, route in (
            ("GET", path),
            ("GET", f"{path}:explain"),
            ("POST", f"{path}:cancel"),
            ("POST", f"{path}:promote"),
            ("GET", f"/messages/{message_id}"),
            ("GET", f"{path.rpartition('-')[0]}-999"),
        ):
            assert secured.call("outsider", method, route, node).status_code == 403, route
        in_subscription = f"/v1/subscriptions/other-purged/messages/{message_id}"
        assert secured.call("outsider", "GET", in_subscription, node).status_code in {403, 404}
