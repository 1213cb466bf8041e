"""Celery's workers, beat and Flower, and the Django example, as real processes."""

import os
import re
import time

import httpx
import pytest
from celery import chord
from celery.exceptions import TaskRevokedError
from kombu import Connection

from sprawl.client.sync import Client
from sprawl.errors import NotAllowed
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.celery_transport.deployment import Deployment, result_of
from tests.support.polling import TIMEOUT_S, until
from tests.support.ports import free_port
from tests.support.programs.shell import ROOT
from tests.support.security.tls import TlsNode

LONG = pytest.mark.long
ONE_NODE = pytest.mark.parametrize("cluster", [1], ids=["one-node"], indirect=True)


def get_json(url):
    """Return a successful response's body, or None."""
    try:
        response = httpx.get(url, timeout=TIMEOUT_S)
    except httpx.TransportError:
        return None
    return response.json() if response.is_success else None


@pytest.mark.parametrize(
    ("cluster", "pool"),
    [
        (1, "prefork"),
        pytest.param(1, "threads", marks=LONG),
        pytest.param(1, "gevent", marks=LONG),
        pytest.param(4, "prefork", marks=LONG),
    ],
    indirect=["cluster"],
)
def test_an_app_runs_and_leaves_no_messages(tmp_path, url, client, namespace, pool):
    with Deployment(tmp_path, url, task_routes={"total": {"queue": "sums"}}) as deployment:
        task = deployment.app.signature
        early = deployment.send("add", 1, 2)
        expired = deployment.send("record", "expired", expires=0.01)
        worker = deployment.start_worker("w1", "-P", pool, "-Q", "celery,sums")
        # The worker greets others before it subscribes. Only the age limit removes that message.
        client.topics().purge(f"{namespace}.exchange.celery.pidbox")
        due_s = time.time() + 1
        delayed = deployment.send("record", "delayed", countdown=1)
        summed = chord([task("add", (n, n)) for n in range(4)], task("total")).delay()
        assert result_of(early) == 3
        assert result_of((task("add", (1, 2)) | task("add", (4,))).delay()) == 7
        assert deployment.call("flaky") == 2
        assert result_of(summed) == 12
        assert result_of(delayed) >= due_s
        assert client.topics().get(f"{namespace}.queue.sums").partitions[0].high_offset >= 1

        revoked = deployment.send("record", "revoked", queue="later")
        wait = {"reply": True, "limit": 1, "timeout": TIMEOUT_S}
        assert deployment.app.control.revoke(revoked.id, **wait)
        assert deployment.app.control.add_consumer("later", **wait)
        assert deployment.inspect().ping() == {"w1@test": {"ok": "pong"}}
        for result in (expired, revoked):
            with pytest.raises(TaskRevokedError):
                result_of(result)
        for topic in ("queue.celery", "delayed.celery", "queue.later", "exchange.celery.pidbox"):
            until(lambda t=topic: client.topics().get(f"{namespace}.{t}").messages == 0, topic)
        assert deployment.runs() == ["delayed"]

        worker.terminate()
        assert worker.wait(TIMEOUT_S) == 0
        assert "Traceback" not in deployment.log("w1")
        until(lambda: not list(client.subscriptions().list(f"{namespace}.temporary")))


@LONG
@ONE_NODE
def test_a_long_task_keeps_its_lease_in_every_pool_and_during_shutdown(
    tmp_path, url, client, namespace
):
    pools, lease_s = ["prefork", "threads", "gevent", "solo"], 4
    with (
        Deployment(tmp_path, url, broker_transport_options={"lease_s": lease_s}) as deployment,
        Connection(url) as rival,
    ):
        workers = []
        for pool in pools:
            deployment.send("hold", pool, queue=pool)
            workers.append(
                deployment.start_worker(pool, "-P", pool, "-Q", pool, "--without-mingle")
            )
        until(lambda: len(deployment.runs()) == len(pools))
        queues = [deployment.app.amqp.queues[pool] for pool in pools]
        rival.Consumer(queues, on_message=lambda message: pytest.fail(str(message))).consume()
        for worker in workers:
            worker.terminate()
        with pytest.raises(TimeoutError):
            rival.drain_events(timeout=lease_s * 2)
        deployment.release()
        for pool, worker in zip(pools, workers, strict=True):
            assert worker.wait(TIMEOUT_S) == 0, deployment.log(pool)
            assert client.subscriptions().get(f"{namespace}.queue.{pool}").backlog == 0
        assert len(deployment.runs()) == 2 * len(pools)


@LONG
@ONE_NODE
def test_rpc_results_arrive_from_replaced_pool_processes(tmp_path, url):
    with Deployment(tmp_path, url, result_backend="rpc://") as deployment:
        deployment.start_worker("w1", "--max-tasks-per-child=2")
        polled = deployment.send("add", 1, 1)
        until(polled.ready)
        deployment.callback(deployment.app.backend.result_consumer.stop)
        assert [deployment.call("add", n, 1) for n in range(4)] == [1, 2, 3, 4]
        assert deployment.call("crash") == "redelivered"


