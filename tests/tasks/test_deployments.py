"""Tasks beside their surroundings: other versions of the code, operators, rights and databases."""

import asyncio
import json
import os
import sqlite3
import sys
import time
import uuid
from contextlib import ExitStack, closing
from unittest.mock import AsyncMock

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from sprawl import outbox
from sprawl.client.encryption import Encryption
from sprawl.client.keys import to_pem
from sprawl.client.sync import Client
from sprawl.errors import Conflict, HandlerFailed, NotFound, Timeout
from sprawl.tasks import App, current_job
from sprawl.tasks.schedules import CONFIRM_INTERVAL_S, UNCONFIRMED_S_MAX, ScheduleSync
from sprawl.testing import Node, run_until_empty
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import TIMEOUT_S, until
from tests.support.programs.child_process import Program
from tests.tasks.workers import running


@pytest.fixture
def name():
    return f"shop-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def deploy(node, name):
    """Return a function that creates a version of the application, with its first task."""
    with ExitStack() as stack:

        def create(function, client=None, **options):
            app = App(name, **{"urls": node.url} | (client or {}))
            stack.callback(app.close)
            return app, app.task(function, **{"name": "task"} | options)

        yield create


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


def drain(app):
    run_until_empty(app.worker(), wait_for_delayed=False)


def echo(value: int = 0) -> int:
    return value


def test_message_and_queue_have_the_documented_form(deploy, client, name):
    _, task = deploy(echo, priority=3)
    task.options(id="a", key="acme").enqueue(1)
    queue = f"{name}.default"
    config = client.subscriptions().get(queue).config
    assert (config.history, config.order, config.fair, config.max_attempts) == (
        True,
        "none",
        True,
        0,
    )
    assert client.topics().get(queue).config["retention"]["acknowledged"]
    (message,) = client.read(queue, follow=False)
    assert message.headers == {"sprawl-task": "task", "sprawl-priority": "3"}
    assert (message.data, message.key) == (b'{"value":1}', b"acme")
    assert message.content_type == "application/json"


async def test_concurrent_first_uses_create_the_queue_once(deploy, monkeypatch):
    app, task = deploy(echo)
    declare = AsyncMock(wraps=app.connection.declare)
    monkeypatch.setattr(app.connection, "declare", declare)
    jobs = await asyncio.gather(*map(task.enqueue_async, range(50)))
    assert (len({job.id for job in jobs}), declare.call_count) == (50, 1)
    await app.connection.async_client.close()


def test_edits_of_an_operator_survive(deploy, client, name):
    deploy(echo)[1].enqueue()
    queue = f"{name}.default"
    client.subscriptions().edit(queue, max_in_flight_per_key=2)
    client.topics().put(queue, retention_acknowledged=False)
    app, task = deploy(echo)
    task.enqueue()
    drain(app)
    assert client.subscriptions().get(queue).config.max_in_flight_per_key == 2
    assert "acknowledged" not in client.topics().get(queue).config["retention"]


def test_subscription_of_another_team_is_not_taken_over(deploy, client, name):
    client.subscriptions().put(f"{name}.default", topics=[f"{name}-events"])
    app, task = deploy(echo)
    for use in task.enqueue, app.worker().run:
        with pytest.raises(Conflict, match="cannot be a task queue"):
            use()


def test_topic_with_other_messages_is_not_taken_over(deploy, client, name):
    client.publish(topic := f"{name}.default", b"an event")
    app, task = deploy(echo)
    for use in task.enqueue, app.worker().run:
        with pytest.raises(Conflict, match="not jobs of tasks"):
            use()
    assert "acknowledged" not in client.topics().get(topic).config["retention"]
    assert [message.data for message in client.read(topic, follow=False)] == [b"an event"]


def test_failure_is_logged_with_its_task_and_job(deploy, caplog):
    app, task = deploy(lambda: 1 / 0, max_attempts=1)
    task.options(id="order-17").enqueue()
    drain(app)
    assert "task 'task' (job 'order-17', message " in caplog.text


def test_old_worker_returns_a_new_task_without_using_an_attempt(deploy, client, caplog):
    old, _ = deploy(echo)
    new, added = deploy(lambda: current_job().attempt, name="added", max_attempts=1)
    job = added.enqueue()
    added.enqueue()
    drain(old)
    assert caplog.text.count("unknown task 'added'") == 1
    assert job.status().state == "delayed"
    client.promote(job.id)
    drain(new)
    assert job.result() == 1


