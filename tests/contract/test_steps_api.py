"""The HTTP requests for steps, signals and output, on one node and through all nodes of four."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from sprawl.common.features import SUPPORTED_FEATURE_LEVEL
from sprawl.limits import JOB_STEPS_MAX, RESULT_BYTES_MAX
from tests.accounting.deployment import Deployment
from tests.support.api.job_steps import Queue, output, step
from tests.support.api.upgrades import finalize, until_level
from tests.support.nodes.cluster import Nodes
from tests.support.polling import until


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.medium)])
def deployment(request, tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("steps"))) as nodes:
        found = Deployment(nodes, request.param, None, 0)
        yield found
        found.close()


@pytest.fixture
def queue(deployment):
    return Queue(deployment)


def values(result):
    return [
        (one["kind"], one["name"], one.get("value", {}).get("json")) for one in result["entries"]
    ]


def test_a_retry_and_a_redrive_get_the_stored_steps(queue):
    job_id, first = queue.start()
    assert queue.steps(first, after=0)["entries"] == []
    queue.steps(first, step("a", 10**30), step("page", 1, "cursor"), step("page", 2, "cursor"))
    second = queue.retry(first)
    assert queue.steps(first, step("b", "stale")) == {
        "result": "stale",
        "entries": [],
        "sequence": 0,
        "progress_attempt": 0,
    }
    stored = [("step", "a", 10**30), ("cursor", "page", 2)]
    assert values(found := queue.steps(second, after=0)) == stored
    assert found["progress_attempt"] == 1
    assert values(queue.steps(second, step("a", "other"))) == stored[:1]

    queue.settle(second, "term")
    until(lambda: queue.status(job_id)["dead_letter"])
    assert not queue.signal(job_id, "go")["duplicate"]
    queue.call("POST", f"{queue.path}:redrive", {})
    found = queue.steps(copy := queue.pull(), step("b", 2), after=0)
    assert copy["id"] != job_id
    assert values(found) == [*stored, ("signal", "go", None), ("step", "b", 2)]


@pytest.mark.parametrize("is_early", [True, False], ids=["before_the_job", "while_suspended"])
def test_each_signal_ends_one_wait(queue, is_early):
    job_id, wait = queue.publish(), {"name": "first", "signal": "vote"}
    if is_early:
        queue.signal(job_id, "vote", "yes", id="1")
    job = queue.pull()
    if not is_early:
        assert queue.steps(job, wait=wait)["result"] == "suspended"
        queue.signal(job_id, "other")
        found = queue.status(job_id)
        assert (found["state"], found["until"]) == ("delayed", None)
        assert found["reason"] == "it is suspended in 'first' until the signal 'vote'"
        assert queue.call("GET", queue.path)["due"] == 0
        assert queue.pull(wait_s=0) is None
        queue.signal(job_id, "vote", "yes", id="1")
        job = queue.pull()
    assert job["attempt"] == 1
    assert queue.signal(job_id, "vote", "no", id="1")["duplicate"]
    for _ in range(2):
        assert values(queue.steps(job, wait=wait)) == [("received", "first", "yes")]
    second = {"name": "second", "signal": "vote", "timeout_s": 0}
    assert values(queue.steps(job, wait=second)) == [("elapsed", "second", None)]

    queue.settle(job, "ack")
    assert queue.signal(job_id, "vote", id="1")["duplicate"]
    late = queue.deployment.request("POST", f"/v1/messages/{job_id}:signal", json={"name": "vote"})
    assert (late.status_code, late.json()["code"]) == (409, "job_finished")


def test_a_signal_that_races_with_the_suspension_wakes_the_job(queue):
    job_id, job = queue.start()
    with ThreadPoolExecutor(1) as pool:
        for number in range(20):
            wait = {"name": f"wait-{number}", "signal": "go"}
            sent = pool.submit(queue.signal, job_id, "go", number)
            while (found := queue.steps(job, wait=wait))["result"] == "suspended":
                job = queue.pull()
            assert values(found) == [("received", wait["name"], number)]
            sent.result()


def test_a_sleep_counts_from_its_first_request(queue):
    _, job = queue.start()
    wait = {"name": "nap", "timeout_s": 0.3}
    assert queue.steps(job, wait=wait)["result"] == "suspended"
    assert values(queue.steps(queue.pull(), wait=wait | {"timeout_s": 600})) == [
        ("elapsed", "nap", None)
    ]


def test_output_never_mixes_two_attempts(queue):
    job_id, first = queue.start()
    events = queue.events(job_id)
    for _ in range(2):
        queue.steps(
            first, output("a", step="one"), step("one", 1), output("b", step="two"), number=1
        )
    (_, _, a), (b_id, _, b) = next(events), next(events)
    assert (a, b) == ({"json": "a"}, {"json": "b"})
    queue.steps(second := queue.retry(first), output("c", step="two"))
    queue.settle(second, "ack")
    rest = [
        ("discard", {"ids": [int(b_id)]}),
        ("message", {"json": "c"}),
        ("end", {"state": "acknowledged"}),
    ]
    assert [one[1:] for one in events] == rest
    assert [one[1:] for one in queue.events(job_id, b_id)] == rest
    assert [one[1:] for one in queue.events(job_id)] == [("message", a), *rest[1:]]
    headers = {"Last-Event-ID": "end"}
    done = queue.deployment.request("GET", f"/v1/messages/{job_id}:output", headers=headers)
    assert done.status_code == 204


def test_cancelling_a_job_cancels_its_children_at_any_depth(queue):
    job_ids = [queue.publish()]
    for _ in range(2):
        job = queue.pull()
        batch_id = f"{job['id']}.1"
        assert queue.steps(job, step("x", None, job_batch="other"))["result"] == "rejected"
        queue.steps(job, step("children", None, job_batch=batch_id))
        body = {"subscription": queue.name, "jobs": [{"topic": queue.topic, "payload": "child"}]}
        queue.call("PUT", f"/v1/job-batches/{batch_id}", body)
        queue.steps(job, wait={"name": "children", "signal": "done"})
        listed = queue.call("GET", f"{queue.path}/messages", params={"state": "waiting"})
        job_ids += [one["id"] for one in listed["messages"]]
    assert len(job_ids) == 3
    path = f"/v1/messages/{job_ids[0]}:cancel"
    preview = queue.call("POST", f"{path}?dry_run=true", {})
    effects = [(one["resource"], one["name"], one["messages"]) for one in preview["effects"]]
    assert effects == [("subscription", queue.name, 1), ("job_batch", f"{job_ids[0]}.1", 1)]
    assert "cancelled" not in {queue.status(one)["state"] for one in job_ids}
    done = queue.call("POST", f"{path}?confirm={preview['confirmation']}", {})
    assert done["effects"] == preview["effects"]
    until(lambda: {queue.status(one)["state"] for one in job_ids} == {"cancelled"})


def test_a_replay_of_large_logs_has_pages(queue):
    jobs, names = [queue.start()[1] for _ in range(2)], list("abcdef")
    for job in jobs:
        for name in names:
            queue.steps(job, step(name, "x" * 1_000_000))
    body = {"jobs": [{"ack_id": job["ack_id"], "after": 0} for job in jobs]}
    firsts = queue.call("POST", f"{queue.path}:steps", body)["results"]
    assert [(len(one["entries"]), one["has_more"]) for one in firsts] == [(5, True), (0, True)]
    for job, page in zip(jobs, firsts, strict=True):
        entries = page["entries"]
        while page.get("has_more"):
            entries += (page := queue.steps(job, after=page["sequence"]))["entries"]
        assert [one["name"] for one in entries] == names


def test_children_cannot_start_after_their_parent_is_cancelled(queue):
    job_id, job = queue.start()
    invalid = queue.steps(job, step("children", None, job_batch=f"{job_id}.a:b"))
    assert (invalid["result"], invalid["error"]["code"]) == ("rejected", "invalid_member")
    queue.steps(job, step("children", None, job_batch=f"{job_id}.1"))
    for _ in range(2):
        queue.call("POST", f"/v1/messages/{job_id}:cancel", {})
    body = {"subscription": queue.name, "jobs": [{"topic": queue.topic, "payload": "child"}]}
    late = queue.deployment.request("PUT", f"/v1/job-batches/{job_id}.1", json=body)
    assert (late.status_code, late.json()["code"]) == (409, "job_batch_conflict")
    assert queue.pull(wait_s=0) is None


def test_a_long_log_survives_crashes_and_its_limit(queue):
    job_id, job = queue.start()
    large = "x" * (RESULT_BYTES_MAX - 20)
    for number in range(3):
        queue.steps(job, step(f"large-{number}", large))
    for number in range(200):
        queue.steps(job, step(f"small-{number}", number))
    for first in range(203, JOB_STEPS_MAX, 1000):
        names = range(first, min(first + 1000, JOB_STEPS_MAX))
        assert queue.steps(job, *(step(str(one), one) for one in names))["result"] == "ok"
    error = queue.steps(job, step("more", 1))["error"]
    assert (error["code"], error["detail"]) == (
        "too_large",
        "the job has reached its limit of 20000 steps",
    )
    queue.settle(job, "nack", delay_s=0)
    # An edit replaces the subscription and its cache.
    queue.call("PATCH", queue.path, {"lease_s": 601})
    if not queue.deployment.is_cluster:
        queue.deployment.stop(queue.deployment.nodes[0], is_graceful=False)
        queue.deployment.start_stopped()
    first = queue.steps(job := queue.pull(), after=0)
    found = values(first) + values(queue.steps(job, after=first["sequence"]))
    assert (len(found), found[2][2], found[202][2]) == (JOB_STEPS_MAX, large, 199)
    timeline = queue.status(job_id)["timeline"]
    assert (len(timeline["entries"]), timeline["next_after"]) == (1000, 1000)
    page = queue.call("GET", f"/v1/messages/{job_id}:timeline?after=1000&values=true")
    assert values(page)[0] == ("step", "1000", 1000)


@pytest.mark.parametrize(
    ("fields", "code", "location"),
    [
        ({"write": [{"kind": "step", "value": {"json": 1}}]}, "missing_member", "/write/0/name"),
        ({"write": [step("a", 1) | {"value": {}}]}, "invalid_member", "/write/0/value"),
        ({"write": [step("a", 1) | {"value": 1}]}, "invalid_member", "/write/0/value"),
        ({"write": [output(1, name="a")]}, "invalid_member", "/write/0/name"),
        ({"write": [step("a", "x" * RESULT_BYTES_MAX)]}, "too_large", "/write/0/value"),
        ({"wait": {"name": "a"}}, "missing_member", "/wait"),
    ],
)
def test_an_invalid_request_names_its_field(queue, fields, code, location):
    body = {"jobs": [{"ack_id": "x", **fields}]}
    found = queue.deployment.request("POST", f"{queue.path}:steps", json=body).json()
    assert found["code"] == code
    assert f"/jobs/0{location}" in json.dumps(found)


def test_another_subscriptions_ack_id_reads_nothing(queue, deployment):
    _, job = queue.start()
    queue.steps(job, step("secret", 1))
    assert Queue(deployment).steps(job, after=0)["result"] == "foreign"
    assert queue.steps({"ack_id": "x" * 64}, after=0)["result"] == "forged"


@pytest.fixture
def unfinalized(tmp_path):
    with (
        closing(Nodes(tmp_path)) as nodes,
        closing(Deployment(nodes, 1, None, 0, "unfinalized")) as found,
    ):
        yield found


@pytest.mark.medium
def test_steps_wait_for_the_finalization_of_an_upgrade(unfinalized):
    job_id, job = (queue := Queue(unfinalized)).start()
    for method, path, body in (
        ("POST", f"{queue.path}:steps", {"jobs": [{"ack_id": job["ack_id"]}]}),
        ("POST", f"/v1/messages/{job_id}:signal", {"name": "go"}),
        ("GET", f"/v1/messages/{job_id}:output", None),
    ):
        found = unfinalized.request(method, path, json=body).json()
        assert found["code"] == "not_available"
        assert "sprawlctl cluster upgrade" in found["detail"]
    assert queue.call("GET", f"/v1/messages/{job_id}:timeline")["entries"] == []
    finalize(unfinalized.nodes[0])
    until_level(unfinalized.nodes, SUPPORTED_FEATURE_LEVEL)
    assert queue.steps(job, step("a", 1))["result"] == "ok"
