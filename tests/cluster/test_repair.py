"""Corrupt replicas are repaired from each other, and a stale replica is never elected silently."""

import signal

import httpx
import pytest

from tests.cluster import corruption
from tests.cluster.corruption import (
    REPAIR_S,
    erase,
    flip,
    flip_values,
    problems,
    read_all,
    until_recovered,
)
from tests.support.api.backups import sprawlctl
from tests.support.api.calls import ask, publish, retry_unavailable, store
from tests.support.nodes.cluster import until_all_vote, until_both_replicate
from tests.support.nodes.sharded import partition_row, start_sharded
from tests.support.polling import until
from tests.support.storage.payloads import corrupt_all_framing, mark_files_recycled

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
SENT = [f"message {number:02d} of t" for number in range(12)]
# The stale replica has the messages below this offset.
STALE_END = 4


def seal(node):
    body = {"topic": "t", "tier": "disk"}
    moved = retry_unavailable(lambda: httpx.post(f"{node.url}/store/tiers", json=body, timeout=60))
    assert moved.status_code == 200, moved.text


def stop_all(cluster, *, is_clean):
    for node in cluster:
        until(lambda node=node: "Replication caught up" in node.log.read_text())
    for node in cluster:
        node.signal(signal.SIGTERM if is_clean else signal.SIGSTOP)
    for node in cluster:
        if is_clean:
            until(lambda node=node: not node.is_running())
        node.close()


def start_all(cluster):
    for node in cluster:
        node.spawn()


def with_stale_replica(nodes, *, count=3, is_clean=True, is_sealed=False):
    """Return stopped nodes. The first two have all of ``SENT``, and the third only its start."""
    cluster = start_sharded(nodes, count)
    until(lambda: sum(one["voter"] for one in ask(cluster[0], "/v1/cluster")["members"]) >= 3)
    for payload in SENT[:STALE_END]:
        store(cluster[0], "t", payload)
    replicas = partition_row(cluster[0], "t")["replicas"]
    cluster.sort(key=lambda node: node.name not in replicas)
    a, _, stale, *_ = cluster
    until(lambda: ask(stale, "/store")["disk"]["stored_messages"] >= STALE_END)
    stop_all([stale], is_clean=True)
    for payload in SENT[STALE_END:]:
        store(a, "t", payload)
    if is_sealed:
        seal(a)
    stop_all([node for node in cluster if node is not stale], is_clean=is_clean)
    return cluster


def next_offset(node):
    return retry_unavailable(lambda: publish(node, "t", "next")).json()["offset"]


def assert_nothing_lost(cluster):
    for node in cluster:
        assert read_all(node, "t") == (SENT, [])
    until_recovered(cluster)
    assert next_offset(cluster[2]) == len(SENT)


def payloads_differ(a, b):
    flip(a, SENT[5])
    flip(b, SENT[7])


def headers_differ(a, b):
    flip(a, SENT[5], corruption.LENGTH)
    flip(a, SENT[9], corruption.SLOT)
    flip(b, SENT[7], corruption.TOPIC_ID)
    flip(b, SENT[-1], corruption.SEQUENCE)


def same_batch_in_other_bytes(a, b):
    flip(a, SENT[6], corruption.TOPIC_ID)
    flip(b, SENT[6])


def entries_erased(a, b):
    erase(a, SENT[5])
    flip(b, SENT[2])


def entries_erased_in_recycled_files(a, b):
    for node in (a, b):
        mark_files_recycled(node.directory)
    entries_erased(a, b)


def index_and_payloads(a, b):
    for node in (a, b):
        flip_values(node, b"index", lambda key: key[8] == 1)
    payloads_differ(a, b)


def store_framing(a, b):
    for node in (a, b):
        corrupt_all_framing(node.directory)


