"""A diagnosis and the worker list reveal only what the caller may see."""

from tests.support.polling import until


def test_errors_and_workers_need_the_right_to_consume(secured):
    path = "/v1/subscriptions/team-stuck"
    assert secured.subscribe("owner", "team-stuck", "orders.stuck", retry=[3_600]).is_success
    for _ in range(2):
        secured.publish("orders.stuck", headers={"Sprawl-Key": "a"})
    (job,) = secured.ok("owner", "POST", f"{path}:pull", json={"wait_s": 30})["messages"]
    secured.ok("owner", "POST", f"{path}:nack", json={"ack_ids": [job["ack_id"]], "reason": "pin"})
    for node in secured.nodes:
        owner, observer, outsider = (
            secured.call(user, "GET", "/v1/diagnoses", node=node).raise_for_status().text
            for user in ("owner", "observer", "outsider")
        )
        assert "last error: pin" in owner
        assert "team-stuck" in observer and "last error" not in observer
        assert "team-stuck" not in outsider
    assert "last error" not in secured.ok("observer", "GET", path)["diagnosis"]["detail"]
    assert secured.call("observer", "GET", f"{path}/workers").status_code == 403


def test_suggestion_is_a_topic_that_the_caller_may_see(secured):
    secured.publish("order.hidden")
    assert secured.subscribe("owner", "team-typo", "orders.hidden").is_success
    path = "/v1/subscriptions/team-typo"
    until(lambda: "order.hidden" in secured.call("admin", "GET", path).text)
    assert "order.hidden" not in secured.call("owner", "GET", path).text