def test_changed_signatures(deploy):
    def added_default(value: int, factor: int = 10) -> int:
        return value * factor

    def changed_type(value: str): ...
    def added_parameter(value: int, factor: int): ...
    def removed_parameter(): ...

    _, task = deploy(echo)
    job = task.enqueue(2)
    drain(deploy(added_default)[0])
    assert job.result() == 20
    for function, reason in (
        (changed_type, r"got `int` - at `\$.value`"),
        (added_parameter, "missing required field `factor`"),
        (removed_parameter, "unknown field `value`"),
    ):
        job = task.enqueue(2)
        drain(deploy(function)[0])
        with pytest.raises(HandlerFailed, match=f"dead_lettered: InvalidArguments: .*{reason}"):
            job.result()
        assert job.status().attempts == 1


@pytest.mark.parametrize(
    ("data", "headers", "reason"),
    [
        (b"{}", {}, "NotATask"),
        (b"\x80\x04N.", {"sprawl-task": "task"}, "InvalidArguments: task: JSON is malformed"),
        (b"[1]", {"sprawl-task": "task"}, "InvalidArguments: task: Expected `object`"),
    ],
)
def test_foreign_message_becomes_a_dead_letter(deploy, client, name, data, headers, reason):
    app, task = deploy(echo)
    task.enqueue()
    receipt = client.publish(f"{name}.default", data, headers=headers)
    drain(app)
    with pytest.raises(HandlerFailed, match=reason):
        client.result(receipt)


def test_job_whose_workers_crashed_is_not_run_again_until_a_redrive(deploy, client, name):
    app, task = deploy(lambda: [current_job().id, current_job().attempt], max_attempts=1)
    job, queue = task.enqueue(), f"{name}.default"
    pulled = client.post(f"/v1/subscriptions/{queue}:pull", {"max": 1, "lease_s": 1, "wait_s": 9})
    assert len(pulled["messages"]) == 1
    with running(app):
        with pytest.raises(HandlerFailed, match="AttemptsExhausted"):
            job.result()
        client.dead_letters(queue).redrive()
        until(lambda: job.status().state == "acknowledged")
        assert job.result() == [job.id, 1]


def test_final_failure_hook_follows_the_limit_of_the_task(deploy):
    app, task = deploy(lambda: 1 / 0, max_attempts=2, retry=[0])
    job, calls = task.enqueue(), []
    hook = lambda message, error: calls.append((message.attempt, type(error)))  # noqa: E731
    run_until_empty(app.worker(on_final_failure=hook, keep_traceback=True))
    assert calls == [(2, ZeroDivisionError)]
    assert "in <lambda>" in job.status().history[-1].error


def test_applications_do_not_see_each_others_ids(deploy, node, name):
    app, _ = deploy(echo)
    with closing(App(f"{name}-other", urls=node.url)) as other:
        job = other.task(echo).options(id=name).enqueue()
        with pytest.raises(NotFound):
            app.job(name).cancel()
        assert job.status().state == "waiting"


def test_outbox_needs_no_broker_and_follows_the_transaction(deploy, node, client, tmp_path):
    _, offline = deploy(echo)
    queue = offline.app.subscription_of("default")
    app, task = deploy(echo)
    app.task(echo, queue="other")
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        outbox.create_table(connection)
        connection.commit()
        offline.options(using=connection, id="dropped").enqueue(1)
        connection.rollback()
        generated = offline.options(using=connection).enqueue(2)
        for value in 3, 4:
            named = offline.options(using=connection, id="a", debounce_s=1).enqueue(value)
        connection.commit()
    with pytest.raises(NotFound):
        client.topics().get(queue)
    relay = "-m", "sprawl.outbox", "relay", "--database", f"sqlite:///{tmp_path}/shop.db"
    with running(app), Program(sys.executable, *relay, SPRAWL_URL=node.url):
        assert (app.job(generated.id).result(), generated.result()) == (2, 2)
        until(lambda: named.result() == 4)
    with pytest.raises(NotFound):
        task.job("dropped").status()


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_forked_child_uses_the_application_and_its_handles(deploy):
    app, task = deploy(echo)
    job = task.enqueue(1)
    if (pid := os.fork()) == 0:
        status = 1
        try:
            task.options(id="child").enqueue(2)
            drain(app)
            status = 0 if job.result() == 1 else 2
        finally:
            os._exit(status)
    assert os.waitpid(pid, 0)[1] == 0
    assert task.job("child").result() == 2


def test_encryption_covers_arguments_and_results(deploy, client, name):
    key = X25519PrivateKey.generate()
    keys = Encryption(recipients=to_pem(key.public_key()), private_keys=to_pem(key))

    def reverse(text: str) -> str:
        return text[::-1]

    app, task = deploy(reverse, {"encryption": keys})
    job = task.options(id="a").enqueue("secret")
    assert task.options(id="a").enqueue("secret").status().id == job.status().id
    assert b"secret" not in next(client.read(f"{name}.default")).data
    drain(app)
    assert job.result() == "terces"
    assert "terces" not in json.dumps(job.status().result)