@pytest.mark.parametrize(
    ("harm", "options"),
    [
        (payloads_differ, {}),
        (payloads_differ, {"is_clean": False}),
        (payloads_differ, {"is_sealed": True}),
        (payloads_differ, {"count": 4}),
        (headers_differ, {"is_clean": False}),
        (headers_differ, {"is_sealed": True, "count": 4}),
        (same_batch_in_other_bytes, {}),
        (entries_erased, {"is_clean": False}),
        (entries_erased, {"is_sealed": True}),
        (entries_erased_in_recycled_files, {"is_clean": False}),
        (entries_erased_in_recycled_files, {"is_sealed": True}),
        (index_and_payloads, {"is_sealed": True}),
        (store_framing, {}),
    ],
    ids=lambda value: getattr(value, "__name__", None) or "-".join(value) or "stopped",
)
def test_two_corrupt_replicas_and_a_stale_one_lose_nothing(nodes, harm, options):
    cluster = with_stale_replica(nodes, **options)
    harm(*cluster[:2])
    start_all(cluster)
    assert_nothing_lost(cluster)


def test_corrupt_topic_and_subscription_records_are_repaired(nodes):
    cluster = start_sharded(nodes, 3)
    a, b, stale = cluster
    until_all_vote(cluster)
    stop_all([stale], is_clean=True)
    store(a, "a-new-topic", "kept")
    path = "/v1/subscriptions/the-workers"
    body = {"topics": ["a-new-topic"]}
    assert retry_unavailable(lambda: httpx.put(a.url + path, json=body, timeout=60)).is_success
    stop_all([a, b], is_clean=True)
    flip(a, "a-new-topic")
    flip(b, "kept")
    start_all(cluster)
    assert read_all(stale, "a-new-topic") == (["kept"], [])
    until_recovered(cluster)
    assert ask(a, path)["config"]["topics"] == ["a-new-topic"]


@pytest.mark.parametrize(("lost", "is_sealed"), [(6, True), (11, True), (6, False), (11, False)])
def test_a_batch_without_an_intact_copy_is_a_gap_that_doctor_names(nodes, lost, is_sealed):
    cluster = with_stale_replica(nodes, is_sealed=is_sealed)
    for node in cluster[:2]:
        flip(node, SENT[lost])
    flip(cluster[0], SENT[8])
    start_all(cluster)
    kept, gaps = SENT[:lost] + SENT[lost + 1 :], [(lost, lost + 1, "damaged")]
    assert read_all(cluster[2], "t") == (kept, gaps)
    until_recovered(cluster, "data_lost")
    report = sprawlctl("doctor", "-n", cluster[2].url, status=1).stdout
    assert f"topic t partition 0 offset {lost}" in report
    # The formerly stale replica is now needed for every commit.
    cluster[0].kill()
    assert next_offset(cluster[2]) == len(SENT)
    assert read_all(cluster[2], "t") == ([*kept, "next"], gaps)


def test_a_batch_that_is_corrupt_on_all_replicas_is_a_gap(nodes):
    cluster = with_stale_replica(nodes, is_clean=False)
    for node in cluster:
        flip(node, SENT[1])
    start_all(cluster)
    assert read_all(cluster[2], "t") == ([SENT[0], *SENT[2:]], [(1, 2, "damaged")])
    until_recovered(cluster, "data_lost")
    assert next_offset(cluster[0]) == len(SENT)


def unreadable_state(node):
    flip_values(node, b"state", lambda key: key == b"time")


def accept_data_loss(node):
    """Run the command, and repeat it while it is rejected because a link to a peer is down."""

    def is_accepted():
        try:
            sprawlctl("cluster", "accept-data-loss", "--yes", "-n", node.url)
        except AssertionError as error:
            if "is unreachable and may have the messages" not in str(error):
                raise
            return False
        return True

    until(is_accepted, timeout_s=REPAIR_S)


