"""A revocation outlives the workers that were running when it was sent."""

import time
from datetime import UTC, datetime, timedelta

import pytest
from celery import chord
from celery.exceptions import TaskRevokedError
from kombu.exceptions import OperationalError

from sprawl.celery._revocations import Revocations
from sprawl.client import Client
from sprawl.client.sync import Client as SyncClient
from sprawl.errors import TooLarge
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal, Quotas
from tests.celery_transport.deployment import Deployment, kill_group, result_of
from tests.support.polling import TIMEOUT_S, until

LONG = pytest.mark.long
ONE_NODE = pytest.mark.parametrize("cluster", [1], ids=["one-node"], indirect=True)


def assert_revoked(*results):
    for result in results:
        with pytest.raises(TaskRevokedError, match="revoked"):
            result_of(result)


def backlog(client, namespace):
    prefixes = (f"{namespace}.queue.", f"{namespace}.priority.")
    subscriptions = client.subscriptions()
    names = [one.name for prefix in prefixes for one in subscriptions.list(prefix)]
    return sum(subscriptions.get(name).backlog for name in names)


@LONG
@pytest.mark.usefixtures("each_celery")
def test_tasks_are_revoked_while_no_worker_runs(tmp_path, url, client, namespace):
    with Deployment(tmp_path, url) as deployment:
        task, next_month = deployment.app.signature, datetime.now(UTC) + timedelta(days=30)
        revoked = [
            deployment.send("record", "queued"),
            deployment.send("record", "short countdown", countdown=1),
            deployment.send("record", "long countdown", countdown=3_600),
            deployment.send("record", "eta", eta=next_month),
            deployment.send("record", "priority", priority=9),
            deployment.send("record", "delayed priority", priority=9, countdown=3_600),
            (task("add", (1, 2)) | task("record")).delay(),
        ]
        summed = chord([task("add", (1, 2)), task("add", (3, 4)).set(countdown=600)], task("total"))
        summed = summed.delay()
        kept = deployment.send("record", "kept")
        elsewhere = deployment.send("record", "revoked elsewhere")
        revoked[0].revoke()
        deployment.app.control.revoke([result.id for result in revoked[1:]])
        summed.parent.results[1].revoke()
        deployment.app.control.revoke(elsewhere.id, destination=["other@test"])

        deployment.start_worker()
        assert_revoked(*revoked)
        until(summed.failed)
        assert result_of(kept)
        until(lambda: backlog(client, namespace) == 0)
        assert sorted(deployment.runs()) == ["kept", "revoked elsewhere"]


@LONG
@ONE_NODE
@pytest.mark.usefixtures("each_celery")
def test_revocations_for_one_worker_and_by_stamp_are_stored(tmp_path, url, client, namespace):
    with Deployment(tmp_path, url) as deployment:
        control = deployment.app.control

        def send(label, **stamps):
            signature = deployment.app.signature("record", (label,))
            signature.stamp(**stamps)
            return signature.delay()

        revoked = [send("here"), send("stamp", batch=7), send("list", batch=["a", "b"])]
        revoked.append(send("stamp here", shop="x"))
        send("other stamp", batch=8)
        send("stamp elsewhere", shop="y")
        control.revoke(revoked[0].id, destination=["w0@test", "w1@test"])
        control.revoke_by_stamped_headers({"batch": [7, "b"]})
        control.revoke_by_stamped_headers({"shop": "x"}, destination=["w1@test"])
        control.revoke_by_stamped_headers({"shop": "y"}, destination=["w0@test"])
        deployment.start_worker()
        assert_revoked(*revoked)
        until(lambda: backlog(client, namespace) == 0)
        assert sorted(deployment.runs()) == ["other stamp", "stamp elsewhere"]


@LONG
def test_retries_and_prefetched_tasks_stay_revoked_after_a_crash(tmp_path, url, client, namespace):
    with Deployment(tmp_path, url, broker_transport_options={"lease_s": 3}) as deployment:
        worker = deployment.start_worker("w1", "-c1")
        retried = deployment.send("retry_later", "retried", 3_600)
        until(lambda: retried.state == "RETRY")
        running = deployment.send("hold", "running")
        prefetched = deployment.send("record", "prefetched")
        until(lambda: f"[{prefetched.id}] received" in deployment.log("w1"))
        until(lambda: "running" in deployment.runs())
        prefetched.revoke()
        kill_group(worker)
        retried.revoke()
        running.revoke()

        deployment.start_worker("w2")
        until(lambda: backlog(client, namespace) == 0)
        assert_revoked(retried, running, prefetched)
        assert deployment.runs() == ["retried", "running"]


