"""The effects of a revocation on the jobs and schedules of a user."""

from types import SimpleNamespace

import pytest

from sprawl.security.auth_file import create_token, revoke_token
from sprawl.security.principal import Principal
from sprawl.testing import Node
from tests.support.polling import until
from tests.support.security.users import Admin, login_status, send

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    admin = Admin(folder := tmp_path_factory.mktemp("revoked"))
    with Node(folder, authFile=admin.file) as node:

        def call(token, method, path, **body):
            response = send(node, token or admin.token, method, f"/v1/{path}", body or None)
            assert response.is_success, response.text
            return response.json() if response.content else None

        yield SimpleNamespace(node=node, admin=admin, call=call)


@pytest.mark.parametrize("change", ["revoked", "restricted"])
def test_a_retry_outlasts_the_rights_of_its_subscriptions_creator(secured, change):
    name, call, path = change, secured.call, f"subscriptions/{change}"
    token = secured.admin.create(secured.node, name, read=[name], publish=[name])

    def publish_and_pull(worker, count):
        for _ in range(count):
            call(None, "POST", f"topics/{name}/messages", job=1)
        found = call(worker, "POST", f"{path}:pull", max=count, wait_s=30)["messages"]
        assert len(found) == count
        return [one["ack_id"] for one in found]

    call(None, "PUT", f"topics/{name}", partitions=1)
    call(token, "PUT", path, topics=[name], retry=[3_600])
    first, second = publish_and_pull(token, 2)
    call(token, "POST", f"{path}:nack", ack_ids=[second])
    call(token, "POST", f"{path}:nack", ack_ids=[first], delay_s=1)
    if change == "revoked":
        call(None, "DELETE", f"users/{name}")
    else:
        call(None, "PATCH", f"users/{name}", publish=[])
    (job,) = call(None, "POST", f"{path}:pull", wait_s=30)["messages"]
    call(None, "POST", f"{path}:ack", ack_ids=[job["ack_id"]])
    call(None, "POST", f"{path}:ack", ack_ids=publish_and_pull(None, 10))
    call(None, "PUT", f"topics/{name}", retention={"count": 2})

    # The first job's hold ends in the round that could also release the second's.
    assert until(lambda: call(None, "GET", f"topics/{name}")["partitions"][0]["low_offset"]) == 1
    assert call(None, "GET", path)["lost"] == 0
    call(None, "POST", f"{path}:retry")
    (job,) = call(None, "POST", f"{path}:pull", wait_s=30)["messages"]
    assert job["offset"] == 1


def test_a_readers_retry_beyond_the_retention_is_diagnosed(secured):
    call, path = secured.call, "subscriptions/observed"
    token = secured.admin.create(secured.node, "observer", read=["observed"])
    call(None, "PUT", "topics/observed", retention={"age_s": 3_600})
    call(token, "PUT", path, topics=["observed"], retry=[7_200])
    call(None, "POST", "topics/observed/messages", job=1)
    (job,) = call(token, "POST", f"{path}:pull", wait_s=30)["messages"]
    call(token, "POST", f"{path}:nack", ack_ids=[job["ack_id"]])
    assert call(None, "GET", path)["diagnosis"]["code"] == "delay_exceeds_retention"


def test_a_limit_below_a_readers_retry_warns(secured):
    call, path = secured.call, "subscriptions/later"
    token = secured.admin.create(secured.node, "reader", read=["later"])
    call(None, "PUT", "topics/later", partitions=1)
    call(token, "PUT", path, topics=["later"], retry=[7_200])
    call(None, "POST", "topics/later/messages", job=1)
    (job,) = call(token, "POST", f"{path}:pull", wait_s=30)["messages"]
    call(token, "POST", f"{path}:nack", ack_ids=[job["ack_id"]])

    def preview(**retention):
        response = call(None, "PUT", "topics/later?dry_run=true", retention=retention)
        return " ".join(response.get("warnings", []))

    # No hold keeps the message, so the text promises none.
    assert "1 unread message of subscription later within 1h" in preview(age_s=3_600)


def test_a_schedule_that_an_admin_has_edited_stops_with_its_owner(secured):
    call, path, body = secured.call, "schedules/edited", {"topic": "edited", "cron": "@yearly"}
    token = secured.admin.create(secured.node, "ann", publish=["edited"])
    call(token, "PUT", path, **body)
    call(None, "PUT", path, **body, payload="corrected")
    assert call(token, "GET", path)["payload"] == "corrected"
    (effect,) = call(None, "DELETE", "users/ann")["effects"]
    assert "schedule edited stops publishing" in effect["text"]
    until(lambda: call(None, "GET", path)["error"])
    assert call(None, "PUT", path, **body, payload="corrected")["error"] is None


@pytest.mark.parametrize("source", ["cluster", "file"])
def test_a_new_user_with_the_same_name_does_not_resume_a_schedule(secured, source):
    call, node, admin, name = secured.call, secured.node, secured.admin, source
    path, body = f"schedules/{name}", {"topic": name, "every_s": 1}

    def create():
        if source == "cluster":
            return admin.create(node, name, publish=[name])
        token = create_token(admin.file, Principal(name, publish=(name,)))
        until(lambda: login_status(node, token) == 200)
        return token

    call(token := create(), "PUT", path, **body)
    until(lambda: call(None, "GET", path)["published"])
    if source == "cluster":
        call(None, "DELETE", f"users/{name}")
    else:
        revoke_token(admin.file, name)
        until(lambda: login_status(node, token) == 401)
    token = create()
    published = call(None, "GET", path)["published"]
    if source == "cluster":
        node.stop()
        node.start()
    call(token, "PUT", f"{path}-new", **body)
    until(lambda: call(None, "GET", f"{path}-new")["published"] >= 2)
    stopped = call(None, "GET", path)
    assert stopped["published"] == published and "revoked" in stopped["error"]

    call(token, "PUT", path, **body)
    until(lambda: call(None, "GET", path)["published"] > published)
