"""``MessageGroupId`` gives a task a key, so that a queue can be fair to tenants and limit each."""

import time
import uuid

import pytest

from sprawl.client import Outgoing
from sprawl.client.sync import Client
from sprawl.errors import InvalidRequest
from tests.celery_transport.deployment import Deployment, broker_url
from tests.celery_transport.queues import declare, publish
from tests.celery_transport.tenants import (
    SETTINGS,
    counting_api,
    run_limited_tenants,
    send_mixed_tasks,
    window_counts,
)
from tests.support.nodes.sharded import leader_first, start_sharded
from tests.support.polling import until

LONG = pytest.mark.long
ONE_NODE = pytest.mark.parametrize("cluster", [1], ids=["one-node"], indirect=True)


def keys_in(client, topic):
    return [one.key for one in client.read(topic, from_="earliest", follow=False)]


@ONE_NODE
def test_the_group_id_is_the_key(connection, client, namespace):
    declare(connection)
    tenant_id = uuid.uuid4()
    for value in ("shöp", 7, tenant_id, "", None):
        publish(connection, 1, MessageGroupId=value)
    expected = ["shöp".encode(), b"7", str(tenant_id).encode(), None, None]
    assert keys_in(client, f"{namespace}.queue.jobs") == expected


@ONE_NODE
@pytest.mark.parametrize(
    ("value", "error"), [(["shop"], "not list"), (True, "not bool"), ("x" * 4_097, "4097 bytes")]
)
def test_an_invalid_group_id_is_rejected(connection, value, error):
    declare(connection)
    with pytest.raises(InvalidRequest, match=f"MessageGroupId .*{error}"):
        publish(connection, 1, MessageGroupId=value)


@LONG
@ONE_NODE
@pytest.mark.usefixtures("each_celery")
@pytest.mark.parametrize("protocol", [1, 2])
def test_a_retry_keeps_its_key_and_a_subtask_has_none(tmp_path, url, client, namespace, protocol):
    topic = f"{namespace}.queue.celery"
    with Deployment(tmp_path, url, task_protocol=protocol) as deployment:
        link = deployment.app.signature("record")
        deployment.send("flaky", MessageGroupId="shop", link=link)
        client.subscriptions().put("observer", topics=[topic], from_="earliest", replace=True)
        deployment.start_worker()
        until(deployment.runs)
        assert keys_in(client, topic) == [b"shop", b"shop", b"shop", None]


@LONG
@ONE_NODE
def test_a_backlog_does_not_delay_another_tenant(tmp_path, url, client, namespace):
    queue = f"{namespace}.queue.celery"
    with Deployment(tmp_path, url, **SETTINGS) as deployment:
        deployment.send("hold", "large", MessageGroupId="large")
        client.subscriptions().edit(queue, fair=True)
        (task,) = client.read(queue, from_="earliest", follow=False)
        client.publish_batch(queue, [Outgoing(data=task.data, key=task.key)] * 19_999)
        deployment.start_worker("w1", "-c1")
        until(deployment.runs)
        deployment.send("record", "small", MessageGroupId="small")
        path = f"/v1/subscriptions/{queue}/messages/{task.topic_id}-0-19999"
        until(lambda: "turn" in client.get(path)["reason"], "the scan passes the backlog")
        deployment.release()
        until(lambda: "small" in deployment.runs())
        assert deployment.runs()[:3] == ["large", "large done", "small"]


@LONG
@pytest.mark.timeout(300)
def test_each_tenant_has_one_rate_over_all_workers(tmp_path, url, client, namespace):
    with Deployment(tmp_path, url, **SETTINGS) as deployment:
        calls = run_limited_tenants(deployment, client, f"{namespace}.queue.celery")
    assert max(max(window_counts(one)) for one in calls.values()) <= 22


@LONG
@ONE_NODE
def test_the_rate_holds_for_a_tenant_that_sends_one_task_at_a_time(
    tmp_path, url, client, namespace
):
    with Deployment(tmp_path, url) as deployment:
        deployment.start_worker()
        client.subscriptions().edit(f"{namespace}.queue.celery", fair=True, max_rate_per_key=2)
        began_s = time.time()
        times = [deployment.call("record", "task", MessageGroupId="shop") for _ in range(6)]
    assert all(at_s - began_s >= number / 2 - 0.1 for number, at_s in enumerate(times))


@LONG
@ONE_NODE
def test_delayed_tasks_count_against_the_leases_of_their_tenant(tmp_path, url, client, namespace):
    queue = f"{namespace}.queue.celery"
    with Deployment(tmp_path, url, **SETTINGS) as deployment:
        deployment.start_worker("w1", "-c4")
        client.subscriptions().edit(queue, fair=True, max_in_flight_per_key=1)
        for options in ({}, {"countdown": 0.2}, {"priority": 9}):
            deployment.send("hold", "large", MessageGroupId="large", **options)
        deployment.send("record", "small", MessageGroupId="small", countdown=1)
        until(lambda: "small" in deployment.runs())
        assert sorted(deployment.runs()) == ["large", "small"]
        deployment.release()
        until(lambda: deployment.runs().count("large done") == 3)


@LONG
@ONE_NODE
def test_priorities_apply_under_a_limit_per_tenant(tmp_path, url, client, namespace):
    queue, subscriptions = f"{namespace}.queue.celery", client.subscriptions()
    with Deployment(tmp_path, url, **SETTINGS) as deployment:
        deployment.start_worker("w1", "-c2")
        subscriptions.edit(queue, max_in_flight_per_key=1)
        subscriptions.set_key(queue, "shop", paused=True)
        for priority in (9, 3, 6, 0, 9, 0):
            deployment.send("record", f"shop {priority}", MessageGroupId="shop", priority=priority)
        deployment.send("record", "other", MessageGroupId="other", priority=9)
        until(lambda: deployment.runs() == ["other"])
        subscriptions.reset_key(queue, "shop")
        until(lambda: len(deployment.runs()) == 7)
        assert deployment.runs()[1:] == [f"shop {priority}" for priority in (0, 0, 3, 6, 9, 9)]


@LONG
@pytest.mark.timeout(300)
def test_a_failover_loses_no_task_and_adds_one_burst(tmp_path, nodes):
    queue, tenants = "celery.queue.celery", ["a", "b", "c"]
    cluster = leader_first(start_sharded(nodes, 3), queue)
    options = {"broker_transport_options": {"lease_s": 5}}
    with (
        Deployment(tmp_path, broker_url(cluster), **SETTINGS, **options) as deployment,
        Client([node.url for node in cluster[1:]]) as client,
        counting_api() as (api_url, calls),
    ):
        send_mixed_tasks(deployment, api_url, tenants, 25)
        client.subscriptions().edit(queue, fair=True, max_rate_per_key=2)
        deployment.start_worker()
        until(lambda: len(calls["a"]) >= 8)
        cluster[0].kill()
        until(lambda: client.subscriptions().get(queue).backlog == 0, timeout_s=180, interval_s=1)
    for tenant in tenants:
        assert {label for _, label in calls[tenant]} == set(map(str, range(25)))
        assert max(window_counts(calls[tenant])) <= 22 + 1
