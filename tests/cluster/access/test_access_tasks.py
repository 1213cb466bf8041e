"""Access rules for the names and the failures of tasks."""

import uuid

from sprawl.security.principal import Principal
from tests.support.polling import until


def test_failures_need_the_rights_of_the_history(secured):
    unique = uuid.uuid4().hex
    name, topic, earlier = f"team-{unique}", f"orders.{unique}", f"payments.{unique}"
    path, report = f"/v1/subscriptions/{name}", "/v1/task-failures?limit=100"
    secured.ok("admin", "PUT", path, json={"topics": [topic, earlier], "history": True})
    for one in (topic, earlier):
        headers = {"Sprawl-Header-sprawl-task": f"task-of-{one}"}
        secured.ok("admin", "POST", f"/v1/topics/{one}/messages", content="{}", headers=headers)
        (job,) = secured.ok("admin", "POST", f"{path}:pull", json={"wait_s": 30})["messages"]
        body = {"ack_ids": [job["ack_id"]], "reason": f"secret of {one}", "delay_s": 3_600}
        secured.ok("admin", "POST", f"{path}:nack", json=body)
    secured.add(Principal(reader := f"{name}-reader", read=(f"{name}.history",)))

    def tasks(role):
        found = secured.ok(role, "GET", report)["tasks"]
        return sorted(one["task"] for one in found if one["subscription"] == name)

    until(lambda: len(tasks("admin")) == 2)
    secured.ok("admin", "PATCH", path, json={"topics": [topic]})
    # The owner may consume the subscription now, but may not read its earlier topic.
    until(lambda: tasks("owner") == [f"task-of-{topic}"])
    assert earlier not in secured.call("owner", "GET", report).text
    assert tasks(reader) == tasks("admin")
    for role in ("producer", "consumer", "viewer", "monitor", "outsider", "unprivileged"):
        assert unique not in secured.call(role, "GET", report).text
        assert secured.call(role, "GET", f"{report}&subscription={name}").status_code == 403
    status = secured.call("producer", "GET", f"/v1/messages/{job['id']}:status")
    assert "task-of" not in status.text