@LONG
@ONE_NODE
def test_flower_shows_the_tasks_of_beat_and_terminates_a_task(tmp_path, url):
    schedule = {"tick": {"task": "add", "schedule": 0.5, "args": (20, 22)}}
    with Deployment(tmp_path, url, beat_schedule=schedule) as deployment:
        port = free_port()
        api = f"http://127.0.0.1:{port}/api"
        deployment.environment["FLOWER_UNAUTHENTICATED_API"] = "true"
        deployment.start_worker("w1", "-E")
        assert "mingle: searching" in deployment.log("w1")
        deployment.celery("beat", "beat")
        deployment.celery("flower", "flower", "--address=127.0.0.1", f"--port={port}")
        tasks = until(lambda: get_json(f"{api}/tasks?state=SUCCESS"), interval_s=0.5)
        assert {task["result"] for task in tasks.values()} == {"42"}
        assert "w1@test" in until(lambda: get_json(f"{api}/workers?refresh=1"))

        held = deployment.send("hold", "held")
        until(lambda: held.id in str(deployment.inspect().active()))
        httpx.post(f"{api}/task/revoke/{held.id}?terminate=true", timeout=60).raise_for_status()
        until(lambda: held.state == "REVOKED")


@LONG
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_tls_and_tokens_with_the_documented_rights(tmp_path, pool):
    auth, topics = tmp_path / "auth.conf", ("celery.>",)
    rights = {"publish": topics, "read": topics, "manage": topics, "subscriptions": ("celery.*",)}
    token = create_token(auth, Principal(name="worker", **rights))
    reference = (ROOT / "docs/reference/celery.md").read_text()
    publish = tuple(re.findall(r"--publish '(.+?)'", reference))
    web = Principal(name="web", publish=publish, describe=topics, read=("celery.bindings",))
    (tmp_path / "web.token").write_text(create_token(auth, web))
    with TlsNode(tmp_path, SPRAWL_AUTH_FILE=auth) as node:
        node.start()
        host, tls = f"127.0.0.1:{node.port}", {"ca_certs": str(node.ca.file)}
        urls = ";".join([f"sprawls://:{token}@{host}"] * 2)
        with Deployment(tmp_path, urls, broker_use_ssl=tls) as deployment:
            deployment.start_worker("w1", "-P", pool)
            anonymous_url = f"sprawls://{host}?ssl_ca_certs={node.ca.file}"
            options = {"token_file": tmp_path / "web.token"}
            with Connection(anonymous_url, transport_options=options) as producer:
                assert deployment.call("flaky", connection=producer) == 2
                assert deployment.call("flaky", connection=producer, priority=5, countdown=1) == 2
                # The worker creates a step on behalf of this producer.
                with Client(f"https://{host}", token=token, ca_file=node.ca.file) as client:

                    def uses_step():
                        deployment.send("add", 1, 2, connection=producer, priority=9, countdown=600)
                        topics = client.topics().list("celery.priority.9.delayed")
                        return any(topic.messages for topic in topics)

                    until(uses_step, interval_s=0.5)
                with pytest.raises(NotAllowed):
                    producer.Producer().publish({"method": "shutdown"}, exchange="celery.pidbox")
            assert token not in str(deployment.inspect().stats()["w1@test"]) + deployment.log("w1")
        with pytest.raises(NotAllowed):
            Connection(anonymous_url).connect()
        with pytest.raises(Exception, match="certificate"):
            Connection(f"sprawls://:{token}@{host}").ensure_connection(max_retries=0)


def test_a_missing_token_names_the_variables_that_provide_one(tmp_path, nodes, monkeypatch):
    token = create_token(tmp_path / "auth.conf", Principal(name="worker", read=("celery.>",)))
    (tmp_path / "token").write_text(token)
    node = nodes.start("secured", SPRAWL_AUTH_FILE=str(tmp_path / "auth.conf"))
    url = node.url.replace("http://", "sprawl://")
    with pytest.raises(NotAllowed, match="set SPRAWL_TOKEN_FILE"):
        Connection(url).connect()
    with pytest.raises(NotAllowed) as rejected:
        Connection(url.replace("://", "://:wrong@")).connect()
    assert "SPRAWL_TOKEN_FILE" not in rejected.value.detail
    for name, value in ("SPRAWL_TOKEN_FILE", str(tmp_path / "token")), ("SPRAWL_TOKEN", token):
        with monkeypatch.context() as patch, Connection(url) as connection:
            patch.setenv(name, value)
            connection.connect()


@LONG
def test_the_eventlet_pool_is_rejected(tmp_path):
    with Deployment(tmp_path, f"sprawl://127.0.0.1:{free_port()}") as deployment:
        assert deployment.celery("w1", "worker", "-P", "eventlet").wait(TIMEOUT_S) == 1
        assert "does not support eventlet; use the gevent" in deployment.log("w1")


@LONG
@ONE_NODE
def test_the_django_example_enqueues_only_after_a_commit(tmp_path, url, client, namespace):
    example, address = ROOT / "examples/django_celery", f"127.0.0.1:{free_port()}"
    manage, orders = example / "manage.py", f"http://{address}/orders"
    with Deployment(tmp_path, url) as deployment:
        del deployment.environment["CELERY_CONFIG_MODULE"]
        deployment.environment["CELERY_BROKER_URL"] = url
        deployment.environment["PYTHONPATH"] += f"{os.pathsep}{example}"
        assert deployment.spawn("migrate", manage, "migrate", "--run-syncdb").wait() == 0
        deployment.spawn("web", "-u", manage, "runserver", "--noreload", address)
        deployment.spawn("worker", "-m", "celery", "-A", "shop", "worker", "-c1")
        until(lambda: address in deployment.log("web"))
        for card, status in (("declined", 402), ("valid", 201)):
            form = {"email": "ada@example.com", "card": card}
            assert httpx.post(orders, data=form, timeout=TIMEOUT_S).status_code == status
        until(lambda: get_json(f"{orders}/1") == {"receipt_sent": True})
        assert "Receipt for order 1" in deployment.log("worker")
        assert client.topics().get(f"{namespace}.queue.celery").partitions[0].high_offset == 1