@pytest.mark.parametrize("is_readable", [False, True])
def test_slots_wait_until_an_operator_accepts_the_loss(nodes, is_readable):
    cluster = with_stale_replica(nodes)
    stale = cluster[2]
    for node in cluster[:2]:
        if is_readable:
            erase(node, SENT[-1])
        else:
            unreadable_state(node)
    start_all(cluster)
    until(lambda: "log_corrupt" in problems(stale), timeout_s=REPAIR_S)
    until(lambda: "accept-data-loss" in sprawlctl("doctor", "-n", stale.url, status=1).stdout)
    assert publish(stale, "t", "too early").status_code == 503
    if is_readable:
        url = f"{stale.url}/v1/cluster:accept-data-loss"
        until(lambda: httpx.post(url, timeout=60).is_success)
    else:
        accept_data_loss(stale)
    payloads, _ = read_all(stale, "t")
    if is_readable:
        assert payloads == SENT[:-1]
        until(lambda: "log_corrupt" not in problems(stale), timeout_s=REPAIR_S)
        # The stale replica is the preferred leader, and only its peers know of the lost range.
        until(lambda: partition_row(stale, "t")["leader"] == stale.name, timeout_s=REPAIR_S)
    else:
        assert payloads == SENT[:STALE_END]
        until_recovered(cluster)
        assert all(any(node.directory.glob("log.damaged.*")) for node in cluster[:2])
    assert next_offset(stale) >= len(SENT), "a lost offset was reused"


def test_removing_the_last_intact_replica_does_not_elect_a_stale_one(nodes):
    corrupt, lost, stale = with_stale_replica(nodes)
    unreadable_state(corrupt)
    start_all([corrupt, stale])
    until(lambda: "node_down" in problems(stale), timeout_s=REPAIR_S)
    sprawlctl("cluster", "remove", lost.name, "--force", "--yes", "-n", stale.url)
    until(lambda: "log_corrupt" in problems(stale), timeout_s=REPAIR_S)
    assert publish(stale, "t", "too early").status_code == 503
    accept_data_loss(stale)
    # Two voters are left. While their link is down, reads may be stale.
    assert until(lambda: read_all(stale, "t")[0], timeout_s=REPAIR_S) == SENT[:STALE_END]
    assert any(corrupt.directory.glob("log.damaged.*"))


def test_a_discarded_log_still_supplies_the_batches_that_only_it_has(nodes):
    cluster = with_stale_replica(nodes, is_sealed=True)
    unreadable_state(cluster[0])
    flip(cluster[1], SENT[7])
    start_all(cluster)
    assert_nothing_lost(cluster)


def test_two_nodes_repair_each_other(nodes):
    first = nodes.start("one")
    pair = first, nodes.start("two", first)
    until_both_replicate(pair)
    for payload in SENT:
        store(first, "t", payload)
        if payload == SENT[STALE_END]:
            seal(first)
    stop_all(pair, is_clean=False)
    payloads_differ(*pair)
    flip(pair[0], SENT[1])
    flip(pair[1], SENT[2])
    start_all(pair)
    assert read_all(first, "t") == (SENT, [])
    assert next_offset(first) == len(SENT)


def test_doctor_names_the_loss_on_a_single_node(nodes):
    node = nodes.start("one")
    for payload in SENT[:3]:
        store(node, "t", payload)
    seal(node)
    assert node.stop() == 0
    flip(node, SENT[1])
    node.start()
    assert read_all(node, "t") == ([SENT[0], SENT[2]], [(1, 2, "damaged")])
    assert "topic t partition 0 offset 1" in sprawlctl("doctor", "-n", node.url, status=1).stdout
    assert httpx.post(f"{node.url}/v1/cluster:accept-data-loss", timeout=60).json()["slots"] == 0
    assert httpx.post(f"{node.url}/v1/topics/t:purge", timeout=60).is_success
    until(lambda: "data_lost" not in problems(node))


def test_doctor_reports_a_commit_that_a_single_node_discarded_as_torn(nodes):
    node, last = nodes.start("one"), "last" * 2_000
    for payload in ("first", last):
        store(node, "t", payload)
    node.kill()
    # Destroy the end of the last journal record, and the end mark that proves its sync.
    (journal,) = node.directory.rglob("journal")
    with journal.open("r+b") as file:
        file.seek(file.read().index(last.encode()))
        file.write(b"\xff" * 3 * len(last))
    node.start()
    assert read_all(node, "t")[0] == ["first"]
    assert "commit_discarded" in sprawlctl("doctor", "-n", node.url).stdout

    node.kill()
    node.start()
    assert "commit_discarded" not in problems(node)
