"""What a revocation does to the jobs and schedules of a user."""

from types import SimpleNamespace

import pytest

from sprawl.testing import Node
from tests.support.polling import until
from tests.support.security.users import Admin, send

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
    call(token, "POST", f"{path}:nack", ack_ids=publish_and_pull(token, 1))
    if change == "revoked":
        call(None, "DELETE", f"users/{name}")
    else:
        call(None, "PATCH", f"users/{name}", publish=[])
    call(None, "POST", f"{path}:ack", ack_ids=publish_and_pull(None, 10))
    call(None, "PUT", f"topics/{name}", retention={"count": 2})

    until(lambda: call(None, "GET", f"topics/{name}")["messages"] <= 3)
    assert call(None, "GET", path)["lost"] == 0
    call(None, "POST", f"{path}:retry")
    (job,) = call(None, "POST", f"{path}:pull", wait_s=30)["messages"]
    assert job["offset"] == 0
