"""Stored bytes follow what is still needed, wherever the pending jobs are in the log."""

import httpx
import pytest
from confluent_kafka import Consumer, TopicPartition

from tests.support.api.backups import create_backup, restore_and_start, sprawlctl
from tests.support.api.calls import ask, call
from tests.support.api.jobs import publish
from tests.support.api.settled import (
    JOB_BYTES,
    MIB,
    ScatteredJobs,
    limits,
    log_bytes,
    message_count,
)
from tests.support.api.subscriptions import pull, respond, subscribe
from tests.support.api.tiers import metric, partition, put, tiers
from tests.support.cloud.tier import cloud, minio_place, to_cloud
from tests.support.nodes.sharded import leader_first, partition_row, start_sharded, until_settled
from tests.support.polling import until
from tests.support.ports import free_port

__all__ = ["cloud", "minio_place"]  # fixtures

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

DISK_MIB = 40
WINDOW_BYTES = 4 * MIB


def until_small(node, jobs):
    bytes_max = 2 * jobs.live_bytes + 2 * WINDOW_BYTES
    until(
        lambda: log_bytes(node) <= bytes_max, f"the log of {node.name} is within {bytes_max} bytes"
    )


def run_ten_times_the_limit(jobs, cluster):
    jobs.run(10 * DISK_MIB * MIB, pending_count=1_000)
    for node in cluster:
        until_small(node, jobs)
        rewritten = metric(node, "sprawl_disk_rewritten_bytes_total") / jobs.published_bytes
        print(f"{node.name}: {log_bytes(node):.0f} bytes, {rewritten:.3f} rewritten per byte")  # noqa: T201
        assert rewritten <= 1


def crash(*cluster):
    for node in cluster:
        node.kill()
    for node in cluster:
        node.spawn()
    for node in cluster:
        until(node.is_ready)


def test_one_node_frees_finished_jobs_between_pending_ones(nodes):
    node = nodes.start("a", **limits(DISK_MIB))
    jobs = ScatteredJobs(node)
    run_ten_times_the_limit(jobs, [node])
    jobs.finish_pending(list(jobs.pending)[1::4])
    crash(node)
    assert set(jobs.pending) <= set(jobs.read())
    jobs.run(2 * DISK_MIB * MIB, pending_count=10)
    jobs.finish_pending()
    until(lambda: not message_count(node, "jobs"), "the last jobs are removed")
    until_small(node, jobs)


def test_every_replica_of_four_nodes_frees_its_space(nodes):
    nodes.no_failover = True
    cluster = start_sharded(nodes, 4, **limits(DISK_MIB))
    jobs = ScatteredJobs(cluster[0], partitions=4)
    run_ten_times_the_limit(jobs, cluster)
    crash(*cluster)
    until_settled(cluster)
    for node in cluster:
        assert set(jobs.pending) <= set(jobs.read(node))
    jobs.finish_pending()


