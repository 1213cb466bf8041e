"""Progress pages follow their subscription as a node grows into a cluster, and through restores."""

import pytest

from sprawl.delivery.state.records import by_slot, progress_pages
from sprawl.log.checkpoint.records import load_subscriptions
from sprawl.log.store.log_store import LogStore
from sprawl.system.clock import SystemClock
from tests.cluster.backup_workload import bucket_options
from tests.support.api.backlogs import Broker, assert_each_once, drain, jobs_of, tenants
from tests.support.api.backups import create_backup, move_to, restore_and_start, sprawlctl
from tests.support.api.calls import ask, call
from tests.support.api.queues import Queue, payloads
from tests.support.api.tiers import to_disk
from tests.support.cloud.queries import settings_of
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until

KEYS = tenants(1_200)


def park_retries(node, **config):
    """Leave every key with a retry and a job behind it, among jobs that are acknowledged."""
    call(node, "PUT", "topics/jobs", partitions=4)
    queue = Queue(node, "workers", topics=["jobs"], retry=[3_600], **config)
    broker = Broker(node, "jobs", "workers", node.kill)
    broker.publish(jobs_of(KEYS, 2) + jobs_of([None], 100))
    taken = queue.take(len(KEYS) + 100)
    queue.respond("ack", [job for job in taken if "key" not in job])
    queue.respond("nack", [job for job in taken if "key" in job])
    return queue


def assert_retries_wait(queue, node):
    """Check that only a new key is delivered, and that every earlier key is still held."""
    queue.node = node
    Broker(node, "jobs", "workers", node.kill).publish(jobs_of(["new"]))
    taken = queue.take(1)
    assert (payloads(taken), queue.pull()) == (["new/0"], [])
    queue.respond("ack", taken)

    def counts():
        shown = ask(node, queue.path)
        return shown["states"]["retrying"], shown["held"], shown["backlog"]

    until(lambda: counts() == (len(KEYS), len(KEYS), 2 * len(KEYS)), "all retries are counted")


def stored_pages(node):
    to_disk(node, "jobs")
    assert node.stop() == 0
    with LogStore(node.directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        own, _ = by_slot(load_subscriptions(store.state))
    return [pages for records in own.values() for pages in progress_pages(records).values()]


@pytest.mark.long
@pytest.mark.parametrize("fair", [False, True])
def test_one_node_keeps_its_pages_until_the_subscription_is_deleted(nodes, tmp_path, fair):
    node = nodes.start("n0")
    queue = park_retries(node, fair=fair)
    node.kill()
    node.start()
    assert_retries_wait(queue, node)
    queue.edit(lease_s=77)
    assert_retries_wait(queue, node)
    create_backup(node, tmp_path / "backup")
    assert_retries_wait(queue, restore_and_start(nodes.make("restored"), tmp_path / "backup"))
    assert len(stored_pages(node)) == 4
    node.start()
    call(node, "DELETE", "subscriptions/workers")
    assert stored_pages(node) == []


@pytest.mark.medium
def test_an_edit_keeps_the_pages_that_it_names(nodes):
    """The leases are not yet written at the edit, and writing them deletes the pages."""
    node = nodes.start("n0")
    queue = Queue(node, "jobs", order="none")
    queue.publish("job", "k" * 900)
    taken = queue.take(900)
    queue.respond("ack", taken[1::2])
    queue.respond("nack", taken[::2], delay_s=0.2)
    leased = queue.take(450)
    queue.edit(hold_retention=True)
    node.kill()
    node.start()
    queue.respond("nack", leased, untried=True)
    assert sorted(job["offset"] for job in drain(queue)) == list(range(0, 900, 2))
    assert "are missing" not in node.log.read_text()


@pytest.mark.long
@pytest.mark.no_failover
@pytest.mark.parametrize(
    ("program", "size"), [("sprawl", 1), ("small-reports", 1), ("small-reports", 4)]
)
def test_pages_are_restored_from_the_bucket(nodes, tmp_path, program, size):
    objects = tmp_path / "objects"
    for at in range(size):
        node = nodes.make(f"n{at}", *nodes.all[:1], **settings_of(objects))
        node.program = program
        node.start()
    if size > 1:
        until_settled(nodes.all)
    queue = park_retries(node)
    move_to("cloud", node, "jobs")
    assert node.stop() == 0
    for other in nodes.all[:-1]:
        other.kill()
    restored = nodes.make("restored", **settings_of(objects))
    target = ("--path", restored.directory, "--bindPort", restored.bind_port)
    sprawlctl("tier", "restore", "--take-over", *bucket_options(objects), *target)
    restored.start()
    assert_retries_wait(queue, restored)


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
def test_pages_move_with_their_partitions(nodes, tmp_path, restarts):
    first = nodes.start("n0")
    queue = park_retries(first, hold_retention=True)
    if restarts:
        first.kill()
        first.start()
    cluster = [first, *(nodes.make(f"n{at}", first) for at in range(1, 4))]
    for node in cluster[1:]:
        node.spawn()
    until_settled(cluster)
    assert_retries_wait(queue, cluster[1])
    queue.edit(fair=True)
    assert_retries_wait(queue, cluster[1])

    create_backup(cluster[1], tmp_path / "backup")
    restored = restore_and_start(nodes.make("restored"), tmp_path / "backup")
    assert_retries_wait(queue, restored)
    # Without attempts left, the retries become dead letters and free their keys.
    queue.edit(max_attempts=1)
    assert_each_once(queue.take(len(KEYS)), jobs_of(KEYS, 2)[1::2])
    restored.kill()

    first.kill()
    until(
        lambda: all(
            row["leader"] not in {None, "", "n0"} for row in ask(cluster[1], "/v1/slots")["slots"]
        )
    )
    assert_retries_wait(queue, cluster[1])
    first.spawn()
    until_settled(cluster)
    assert [node.name for node in cluster if "are missing" in node.log.read_text()] == []
    call(first, "DELETE", "subscriptions/workers")

    def has_no_pages():
        pages = stored_pages(cluster[2])
        cluster[2].spawn()
        until_settled(cluster)
        return not pages

    until(has_no_pages, "the pages are deleted")
