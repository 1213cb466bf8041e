"""The options of a publish, job batches and results, through the outbox."""

import inspect
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from sprawl import outbox
from sprawl.client.sync import Client, Job, JobBatch
from sprawl.errors import NotFound, Timeout
from tests.outbox.application import payloads, sqlite_only, wait_for_log
from tests.support.polling import until
from tests.support.programs.child_process import Program

_TRACED = """
import sqlite3, sys

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from sprawl import outbox
from sprawl.client import Job

trace.set_tracer_provider(TracerProvider())
path, topic = sys.argv[1:]
with sqlite3.connect(path) as connection, trace.get_tracer("shop").start_as_current_span("buy") as span:
    outbox.add(connection, topic, "job")
    outbox.submit_batch(connection, topic, subscription=topic, jobs=[Job(topic, "member")])
    print(f"{span.get_span_context().trace_id:032x}")
"""


def _replace(app, topic, data, **options):
    options = {"idempotency_key": topic, "on_duplicate": "replace", "delay_s": 3600} | options
    return app.add(topic, data, **options)


def _run_jobs(client, topic):
    with client.subscription(topic) as jobs:
        return [job.data for job in jobs.fetch(10, wait_s=10) if job.ack()]


def _submit(app, topic, **options):
    with app.transaction() as connection:
        options = {"subscription": topic, "jobs": [Job(topic, "member")]} | options
        outbox.submit_batch(connection, topic, **options)


def test_add_has_every_option_of_publish():
    options = inspect.signature(Client.publish).parameters.keys() - {"self", "topic", "data"}
    assert outbox.JobOptions.__optional_keys__ == options | {"encryption"}


def test_the_relay_applies_the_options(app, client, topic):
    client.topics().put(topic, partitions=2, durability="memory")
    first = app.add(topic, "first", key="k", partition=1, durability="disk", use_reserve=True)
    app.add(topic, "second", partition=1, if_match=0, headers={"raw": b"\xff", "text": "é"})
    own_id = app.add(topic, key="k", tombstone=True, partition=1, idempotency_key="é\0😀")
    app.add(topic, "stale", partition=1, if_match=0)
    app.add(topic, "no such partition", partition=2)
    app.add(topic, "continued", partition=0, headers={"sprawl-job-id": "doc"}, continues=first)
    relay = app.start_relay()
    app.wait_for_rows(2)
    wait_for_log(relay, "Row 4 ")
    wait_for_log(relay, "Row 5 ")
    one, two, three = client.read(topic, partition=1, follow=False)
    assert (one.idempotency_key, two.data, three.idempotency_key) == (first, b"second", own_id)
    assert two.headers["text"] == "é" and dict(two.raw_headers)[b"raw"] == b"\xff"
    assert (own_id, three.is_tombstone) == ("é\0😀", True)
    assert [job.data for job in client.read(topic, partition=0, follow=False)] == [b"continued"]


def test_debounced_rows_run_one_job(app, client, topic):
    client.subscriptions().put(topic, topics=[topic])
    _replace(app, topic, "first", request_id="edit-1", max_delay_s=1)
    _replace(app, topic, "last", max_delay_s=1)
    _replace(app, topic, "repeated", request_id="edit-1", max_delay_s=1)
    app.start_relay()
    app.wait_for_rows()
    assert _run_jobs(client, topic) == [b"last"]


@sqlite_only
def test_an_overdue_row_does_not_run_before_its_replacement(app, client, topic):
    client.subscriptions().put(topic, topics=[topic])
    for data in ("first", "second", "last"):
        _replace(app, topic, data, delay_s=None, at="2020-01-01T00:00:00Z", max_delay_s=60)
    app.start_relay()
    with client.subscription(topic) as jobs:
        assert [job.data for job in jobs.fetch(10, wait_s=30)] == [b"last"]


@sqlite_only
def test_a_delayed_job_that_is_added_twice_is_a_duplicate(app, client, topic):
    options = {"idempotency_key": f"{topic}/é", "key": "k"}
    for delay_s in (3600, 3601):
        app.add(topic, "reminder", delay_s=delay_s, **options)
    app.add(topic, "next", key="k")
    app.add(topic, "other content", delay_s=3602, **options)
    wait_for_log(app.start_relay(), "and later rows with its key are held")
    assert app.query("SELECT id FROM sprawl_outbox") == [(4,)]
    assert payloads(client, topic) == [b"reminder", b"next"]


@sqlite_only
def test_a_durability_that_the_node_lacks_holds_only_its_row(app, client, topic):
    app.add(topic, "replicated", durability="quorum")
    app.add(topic, "other")
    wait_for_log(app.start_relay(), "Row 1 ")
    assert payloads(client, topic) == [b"other"]


