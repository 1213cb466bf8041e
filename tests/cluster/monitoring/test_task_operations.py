"""Task names, metrics, failure reports and unknown tasks, on one node and on four."""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from uuid import uuid4

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from sprawl.client.sync import Client
from sprawl.limits import FAILURE_ERRORS_MAX, SUBSCRIPTION_TASK_SERIES_MAX
from tests.support.api.task_queue import TaskQueue, summary
from tests.support.api.tiers import to_disk
from tests.support.cloud import tier
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import start_sharded
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until

_AWKWARD = 'a "b"\\\n\x1b[2J{é}'


@pytest.fixture(
    scope="module",
    params=[pytest.param(1, marks=pytest.mark.medium), pytest.param(4, marks=pytest.mark.long)],
)
def cluster(request, tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("tasks"), no_failover=True)) as nodes:
        yield start_sharded(nodes, request.param, "fast-diagnosis", SPRAWL_ENABLE_AI="false")
        for node in nodes.all:
            assert "Traceback" not in node.log.read_text()


@pytest.fixture
def http(cluster):
    with httpx.Client(base_url=cluster[0].url, timeout=60) as client:
        yield client


@pytest.fixture
def name():
    return f"shop.{uuid4().hex}"


@pytest.fixture
def queue(http, name):
    http.put(f"/v1/topics/{name}", json={"partitions": 4}).raise_for_status()
    return TaskQueue(http, name)


