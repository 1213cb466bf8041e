"""Redrive, explain and purge act with the node's rights, but only reveal what the caller may see."""

from tests.support.polling import until


def test_explain_hides_other_topics_and_subscriptions(secured):
    assert secured.subscribe("owner", "team-x", "orders.explained").is_success
    assert secured.subscribe("admin", "secret-x", "orders.explained", "secret.pay").is_success
    path = f"/v1/messages/{secured.publish('orders.explained')['id']}:explain"
    until(lambda: "secret-x" in secured.call("admin", "GET", path).text)
    for node in secured.nodes:
        found = secured.ok("consumer", "GET", path, node=node)
        states = {one["subscription"]: one["state"] for one in found["subscriptions"]}
        assert (states["team-x"], found["subscriptions_count"]) == ("waiting", len(states))
        assert "secret-x" not in states
    assert secured.call("consumer", "GET", f"{path}?subscription=secret-x").status_code == 404
    denied = secured.call("outsider", "GET", path)
    assert (denied.status_code, "orders" in denied.text) == (403, False)


def test_dead_letter_routes_need_to_read_the_dead_letter_topic(secured):
    path = "/v1/subscriptions/team-r"
    assert secured.subscribe(
        "admin", "team-r", "orders.failed", dead_letter="secret.dead"
    ).is_success
    for method, suffix in (("GET", "/dead-letters"), ("POST", ":redrive"), ("GET", ":redrive")):
        denied = secured.call("owner", method, path + suffix)
        assert (denied.status_code, "secret" in denied.text) == (403, False)

    assert secured.subscribe(
        "admin", "team-r", "orders.failed", dead_letter="orders.dlq"
    ).is_success
    secured.publish("orders.failed")
    for verb in ("redrive", "purge-dead-letters"):
        (message,) = secured.ok("owner", "POST", f"{path}:pull", json={"wait_s": 30})["messages"]
        secured.ok("owner", "POST", f"{path}:term", json={"ack_ids": [message["ack_id"]]})
        secured.ok("owner", "POST", f"{path}:{verb}")
        until(lambda: secured.ok("owner", "GET", f"{path}:redrive")["state"] == "done")
    assert secured.ok("owner", "GET", "/v1/topics/orders.dlq")["messages"] == 0
    assert secured.call("app", "POST", "/v1/topics/orders.failed:purge").status_code == 403
