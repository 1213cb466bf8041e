"""A cluster user with quotas sends every request, through rotations, full quotas and faults."""

import pytest

from sprawl.security.rules import generate_token
from tests.accounting import operations as op
from tests.accounting.runner import run
from tests.accounting.users import TOPIC_CONFIGS
from tests.support.polling import until
from tests.support.security.users import Admin

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

USER = "/v1/users/team"
QUOTAS = {"partitions": 100, "stored_bytes": 1 << 30, "read_bytes_per_s": 1 << 30}


def change_user(context, method, path, **body):
    deployment = context.deployment
    headers = {"Authorization": f"Bearer {deployment.admin.token}"}
    deployment.call(method, path, body, headers=headers)
    for node in deployment.running:
        # A read waits until the node's copy has the change.
        deployment.call("GET", USER, node=node, headers=headers)


def check_usage(context):
    """Wait until every node reports the total of the topics. None may be deleted."""
    deployment = context.deployment

    def is_current():
        topics = [deployment.call("GET", f"/v1/topics/{one.name}") for one in context.model.topics]
        listed = deployment.call("GET", "/v1/topics")["topics"]
        names = [one["name"] for one in listed if one["name"].endswith(".dead")]
        letters = [deployment.call("GET", f"/v1/topics/{name}") for name in names]
        usage = {
            "partitions": sum(len(one["partitions"]) for one in topics),
            "stored_bytes": sum(one["bytes"] for one in topics + letters),
        }
        found = [deployment.call("GET", USER, node=node)["usage"] for node in deployment.running]
        context.log(f"usage {found}, expected {usage}")
        return all(one == usage for one in found)

    until(is_current, interval_s=1)


def publish_over_quota(context):
    """Send messages that must be rejected. The runner checks that none becomes readable."""
    check_usage(context)
    change_user(context, "PATCH", USER, quotas={"stored_bytes": 1, "partitions": 1})
    request, drafts = context.deployment.request, context.draft_transaction("rejected")
    assert request("POST", "/v1/topics/jobs/messages", content="rejected").status_code == 507
    assert request("POST", "/v1/transactions", json={"messages": drafts}).status_code == 507
    assert request("PUT", "/v1/topics/jobs", json={"partitions": 9}).status_code == 429


def raise_quota(context):
    change_user(context, "PATCH", USER, quotas=QUOTAS)


@pytest.mark.parametrize("count", [1, 4], ids=["one_node", "four_nodes"])
def test_a_cluster_user_with_quotas(nodes, tmp_path, count):
    old_token, new_token = generate_token(), generate_token()

    def create_user(context):
        fields = {"admin": True, "manage": list(TOPIC_CONFIGS), "quotas": QUOTAS}
        change_user(context, "POST", "/v1/users", name="team", token=old_token, **fields)
        context.deployment.use_token(old_token)

    def rotate_token(context):
        change_user(context, "POST", f"{USER}:rotate", token=new_token, overlap_s=0)
        context.deployment.use_token(new_token)

    def check_old_token(context):
        deployment, headers = context.deployment, {"Authorization": f"Bearer {old_token}"}
        for node in deployment.running:
            assert deployment.request("GET", "/v1/whoami", node, headers=headers).status_code == 401

    # `settle` can wait for a dead letter, which is stored only within the quota.
    steps = [
        *(create_user, op.commit_transaction, op.move_to_cloud, publish_over_quota, raise_quota),
        *(op.settle, op.fail_over, rotate_token, op.publish, check_usage, op.rejoin),
        *(check_old_token, op.purge_topic, op.delete_topic, op.undelete_topic, op.restart),
        *(check_old_token, publish_over_quota, raise_quota, op.commit_transaction, check_usage),
    ]
    run(nodes, count, tmp_path / "bucket", 1, steps, admin=Admin(tmp_path))