def ctl_json(cluster, *arguments):
    done = ctl(cluster[-1], *arguments, "-o", "json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def samples(cluster, name, metric, *labels):
    """Return the sums over all nodes of a subscription's samples, by the values of ``labels``."""
    found = Counter()
    for node in cluster:
        text = httpx.get(f"{node.url}/metrics", headers={"Accept": "text/plain"}, timeout=60).text
        for family in text_string_to_metric_families(text):
            for one in family.samples:
                if one.name == metric and one.labels["subscription"] == name:
                    found[tuple(map(one.labels.get, labels))] += one.value
    return +found


def test_a_job_shows_its_task_in_every_state(cluster, http, queue):
    (done,) = queue.lease("resize")
    queue.settle("ack", [done])
    (dead_id,) = queue.fail("charge", "Declined", verb="term")
    (running,) = queue.lease("resize")
    queue.enqueue("charge", None, "x" * 256)
    queue.records(3)

    with Client(cluster[-1].url) as client:

        def listed(**filters):
            found = client.subscriptions().messages(queue.name, **filters)
            return Counter((one.task, one.state) for one in found)

        resizes = Counter([("resize", "leased"), ("resize", "acknowledged")])
        charges = Counter([("charge", "waiting"), ("charge", "dead_lettered")])
        until(lambda: listed(state="all") == resizes + charges + Counter({(None, "waiting"): 2}))
        assert listed(state="all", task="resize") == resizes
        assert listed(task="charge") == {("charge", "waiting"): 1}
        assert client.status(running["id"]).task == "resize"
        ids = done["id"], dead_id
        for _ in ("stored", "removed"):
            assert [client.status(one).task for one in ids] == ["resize", "charge"]
            assert client.explain(dead_id).task == "charge"
            client.topics().put(queue.name, retention_age_s=1)
            until(lambda: all(http.get(f"/v1/messages/{one}").status_code == 410 for one in ids))
    assert "resize" in ctl(cluster[-1], "message", "status", done["id"]).stdout
    table = ctl(cluster[-1], "subscription", "messages", queue.name, "--state", "acknowledged")
    assert [line.split()[1] for line in table.stdout.splitlines()] == ["TASK", "resize"]


def test_a_running_job_keeps_its_task_after_its_ttl(cluster, http, queue):
    with Client(cluster[-1].url) as client:
        queue.pull(wait_s=0)
        job_id = client.publish(queue.name, "{}", headers={"sprawl-task": "resize"}, ttl_s=3).id
        assert len(queue.pull()) == 1
        until(lambda: http.get(f"/v1/messages/{job_id}").status_code == 410)
        assert client.status(job_id).task == "resize"


def test_dead_letters_are_listed_redriven_and_purged_by_task(cluster, queue):
    for task in ("charge", "resize", "mail", "charge"):
        queue.fail(task, "Broken", verb="term")

    def tasks(*filters):
        return sorted(one["task"] for one in ctl_json(cluster, "dlq", "ls", queue.name, *filters))

    until(lambda: len(tasks()) == 4)
    assert tasks("--task", "charge") == ["charge", "charge"]
    assert ctl_json(cluster, "dlq", "redrive", queue.name, "--task", "resize")["messages"] == 1
    assert (
        ctl_json(cluster, "dlq", "purge", queue.name, "--task", "charge", "--yes")["messages"] == 2
    )
    assert tasks() == ["mail"]
    queue.settle("nack", queue.pull(), reason="Broken")
    queue.await_failures([("resize", [("Broken", 2, 0, 1)])], task="resize")


def test_failures_are_ranked_by_task_and_grouped_by_error(cluster, http, queue):
    # The partitions of this history have several leaders.
    http.put(f"/v1/topics/{queue.name}.history", json={"partitions": 4}).raise_for_status()
    queue.settle("ack", queue.lease(*["charge"] * 50))
    queue.fail(None, *["NoTask"] * 9)
    queue.fail("charge", "Timeout: after 1.5 s", "Timeout: after 30 s")
    queue.fail("charge", *(f"Declined: card {uuid4()} of order {at}" for at in range(4)))
    queue.records(65)
    (latest_id,) = queue.fail("charge", "Declined: card c1 of order 17", verb="term")
    queue.fail("charge", "Timeout: after 2 s")
    queue.lease(_AWKWARD, lease_s=0.1)
    expected = [
        ("charge", [("Declined: card c1 of order 17", 5, 0, 1), ("Timeout: after 2 s", 3, 0, 0)]),
        (_AWKWARD, [(None, 0, 1, 0)]),
    ]

    def counts(tasks):
        return [(task, [one[1:] for one in errors]) for task, errors in tasks]

    until(lambda: counts(summary(queue.report())) == counts(expected), lambda: str(queue.report()))
    found = queue.report()
    assert summary(found)[0][1][0] == expected[0][1][0]
    charge = found["tasks"][0]
    assert (charge["failed"], charge["dead"], charge["errors"][0]["job_id"]) == (8, 1, latest_id)
    assert (found["complete"], found["omitted_tasks"]) == (True, 0)
    assert queue.report(limit=1)["omitted_tasks"] == 1
    assert summary(queue.report(task=_AWKWARD)) == expected[1:]
    everywhere = ctl_json(cluster, "task", "failures", "--limit", "100")["tasks"]
    assert [one for one in everywhere if one["subscription"] == queue.name] == found["tasks"]

    table = ctl(cluster[-1], "task", "failures", queue.name)
    rows = table.stdout.splitlines()
    assert rows[1].split()[:5] == ["charge", queue.name, "5", "1", "Declined:"]
    assert "(lease expired)" in rows[3] and "\x1b" not in table.stdout and not table.stderr
    queue.await_failures([], period_s=1)


def test_a_task_with_many_errors_keeps_its_total(cluster, queue):
    errors = [f"Broken: {letter}" for letter in "stuvwxyz"]
    queue.fail("varied", *errors)
    queue.fail("steady", "Broken", "Broken")
    until(lambda: [one["failed"] for one in queue.report()["tasks"]] == [8, 2])
    assert len(queue.report()["tasks"][0]["errors"]) == FAILURE_ERRORS_MAX
    assert (
        sorted(one["error"] for one in queue.report(task="varied")["tasks"][0]["errors"]) == errors
    )
    rows = ctl(cluster[-1], "task", "failures", queue.name).stdout.splitlines()
    assert rows[1 + FAILURE_ERRORS_MAX].split()[2:6] == ["3", "0", "(other", "errors)"]


def test_a_purge_removes_the_failures_of_its_jobs(http, name):
    kept = f"{name}-kept"
    queue = TaskQueue(http, name, topics=[name, kept])
    for topic in (name, kept, name):
        queue.fail("charge", "Secret" if topic == name else "Kept", topic=topic)
    queue.await_failures([("charge", [("Secret", 2, 0, 0), ("Kept", 1, 0, 0)])])
    http.post(f"/v1/topics/{name}:purge", json={}).raise_for_status()
    found = queue.report()
    assert (summary(found), found["complete"]) == ([("charge", [("Kept", 1, 0, 0)])], True)
    assert found["tasks"][0]["failed"] == 1


def test_a_report_says_that_the_history_has_lost_records(cluster, http, queue):
    queue.fail("charge", "Old")
    queue.await_failures([("charge", [("Old", 1, 0, 0)])])
    http.put(
        f"/v1/topics/{queue.name}.history", json={"retention": {"age_s": 1}}
    ).raise_for_status()
    found = until(lambda: not (found := queue.report())["tasks"] and found)
    assert not found["complete"]
    done = ctl(cluster[-1], "task", "failures", queue.name)
    assert f"incomplete: the history of subscription {queue.name} has lost records" in done.stderr
    http.delete(f"/v1/subscriptions/{queue.name}").raise_for_status()


def test_a_report_says_that_a_queue_has_no_history(http, name):
    queue = TaskQueue(http, name, history=False)
    queue.fail("charge", "Unrecorded")
    until(lambda: any(name in gap for gap in http.get("/v1/task-failures").json()["gaps"]))
    response = http.get("/v1/task-failures", params={"subscription": name})
    assert (response.status_code, "turn on its setting history" in response.text) == (409, True)


@pytest.mark.parametrize(
    ("query", "status"),
    [
        ("subscription=missing", 404),
        ("subscription=a/b", 400),
        ("period_s=0", 400),
        ("limit=101", 400),
        ("task=", 400),
        (f"task={'x' * 256}", 400),
    ],
    ids=lambda value: str(value)[:20],
)
def test_an_invalid_report_is_rejected(http, query, status):
    assert http.get(f"/v1/task-failures?{query}").status_code == status


@pytest.mark.parametrize("has_history", [True, False])
def test_metrics_count_the_outcomes_of_each_task(cluster, http, name, has_history):
    queue = TaskQueue(http, name, history=has_history)
    queue.settle("ack", queue.lease("charge", "charge", _AWKWARD, None))
    queue.fail("charge", "Declined", verb="term")
    (released,) = queue.lease("mail")
    queue.settle("nack", [released], untried=True, delay_s=3_600)
    http.post(f"/v1/messages/{released['id']}:cancel", json={}).raise_for_status()
    queue.lease("mail", lease_s=0.1)
    expected = {
        ("charge", "acknowledged"): 2,
        ("charge", "failed"): 1,
        ("charge", "dead"): 1,
        (_AWKWARD, "acknowledged"): 1,
        ("mail", "cancelled"): 1,
        ("mail", "expired"): 1,
    }

    def outcomes():
        return samples(cluster, name, "sprawl_task_outcomes_total", "task", "outcome")

    until(lambda: outcomes() == expected, lambda: str(outcomes()))
    durations = samples(cluster, name, "sprawl_task_duration_seconds_count", "task")
    assert durations == {("charge",): 3, (_AWKWARD,): 1}


def test_invented_names_get_a_bounded_number_of_series(cluster, http, name):
    queue = TaskQueue(http, name)
    queue.settle("ack", queue.lease(*(f"task-{at}" for at in range(600))))

    def by_task():
        return samples(cluster, name, "sprawl_task_outcomes_total", "task")

    until(lambda: by_task().total() == 600)
    assert len(found := by_task()) == SUBSCRIPTION_TASK_SERIES_MAX + 1
    assert found["(other)",] == 600 - SUBSCRIPTION_TASK_SERIES_MAX


def test_doctor_reports_an_unknown_task_until_a_worker_runs_it(cluster, http, queue):
    queue.enqueue("refund")

    def diagnosis():
        return http.get(f"/v1/subscriptions/{queue.name}").json()["diagnosis"] or {}

    def return_task():
        queue.settle("nack", queue.pull(), untried=True, delay_s=0.2, reason="unknown task: refund")
        return diagnosis().get("severity") == "warning"

    until(return_task)
    assert diagnosis()["code"] == "unknown_task"
    with ThreadPoolExecutor() as pool:
        doctor = pool.submit(ctl, cluster[-1], "doctor")
        # Without a worker, that would be the diagnosis.
        until(lambda: return_task() and doctor.done())
    report = doctor.result().stdout
    assert "No worker knows the task 'refund'" in report
    assert f"subscription messages {queue.name} --task refund" in report

    queue.settle("nack", queue.pull(), reason="ValueError: it ran")
    until(lambda: diagnosis().get("code") != "unknown_task", timeout_s=30)
    assert "refund" not in ctl(cluster[-1], "doctor").stdout


@pytest.mark.long
def test_failures_are_counted_in_every_tier_and_a_restore_says_what_it_lacks(tmp_path, name):
    cloud = tier.settings_of(f"file://{tmp_path}/objects", "tasks")
    history = f"{name}.history"
    with closing(Nodes(tmp_path)) as nodes:
        old = nodes.start("n0", **cloud)
        with httpx.Client(base_url=old.url, timeout=60) as http:
            queue = TaskQueue(http, name)
            for count, move in enumerate((to_disk, tier.to_cloud), start=1):
                queue.fail("charge", f"Declined: order {count}")
                queue.records(count)
                move(old, history)
                queue.await_failures([("charge", [(f"Declined: order {count}", count, 0, 0)])])
        assert old.stop() == 0
        with tier.node_in_directory(old, tmp_path / "restored") as node:
            tier.restored(cloud, node.directory, node.bind_port)
            node.start()
            with httpx.Client(base_url=node.url, timeout=60) as http:
                gaps = TaskQueue(http, name).report()["gaps"]
                assert ["only in the cloud tier" in gap for gap in gaps] == [True]