@pytest.mark.parametrize("count", [1, 4])
def test_finished_jobs_are_freed_while_thousands_of_tenants_wait(nodes, count):
    settings = limits(DISK_MIB)
    cluster = [nodes.start("a", **settings)] if count == 1 else start_sharded(nodes, 4, **settings)
    jobs = ScatteredJobs(cluster[0], order="key", fair=True)
    jobs.add_waiting_tenants(4_200)
    jobs.run(3 * DISK_MIB * MIB // 2, pending_count=10)

    # This subscription keeps the next jobs until the restart, after which nothing pulls.
    subscribe(jobs.node, "jobs", name="idle")
    jobs.run(DISK_MIB * MIB // 2, pending_count=100)
    crash(*cluster)
    if count > 1:
        until_settled(cluster)
    call(jobs.node, "DELETE", "subscriptions/idle")
    for node in cluster:
        until_small(node, jobs)
    assert set(jobs.pending) <= set(jobs.read())
    stats = ask(jobs.node, "/v1/subscriptions/jobs")
    assert (stats["backlog"], stats["lost"]) == (len(jobs.pending), 0)


def test_a_limit_removes_the_jobs_that_finished_between_delays_before_a_restart(nodes):
    node = nodes.start("a", **limits(DISK_MIB))
    jobs = ScatteredJobs(node)
    put(node, "jobs", retention={"acknowledged": False})
    jobs.run(16 * MIB, pending_count=100)
    crash(node)
    assert log_bytes(node) > 16 * MIB
    put(node, "jobs", retention={"count": 10})
    until_small(node, jobs)
    jobs.finish_pending()


def test_a_replica_from_a_snapshot_delivers_the_pending_jobs(nodes):
    leader, second, third = leader_first(start_sharded(nodes, 3, **limits(DISK_MIB)), "jobs")
    jobs = ScatteredJobs(leader)
    third.kill()
    until(lambda: partition_row(leader, "jobs")["leader"] == leader.name)
    jobs.run(DISK_MIB * MIB, pending_count=100)
    until_small(leader, jobs)
    third.start()
    until_settled([leader, second, third])
    until_small(third, jobs)
    for node in (leader, second):
        sprawlctl("cluster", "drain", node.name, "-n", third.url)
    until(lambda: partition_row(third, "jobs")["leader"] == third.name)
    jobs.node = third
    assert set(jobs.pending) <= set(jobs.read())
    jobs.finish_pending()


@pytest.mark.parametrize("kind", [pytest.param("minio", marks=pytest.mark.needs("minio"))])
def test_a_bucket_gets_only_the_pending_jobs(nodes, cloud):
    node = nodes.start("a", **limits(DISK_MIB), **cloud)
    jobs = ScatteredJobs(node)
    run_ten_times_the_limit(jobs, [node])
    crash(node)
    assert set(jobs.pending) <= set(jobs.read())
    to_cloud(node, "jobs")

    def is_small():
        sprawlctl("tier", "compact", "-n", node.url)
        return tiers(node)["cloud"]["bytes"] <= 2 * jobs.live_bytes

    until(is_small, "the bucket has only the pending jobs", timeout_s=120)
    jobs.finish_pending()


@pytest.mark.parametrize("kind", ["folder"])
@pytest.mark.parametrize("count", [1, 4])
def test_jobs_that_finish_after_their_upload_leave_the_bucket(nodes, cloud, count):
    settings = limits(DISK_MIB) | cloud
    cluster = [nodes.start("a", **settings)] if count == 1 else start_sharded(nodes, 4, **settings)
    node = cluster[0] if count == 1 else leader_first(cluster, "jobs")[0]
    jobs = ScatteredJobs(node)
    jobs.run(8 * MIB, pending_count=400)
    to_cloud(node, "jobs")
    jobs.finish_pending([one for at, one in enumerate(jobs.pending) if at % 10])

    def is_reclaimed():
        sprawlctl("tier", "compact", "-n", node.url)
        return jobs.read() == list(jobs.pending)

    until(is_reclaimed, timeout_s=120)
    until(lambda: message_count(node, "jobs") == len(jobs.pending))
    crash(*cluster)
    if count > 1:
        until_settled(cluster)
    assert jobs.read() == list(jobs.pending)
    jobs.finish_pending()


def test_a_backup_has_the_pending_jobs_and_no_gaps(nodes, tmp_path):
    node = nodes.start("a", **limits(DISK_MIB))
    jobs = ScatteredJobs(node)
    jobs.run(16 * MIB, pending_count=40)
    until_small(node, jobs)
    create_backup(node, tmp_path / "backup")
    node.stop()
    jobs.node = restore_and_start(nodes.make("b", **limits(DISK_MIB)), tmp_path / "backup")
    assert set(jobs.pending) <= set(jobs.read())
    jobs.finish_pending()


@pytest.mark.parametrize("fields", [{}, {"ttl_s": 90 * 86_400}], ids=["plain", "own TTL"])
def test_a_seek_or_a_new_subscription_gets_only_the_pending_jobs(nodes, fields):
    node = nodes.start("a", **limits(DISK_MIB))
    jobs = ScatteredJobs(node)
    jobs.run(16 * MIB, pending_count=60, **fields)
    until_small(node, jobs)
    retries = sorted(one for one in jobs.pending if one.startswith("retry"))
    until(lambda: is_erased(node, jobs))
    crash(node)
    subscribe(node, "jobs", name="late")
    call(node, "POST", "subscriptions/jobs:seek", **{"from": "earliest"})
    for name in ("jobs", "late"):
        assert [one["payload"] for one in pull(node, len(retries), name)] == retries
        assert call(node, "POST", f"subscriptions/{name}:pull", wait_s=0).json()["messages"] == []
        assert ask(node, f"/v1/subscriptions/{name}")["lost"] == 0


def is_erased(node, jobs):
    """Erase the settled jobs, and return whether only those that must stay are left."""
    sprawlctl("tier", "compact", "-n", node.url)
    # The newest settled job stays, and with TTLs also the first of each batch.
    return len(jobs.read()) <= 2 * len(jobs.pending) + 2


def test_a_job_stays_until_every_subscription_has_settled_it(nodes):
    node = nodes.start("a", **limits(DISK_MIB))
    jobs = ScatteredJobs(node)
    subscribe(node, "jobs", name="slow")
    jobs.run(2 * MIB, pending_count=1)
    count = jobs.published_bytes // JOB_BYTES
    taken = [one for one in pull(node, count - 1, "slow") if one["payload"].startswith("done")]
    kept = {one["payload"] for one in taken[::7]}
    respond(node, "ack", *(one for one in taken if one["payload"] not in kept), name="slow")

    def is_erased():
        sprawlctl("tier", "compact", "-n", node.url)
        return len(jobs.read()) <= len(kept) + 2

    until(is_erased)
    assert kept | set(jobs.pending) <= set(jobs.read())


def test_the_id_of_a_removed_job_is_free_and_that_of_a_pending_one_is_not(nodes):
    node = nodes.start("a", **limits(DISK_MIB))
    jobs = ScatteredJobs(node)
    put(node, "jobs", dedup_window_s=1, retention={"acknowledged": True})
    waiting = publish(node, "jobs", "waiting", delay_s=3_600, idempotency_key="report-1")
    finished = publish(node, "jobs", "finished", idempotency_key="report-2")
    respond(node, "ack", *pull(node, 1, "jobs"), name="jobs")
    jobs.run(12 * MIB, pending_count=1)
    until(lambda: httpx.get(f"{node.url}/v1/messages/{finished}").status_code == 410)
    assert httpx.get(f"{node.url}/v1/messages/{finished}:explain").status_code in {200, 410}
    assert publish(node, "jobs", "finished", idempotency_key="report-2") != finished
    assert publish(node, "jobs", "waiting", delay_s=3_600, idempotency_key="report-1") == waiting


def test_a_topic_that_discards_old_messages_shares_its_windows_with_others(nodes):
    node = nodes.start("a", **limits(24))
    put(node, "events", discard="old")
    kept = []

    def is_stored(lines):
        response = httpx.post(f"{node.url}/v1/topics/events/messages", content=lines, timeout=60)
        assert response.status_code in {201, 503}, response.text
        return response.status_code == 201

    for number in range(400):
        until(lambda: is_stored(b"x" * 200_000))
        # The other topic gets 507 at the moments when the disk is full.
        if httpx.post(f"{node.url}/v1/topics/orders/messages", content=str(number)).is_success:
            kept.append(str(number))
    assert len(kept) > 200
    crash(node)
    orders = ask(node, "/v1/topics/orders/messages?from=earliest&limit=1000")
    assert [one["payload"] for one in orders["messages"]] == kept
    start_offset = partition(node, "events")["low_offset"]
    assert 60 <= message_count(node, "events") == 400 - start_offset < 130


def test_a_kafka_consumer_reads_the_pending_jobs_across_the_gaps(nodes):
    port = free_port()
    node = nodes.start("a", SPRAWL_KAFKA_PORT=str(port), **limits(DISK_MIB))
    jobs = ScatteredJobs(node)
    jobs.run(8 * MIB, pending_count=20)
    until(lambda: is_erased(node, jobs))
    crash(node)
    consumer = Consumer({"bootstrap.servers": f"127.0.0.1:{port}", "group.id": "reader"})
    consumer.assign([TopicPartition("jobs", 0, 0)])
    expected = jobs.read()
    messages = consumer.consume(len(expected), timeout=60)
    consumer.close()
    assert [one.value().decode() for one in messages] == expected