@LONG
@ONE_NODE
def test_an_id_can_be_reused_once_its_revocation_has_expired(tmp_path, url):
    with Deployment(tmp_path, url, task_protocol=1) as deployment:
        deployment.environment["CELERY_WORKER_REVOKE_EXPIRES"] = "1"
        deployment.send("record", "first", task_id="reminder").revoke()
        time.sleep(1.1)
        deployment.send("record", "second", task_id="reminder")
        deployment.start_worker("w1", "-c1")
        until(deployment.runs)
        assert deployment.runs() == ["second"]


@LONG
@ONE_NODE
def test_running_workers_hear_of_a_revocation_that_is_not_stored(tmp_path, url, client, namespace):
    client.topics().put(f"{namespace}.revoked", max_message_bytes=1_024)
    task_ids = [f"task-{number}" for number in range(200)]
    with Deployment(tmp_path, url, result_backend=None) as deployment:
        deployment.start_worker()
        with pytest.raises(TooLarge):
            deployment.app.control.revoke(task_ids)
        assert set(deployment.inspect().revoked()["w1@test"]) == set(task_ids)


@pytest.mark.medium
def test_identical_delayed_tasks_with_one_id_are_all_stored(tmp_path, url, client, namespace):
    eta = datetime.now(UTC) + timedelta(days=1)
    with Deployment(tmp_path, url) as deployment:
        for _ in range(3):
            deployment.send("record", "same", task_id="same", eta=eta)
    assert client.topics().get(f"{namespace}.delayed.celery").messages == 3


@pytest.mark.medium
@ONE_NODE
async def test_invalid_records_and_a_recreated_topic_are_tolerated(cluster, namespace):
    async with Client(cluster[0].url) as client:
        revocations = Revocations(client, namespace)
        await revocations.refresh()
        many = [str(number) for number in range(2_500)]
        await revocations.store(many[:1])
        await client.publish(f"{namespace}.revoked", b"{")
        await revocations.store(many[1:])
        await revocations.refresh()
        assert all(revocations.applies_to(task_id, 0, 0) for task_id in many)

        await client.topics().delete(f"{namespace}.revoked")
        await revocations.store(["new"])
        await revocations.refresh()
        assert revocations.applies_to("new", 0, 0)
        assert not revocations.applies_to("other", 0, 0)


@LONG
def test_a_token_without_rights_to_the_topic_still_revokes_by_broadcast(tmp_path, nodes, caplog):
    kinds = ("queue", "delayed", "dead", "priority", "exchange")
    topics = ("celery.bindings", *(f"celery.{kind}.>" for kind in kinds))
    rights = {"publish": topics, "read": topics, "manage": topics, "subscriptions": ("celery.*",)}
    token = create_token(tmp_path / "auth.conf", Principal(name="worker", **rights))
    node = nodes.start("n0", SPRAWL_AUTH_FILE=str(tmp_path / "auth.conf"))
    with Deployment(tmp_path, node.url.replace("http://", f"sprawl://:{token}@")) as deployment:
        deployment.start_worker()
        wait = {"reply": True, "limit": 1, "timeout": TIMEOUT_S}
        assert deployment.app.control.revoke("revoked", **wait)
        assert_revoked(deployment.send("record", "revoked", task_id="revoked"))
        assert deployment.call("add", 1, 2) == 3
        assert "Only the running workers" in caplog.text
        assert deployment.log("w1").count("before this worker started may run") == 1


@LONG
def test_revoke_fails_at_the_partition_quota_after_its_broadcast(tmp_path, nodes):
    topics = ("celery.>",)
    rights = {"publish": topics, "read": topics, "manage": topics, "subscriptions": ("celery.*",)}
    principal = Principal(name="worker", quotas=Quotas(partitions=20), **rights)
    token = create_token(tmp_path / "auth.conf", principal)
    node = nodes.start("n0", SPRAWL_AUTH_FILE=str(tmp_path / "auth.conf"))
    url = node.url.replace("http://", f"sprawl://:{token}@")
    with Deployment(tmp_path, url) as deployment, SyncClient(node.url, token=token) as client:
        deployment.start_worker()
        assert deployment.inspect().ping()
        used_count = sum(topic.partitions for topic in client.topics().list("celery."))
        client.topics().put("celery.filler", partitions=20 - used_count)
        with pytest.raises(OperationalError, match=r"cannot store the revocation.*quota"):
            deployment.app.control.revoke("revoked")
        assert deployment.inspect().revoked() == {"w1@test": ["revoked"]}