@sqlite_only
@pytest.mark.parametrize("is_late", [False, True], ids=["at-once", "after-the-window"])
def test_a_repeated_replacement_brings_back_no_job(app, client, topic, is_late):
    client.subscriptions().put(topic, topics=[topic])
    for data in ("old", "same", "same"):
        _replace(app, topic, data, delay_s=None)
    app.publish_and_crash()
    assert _run_jobs(client, topic) == [b"same"]
    if is_late:
        app.age_attempts()
    app.start_relay()
    app.wait_for_rows()
    assert client.topics().get(topic).partitions[0].high_offset == 3


@sqlite_only
def test_an_unsent_replacement_is_not_mistaken_for_one_with_its_payload(app, client, topic):
    client.subscriptions().put(topic, topics=[topic])
    _replace(app, topic, "same")
    app.publish_and_crash()
    _replace(app, topic, "same", delay_s=None)
    app.query("UPDATE sprawl_outbox SET attempt = (SELECT max(attempt) FROM sprawl_outbox)")
    app.age_attempts()
    app.start_relay()
    app.wait_for_rows()
    assert _run_jobs(client, topic) == [b"same"]


def test_a_replacement_waits_behind_a_rejected_row_with_its_id(app, client, topic):
    client.topics().put(topic, max_message_bytes=100)
    client.subscriptions().put(topic, topics=[topic])
    _replace(app, topic, "large" * 40)
    _replace(app, topic, "last", delay_s=None)
    wait_for_log(app.start_relay(), "Row 1 ")
    app.add(topic, "other")
    app.wait_for_rows(2)
    assert _run_jobs(client, topic) == [b"other"]
    client.topics().put(topic, max_message_bytes=1_000)
    assert app.command("retry", 1).returncode == 0
    app.wait_for_rows()
    assert _run_jobs(client, topic) == [b"last"]


def test_a_job_batch_and_a_result_can_be_awaited_while_in_the_outbox(app, client, topic):
    worker = client.worker(topic, lambda job: job.text.upper(), topics=[topic], store_results=True)
    client.subscriptions().put(topic, topics=[topic], history=True)
    nested = JobBatch([Job(topic, "inner")])
    _submit(app, topic, jobs=[Job(topic, "member"), nested], then=Job(topic, "final"))
    generated, own = (
        app.add(topic, "generated"),
        app.add(topic, "own", idempotency_key=f"{topic}-1"),
    )
    with pytest.raises(NotFound):
        client.result(own)
    with pytest.raises(Timeout, match="outbox relay"):
        client.result(generated, timeout_s=1)
    with ThreadPoolExecutor() as threads:
        threads.submit(worker.run)
        try:
            results = [
                threads.submit(client.result, generated, timeout_s=60, topic=topic),
                threads.submit(client.result, own, timeout_s=60, wait_for_publish=True),
                threads.submit(client.result, topic, timeout_s=60, wait_for_publish=True),
            ]
            app.start_relay()
            assert [one.result() for one in results] == ["GENERATED", "OWN", "FINAL"]
        finally:
            worker.stop()
    assert sorted(payloads(client, topic)) == [b"final", b"generated", b"inner", b"member", b"own"]


@sqlite_only
@pytest.mark.parametrize("case", ["at-once", "after-the-window", "removed"])
def test_a_repeated_job_batch_is_not_submitted_again(app, client, topic, case):
    client.subscriptions().put(topic, topics=[topic])
    _submit(app, topic)
    app.publish_and_crash()
    assert _run_jobs(client, topic) == [b"member"]
    assert client.job_batches().wait(topic).state == "completed"
    if case != "at-once":
        app.age_attempts()
    if case == "removed":
        client.job_batches().delete(topic)
        wait_for_log(app.start_relay(), "until you retry or discard it")
    else:
        app.start_relay()
        app.wait_for_rows()
    assert payloads(client, topic) == [b"member"]


@sqlite_only
def test_a_job_batch_waits_for_its_subscription_and_keeps_its_id(app, client, topic):
    _submit(app, topic)
    _submit(app, topic, jobs=[Job(topic, "other jobs")])
    wait_for_log(relay := app.start_relay(), f"Cannot publish to 'job-batch:{topic}'")
    client.subscriptions().put(topic, topics=[topic])
    wait_for_log(relay, "Row 2 ")
    assert payloads(client, topic) == [b"member"]
    until(lambda: "row 2 rejected" in app.command("status").stdout)


@sqlite_only
def test_a_job_continues_the_trace_of_its_transaction(app, client, topic):
    client.subscriptions().put(topic, topics=[topic])
    with Program(sys.executable, "-c", _TRACED, app.url.removeprefix("sqlite:///"), topic) as shop:
        (trace_id,) = shop.finish()
    app.start_relay()
    app.wait_for_rows()
    parents = [job.headers["traceparent"] for job in client.read(topic, follow=False)]
    assert [one.split("-")[1] for one in parents] == [trace_id.decode()] * 2