def test_web_process_needs_only_the_right_to_publish(deploy, tmp_path, name):
    with Node(tmp_path, secure=True) as node:

        def connect(user, **rights):
            return {"urls": node.url, "token": node.create_user(user, **rights)}

        queues = [f"{name}.>"]
        web = connect("web", publish=[f"{name}.*"])
        _, task = deploy(echo, web, cron="@yearly")
        job = task.enqueue(1)
        (batched,) = task.app.enqueue_many([task.call(2)])
        with pytest.raises(Timeout):
            job.result(0.1)
        rights = {
            "publish": queues,
            "read": queues,
            "manage": queues,
            "subscriptions": [f"{name}.*"],
        }
        worker, _ = deploy(echo, connect("worker", **rights), cron="@yearly")
        with running(worker), Client(node.url, token=node.token) as admin:
            later_request, _ = deploy(echo, web)
            assert (later_request.job(job.id).result(), batched.result()) == (1, 2)
            until(lambda: list(admin.schedules().list()))
            assert admin.topics().get(f"{name}.default").config["retention"]["acknowledged"]
        stranger, _ = deploy(echo, connect("stranger", publish=queues))
        with pytest.raises(NotFound):
            stranger.job(job.id).result()


@pytest.mark.long
def test_jobs_and_results_survive_the_loss_of_a_node(deploy, tmp_path, name):
    with closing(Nodes(tmp_path)) as nodes:
        cluster = start_sharded(nodes, 4)
        app, task = deploy(echo, {"urls": [node.url for node in cluster]})
        jobs = app.enqueue_many(map(task.call, range(200)))
        (partition,) = app.connection.client.topics().get(f"{name}.default").partitions
        with running(app, concurrency=4):
            jobs[0].result(TIMEOUT_S)
            next(node for node in cluster if node.name == partition.leader).kill()
            jobs.append(task.enqueue(200))
            assert [job.result(TIMEOUT_S) for job in jobs] == list(range(201))


class Process:
    """The schedule maintenance of one worker, on a clock that the test sets."""

    def __init__(self, app):
        self._call = app.connection.call
        self._sync = ScheduleSync(app.name, app.tasks, app.connection.async_client)

    def synchronize(self, now_s):
        self._call(self._sync.synchronize(now_s))


def crons(client, name):
    return [one.cron for one in client.schedules().list(f"{name}.")]


def test_schedule_lasts_while_any_worker_has_it(deploy, client, name):
    having, lacking = Process(deploy(echo, cron="@yearly")[0]), Process(deploy(echo)[0])
    having.synchronize(0)
    client.schedules().pause(f"{name}.task")
    for now_s in range(0, 2 * UNCONFIRMED_S_MAX + 1, CONFIRM_INTERVAL_S):
        lacking.synchronize(now_s)
        having.synchronize(now_s)
    assert client.schedules().get(f"{name}.task").paused
    lacking.synchronize(now_s + UNCONFIRMED_S_MAX)
    assert crons(client, name) == []


def test_changed_schedule_wins_although_an_old_worker_restarts(deploy, client, name):
    old, new = deploy(echo, cron="@yearly")[0], Process(deploy(echo, cron="@monthly")[0])
    (first := Process(old)).synchronize(0)
    new.synchronize(1)
    first.synchronize(2 * CONFIRM_INTERVAL_S)
    assert crons(client, name) == ["@monthly"]
    Process(old).synchronize(200)
    new.synchronize(200 + UNCONFIRMED_S_MAX)
    assert crons(client, name) == ["@monthly"]


@pytest.mark.parametrize("task_name", ["task", "renamed"])
def test_removed_schedule_runs_no_further_job(deploy, client, name, task_name):
    Process(deploy(echo, cron="@yearly")[0]).synchronize(time.time())
    calls = []
    new, _ = deploy(lambda: calls.append(1), name=task_name)
    job = new.job(client.schedules().run(f"{name}.task").id)
    drain(new)
    assert job.status().state == "delayed"
    Process(new).synchronize(time.time() + 2 * UNCONFIRMED_S_MAX)
    client.promote(job.id)
    drain(new)
    assert (job.status().state, calls) == ("cancelled", [])


def test_schedules_of_an_operator_are_kept_and_run(deploy, client, name):
    message = {"json": {"value": 7}, "headers": {"sprawl-task": "task"}}
    for schedule in "task", "other":
        client.schedules().put(
            f"{name}.{schedule}", topic=f"{name}.default", cron="@yearly", **message
        )
    Process(deploy(echo, cron="@monthly")[0]).synchronize(time.time())
    assert crons(client, name) == ["@yearly", "@yearly"]
    app, task = deploy(echo)
    job = task.job(client.schedules().run(f"{name}.other").id)
    drain(app)
    assert job.result() == 7
