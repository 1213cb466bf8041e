"""Resends, added partitions and waiting jobs store a message once, on one node and on four."""

import time
from contextlib import closing
from functools import partial

import httpx
import pytest

from sprawl._native import may_be_generated_key
from sprawl.client.sync import Client
from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.calls import ask, call, payloads, retry_unavailable
from tests.support.api.jobs import assert_consecutive, cancel, occurrences
from tests.support.api.keyed_publishes import FORMATS, as_duplicates, json_batch
from tests.support.api.queues import Queue
from tests.support.api.tiers import metric, to_disk
from tests.support.cloud.tier import restored, settings_of, to_cloud
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import slot_rows, start_sharded
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.polling import until

KEYS = [f"key-{number}" for number in range(40)]
# The keys that the Python and JavaScript clients generate.
GENERATED_KEYS = ["ffe5c1" + "5f" * 9 + counter for counter in ("1c", "z")]
TRACES = [f"00-{digit * 32}-{digit * 16}-01" for digit in "12"]


@pytest.fixture(
    scope="module",
    params=[pytest.param(1, marks=pytest.mark.medium), pytest.param(4, marks=pytest.mark.long)],
)
def cluster(request, tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("dedup"))) as nodes:
        yield [nodes.start("n0")] if request.param == 1 else start_sharded(nodes, 4)
        for node in nodes.all:
            assert "Traceback" not in node.log.read_text()


def send(node, topic, key, body="job", **headers):
    url = f"{node.url}/v1/topics/{topic}/messages"
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    headers["Idempotency-Key"] = key
    return retry_unavailable(lambda: httpx.post(url, content=body, headers=headers, timeout=60))


def outlast_window(node, topic):
    """Wait until the keys that a topic has now are past its window of one second."""
    call(node, "PUT", f"topics/{topic}-clock", dedup_window_s=1)
    for _ in range(2):
        until(lambda: send(node, f"{topic}-clock", "tick").status_code == 201)


@pytest.mark.parametrize("window_s", [0, 1])
def test_a_resend_is_stored_once_whatever_the_window(cluster, window_s):
    node, topic = cluster[-1], f"resend-{window_s}"
    call(node, "PUT", f"topics/{topic}", dedup_window_s=window_s)
    started_s = time.monotonic()
    first = {key: send(node, topic, key).json()["id"] for key in (*GENERATED_KEYS, "mine")}
    outlast_window(node, topic)
    for key in GENERATED_KEYS:
        assert send(node, topic, key).json()["id"] == first[key]
    age_s = int(time.monotonic() - started_s) + 1
    assert send(node, topic, "mine", Prefer=f"resend={age_s}").json()["id"] == first["mine"]
    assert len(payloads(node, topic)) == len(first)
    # The user's own key is free again, and a resend then finds its newest message.
    second = send(node, topic, "mine", "other")
    assert second.status_code == 201
    assert send(node, topic, "mine", "other", Prefer="resend=9").json()["id"] == second.json()["id"]


def test_a_window_of_zero_stores_every_publish_of_a_users_key(cluster):
    node, queue = cluster[-1], Queue(cluster[-1], "no-window")
    call(node, "PUT", f"topics/{queue.name}", dedup_window_s=0)
    assert [send(node, queue.name, "mine").status_code for _ in range(2)] == [201, 201]


def test_a_resent_transaction_is_stored_once_without_a_window(cluster):
    node, body = cluster[-1], {"messages": [{"topic": "atomic", "payload": "a"}]}
    call(node, "PUT", "topics/atomic", dedup_window_s=0)
    for trace in TRACES:
        body["messages"][0]["headers"] = {"traceparent": trace}
        headers = {"Idempotency-Key": GENERATED_KEYS[0]}
        url = f"{node.url}/v1/transactions"
        httpx.post(url, json=body, headers=headers, timeout=60).raise_for_status()
    assert payloads(node, "atomic") == ["a"]


def test_a_users_transaction_key_matches_only_resends_without_a_window(cluster):
    node = cluster[-1]
    call(node, "PUT", "topics/reused", dedup_window_s=0)

    def commit(key, payload, **headers):
        body = {"messages": [{"topic": "reused", "payload": payload}]}
        url, headers = f"{node.url}/v1/transactions", {"Idempotency-Key": key, **headers}
        return httpx.post(url, json=body, headers=headers, timeout=60).status_code

    assert commit("mine", "a") == 201
    assert commit("mine", "a", Prefer="resend=60") == 200
    # An unusual header bypasses the fast path.
    assert commit("mine", "a", Prefer="use-reserve, resend=60", **{"X-Sprawl-Other": "1"}) == 200
    assert [commit("mine", "a"), commit("mine", "b", Prefer="resend=60")] == [201, 201]
    # This call began after the first one committed, and its first attempt was lost.
    until(lambda: commit("mine", "a", Prefer="resend=1") == 201)
    # A digest has the form of a generated key.
    assert [commit("9e" * 16, payload) for payload in "cd"] == [201, 201]
    # Each later use of a key is protected too.
    assert [commit("mine", "e"), commit("mine", "e", Prefer="resend=60")] == [201, 200]
    assert payloads(node, "reused") == list("aabacde")


def test_a_transaction_without_a_window_leaves_the_key_of_one_with_a_window(cluster):
    node = cluster[-1]
    call(node, "PUT", "topics/no-window", dedup_window_s=0)
    call(node, "PUT", "topics/window", dedup_window_s=120)

    def commit(topic):
        body, url = {"messages": [{"topic": topic, "payload": "a"}]}, f"{node.url}/v1/transactions"
        return httpx.post(url, json=body, headers={"Idempotency-Key": "both"}, timeout=60)

    assert [commit(one).status_code for one in ("window", "no-window", "window")] == [201, 201, 200]


def test_a_long_number_is_not_a_generated_key(cluster):
    node, key = cluster[-1], "20270104120000000000000001"
    call(node, "PUT", "topics/numbered", dedup_window_s=0)
    assert [send(node, "numbered", key).status_code for _ in range(2)] == [201, 201]


def test_an_object_id_with_a_suffix_is_a_job_id(cluster):
    node, key = cluster[-1], "507f1f77bcf86cd799439011remind"
    call(node, "PUT", "topics/objects", dedup_window_s=1)
    Queue(node, "objects", topics=["objects"])
    assert send(node, "objects", key).status_code == 201
    outlast_window(node, "objects")
    assert send(node, "objects", key, "other").status_code == 409


def test_the_keys_that_clients_generate_are_not_job_ids(cluster):
    queue = Queue(cluster[-1], "generated")
    with Client(queue.node.url) as client:
        client.publish(queue.name, "job")
    (job,) = queue.take(1)
    assert may_be_generated_key(job["original_idempotency_key"])


def test_a_cancellation_frees_a_generated_key(cluster):
    node, key = cluster[-1], GENERATED_KEYS[0]
    Queue(node, "lookalike")
    first = send(node, "lookalike", key, Sprawl_Delay="3600").json()["id"]
    assert cancel(node, first, subscription="lookalike")[0]
    assert send(node, "lookalike", key, Sprawl_Delay="3600", Prefer="resend=60").status_code == 200
    assert send(node, "lookalike", key, Sprawl_Delay="3600").status_code == 201


def test_a_retry_in_another_trace_is_a_duplicate(cluster):
    node = cluster[-1]
    first = send(node, "traced", "k", traceparent=TRACES[0], Sprawl_Header_baggage="a=1")
    for _ in range(2):
        for headers in ({"traceparent": TRACES[1], "tracestate": "a=b"}, {}):
            assert send(node, "traced", "k", **headers).json()["id"] == first.json()["id"]
        assert send(node, "traced", "k", Sprawl_Header_other="1").status_code == 409
        to_disk(node, "traced")


@pytest.mark.parametrize("name", sorted(FORMATS.keys() - {"atomic_batch", "binary_batches"}))
def test_a_retry_after_partitions_were_added_is_a_duplicate(cluster, name):
    topic, publish = f"grown-{name}", FORMATS[name]
    call(cluster[0], "PUT", f"topics/{topic}", partitions=2)
    first = publish(cluster[0], topic, KEYS[:20])
    call(cluster[0], "PUT", f"topics/{topic}", partitions=5)
    first += publish(cluster[0], topic, KEYS[20:])
    call(cluster[0], "PUT", f"topics/{topic}", partitions=8)
    assert not any(receipt.is_duplicate for receipt in first)
    assert publish(cluster[-1], topic, KEYS) == as_duplicates(first)
    assert sorted(payloads(cluster[0], topic)) == sorted(KEYS)


@pytest.mark.parametrize("change", [{"partitions": 8}, {"partitioner": "xxh3"}])
def test_keyed_retries_find_their_originals_on_disk(cluster, change):
    node, topic = cluster[-1], f"keyed-{next(iter(change))}"
    call(node, "PUT", f"topics/{topic}", partitions=3)

    def publish_all():
        # A key outside ASCII makes the client send a binary batch to the key's partition.
        with Client(node.url) as client:
            return [
                client.publish(topic, key, key=prefix + key, idempotency_key=prefix + key).id
                for key in KEYS[:12]
                for prefix in ("", "é")
            ]

    first = publish_all()
    to_disk(node, topic)
    call(node, "PUT", f"topics/{topic}", **change)
    assert publish_all() == first
    for key in KEYS[:12]:
        assert send(node, topic, key, "other", Sprawl_Key=key).status_code == 409
    assert len(payloads(node, topic)) == len(first)


@pytest.mark.parametrize("name", sorted(FORMATS))
def test_an_id_is_taken_while_its_job_waits(cluster, name):
    node, topic, publish = cluster[-1], f"waiting-{name}", FORMATS[name]
    call(node, "PUT", f"topics/{topic}", dedup_window_s=1)
    queue = Queue(node, topic, topics=[topic])
    first = publish(node, topic, KEYS[:3])
    outlast_window(node, topic)
    assert publish(node, topic, KEYS[:3]) == as_duplicates(first)
    leased = queue.take(2)
    queue.respond("nack", leased[:1], delay_s=3600)
    queue.respond("ack", leased[1:])
    again = publish(node, topic, KEYS[:3])
    assert [receipt.is_duplicate for receipt in again] == [True, False, True]


@pytest.mark.parametrize("outcome", ["leased", "ack", "term"])
def test_a_job_that_has_run_frees_its_id_although_a_subscription_lags(cluster, outcome):
    node, topic = cluster[-1], f"recurring-{outcome}"
    call(node, "PUT", f"topics/{topic}", dedup_window_s=1)
    Queue(node, f"lagging-{outcome}", topics=[topic])
    queue = Queue(node, topic, topics=[topic])
    assert send(node, topic, "job").status_code == 201
    outlast_window(node, topic)
    assert send(node, topic, "job").status_code == 200
    leased = queue.take(1)
    if outcome != "leased":
        queue.respond(outcome, leased)
    assert send(node, topic, "job", Sprawl_Delay="3600").status_code == 201
    outlast_window(node, topic)
    assert send(node, topic, "job", "other").status_code == 409


def test_an_id_is_taken_until_the_last_active_subscription_starts_its_job(cluster):
    node, topic = cluster[-1], "fan-out"
    call(node, "PUT", f"topics/{topic}", dedup_window_s=1)
    fast, slow = Queue(node, topic, topics=[topic]), Queue(node, "slow", topics=[topic])
    for key in ("earlier", "job"):
        assert send(node, topic, key).status_code == 201
    worker = {"Worker-Name": "busy"}
    pull = partial(httpx.post, f"{node.url}{slow.path}:pull", headers=worker, timeout=60)
    assert pull(json={"max": 1, "lease_s": 600, "wait_s": 30}).json()["messages"]
    fast.respond("ack", fast.take(2))
    outlast_window(node, topic)
    assert send(node, topic, "job").status_code == 200
    slow.call("pause")
    assert send(node, topic, "job").status_code == 201


def test_a_subscription_stops_counting_when_its_last_worker_has_left(cluster):
    node, topic = cluster[-1], "abandoned"
    call(node, "PUT", f"topics/{topic}", dedup_window_s=1)
    fast, left = Queue(node, topic, topics=[topic]), Queue(node, "left", topics=[topic], lease_s=1)
    assert left.pull() == []
    assert send(node, topic, "job").status_code == 201
    fast.respond("ack", fast.take(1))
    until(lambda: send(node, topic, "job").status_code == 201)


@pytest.mark.parametrize("end", ["seek", "purge", "ttl", "new-topic", "new-subscription"])
def test_a_job_that_will_never_run_frees_its_id(cluster, end):
    node, topic = cluster[-1], f"ended-{end}"
    call(node, "PUT", f"topics/{topic}", dedup_window_s=1)
    queue = Queue(node, topic, topics=[topic])
    ttl = {"Sprawl_TTL": "1"} if end == "ttl" else {}
    assert send(node, topic, "job", **ttl).status_code == 201
    outlast_window(node, topic)
    if end == "seek":
        queue.call("seek", **{"from": "latest"})
    elif end == "purge":
        call(node, "POST", f"topics/{topic}:purge")
    elif end == "new-topic":
        call(node, "DELETE", f"topics/{topic}")
        call(node, "PUT", f"topics/{topic}", dedup_window_s=1)
    elif end == "new-subscription":
        call(node, "DELETE", f"subscriptions/{topic}")
        Queue(node, topic, topics=[topic], **{"from": "latest"})
    assert send(node, topic, "job", **ttl).status_code == 201


@pytest.mark.medium
def test_a_restored_backup_keeps_its_job_ids(nodes, tmp_path):
    node = nodes.start("n0")
    Queue(node, "jobs")
    first = send(node, "jobs", "job", Sprawl_Delay="86400").json()["id"]
    create_backup(node, tmp_path / "backup")
    node = restore_and_start(nodes.make("restored"), tmp_path / "backup")
    assert metric(node, "sprawl_dedup_job_ids") == 1
    assert send(node, "jobs", "job", Sprawl_Delay="86400").json()["id"] == first


def test_a_restore_from_the_bucket_keeps_the_ids_of_waiting_jobs(nodes, cluster, tmp_path):
    cloud = settings_of(f"file://{tmp_path}/objects", "jobs")
    members = (
        [nodes.start("n0", **cloud)] if len(cluster) == 1 else start_sharded(nodes, 4, **cloud)
    )
    node = members[0]
    for topic, count in (("jobs", 1), ("mail.eu", 4), ("unread", 1)):
        call(node, "PUT", f"topics/{topic}", partitions=count, dedup_window_s=1)
    queue = Queue(node, "jobs", topics=["jobs"])
    Queue(node, "mail", topics=["mail.*"])
    ids = {key: send(node, "jobs", key).json()["id"] for key in ("done", "failed")}
    done, failed = queue.take(2)
    queue.respond("ack", [done])
    queue.respond("nack", [failed], delay_s=3600)
    ids["delayed"] = send(node, "jobs", "delayed", Sprawl_Delay="3600").json()["id"]
    for key in ("waiting", "507f1f77bcf86cd799439011remind", GENERATED_KEYS[0]):
        ids[key] = send(node, "jobs", key, traceparent=TRACES[0]).json()["id"]
    mail = json_batch(node, "mail.eu", KEYS)
    json_batch(node, "unread", KEYS)
    for topic in ("jobs", "mail.eu", "unread"):
        to_cloud(node, topic)
    for one in members:
        one.kill()
    node = nodes.make("restored", **cloud)
    restored(cloud, node.directory, node.bind_port)
    node.start()
    assert metric(node, "sprawl_dedup_job_ids") == 4 + len(KEYS)
    outlast_window(node, "jobs")
    for _ in range(2):
        for key in ids.keys() - {"done", GENERATED_KEYS[0]}:
            delay = {"Sprawl_Delay": "3600"} if key == "delayed" else {}
            assert send(node, "jobs", key, **delay).json()["id"] == ids[key]
            assert send(node, "jobs", key, "other").status_code == 409
        assert json_batch(node, "mail.eu", KEYS) == as_duplicates(mail)
        node.kill()
        node.start()
    assert send(node, "jobs", "done").status_code == 201
    queue.node = node
    queue.respond("ack", queue.take(4))
    assert send(node, "jobs", "waiting").status_code == 201


@pytest.mark.medium
def test_a_restore_downloads_only_row_groups_with_the_ids_of_waiting_jobs(nodes, tmp_path):
    cloud = settings_of(f"file://{tmp_path}/objects", "jobs")
    node = nodes.start("n0", **cloud)
    queue = Queue(node, "jobs")

    def upload_and_corrupt():
        earlier = set(tmp_path.rglob("*.parquet"))
        to_cloud(node, "jobs")
        (path,) = set(tmp_path.rglob("*.parquet")) - earlier
        with path.open("r+b") as segment:
            segment.seek(8)
            segment.write(b"corrupt")

    send(node, "jobs", "done")
    queue.respond("ack", queue.take(1))
    upload_and_corrupt()
    httpx.post(f"{node.url}/v1/topics/jobs/messages", content="no key").raise_for_status()
    upload_and_corrupt()
    json_batch(node, "jobs", GENERATED_KEYS)
    upload_and_corrupt()
    restored(cloud, tmp_path / "restored", node.bind_port)
    send(node, "jobs", "waiting")
    upload_and_corrupt()
    failed = ctl_tier(cloud, "restore", "--take-over", "--path", str(tmp_path / "failed"))
    assert (failed.returncode, "cannot read its job ids" in failed.stderr) == (1, True)


def test_the_brokers_own_records_wait_for_the_checks_of_earlier_partitions(cluster):
    node = cluster[-1]
    for count in (3, 8):
        for topic in ("ticks", "letters"):
            call(node, "PUT", f"topics/{topic}", partitions=count)
    queue = Queue(node, "failing", dead_letter="letters")
    json_batch(node, queue.name, KEYS)
    queue.respond("term", queue.take(len(KEYS)))
    call(node, "PUT", "schedules/ticks", topic="ticks", every_s=1, payload="tick")
    until(lambda: len(occurrences(node, "ticks")) >= 3)
    call(node, "DELETE", "schedules/ticks")
    assert_consecutive(occurrences(node, "ticks"))
    until(lambda: sorted(payloads(node, "letters")) == sorted(KEYS))


def test_a_cancellation_frees_an_id_once_no_subscription_needs_it(cluster):
    node = cluster[-1]
    Queue(node, "shared"), Queue(node, "shared-2", topics=["shared"])
    first = send(node, "shared", "job", Sprawl_Delay="3600").json()["id"]
    assert cancel(node, first, subscription="shared")[0]
    assert send(node, "shared", "job", Sprawl_Delay="3600").json()["id"] == first
    assert send(node, "shared", "job", Sprawl_Delay="60").status_code == 409
    assert cancel(node, first, subscription="shared-2")[0]
    late = send(node, "shared", "job", Sprawl_Delay="3600", Prefer="resend=60")
    assert late.json()["id"] == first
    assert send(node, "shared", "job", Sprawl_Delay="60").status_code == 201


def test_replicas_forget_the_ids_of_settled_jobs(nodes, cluster):
    settings = {"SPRAWL_STORAGE_MEMORY_TO_DISK_AGE": "1"}
    is_single = len(cluster) == 1
    members = [nodes.start("n0", **settings)] if is_single else start_sharded(nodes, 4, **settings)
    node = members[0]
    call(node, "PUT", "topics/jobs", partitions=2, dedup_window_s=1)
    queue = Queue(node, "jobs", topics=["jobs"])
    first = json_batch(node, "jobs", KEYS)
    call(node, "PUT", "topics/jobs", partitions=8)

    def count_ids():
        return sum(metric(one, "sprawl_dedup_job_ids") for one in members)

    until(lambda: count_ids() == len(KEYS) * min(3, len(members)))
    outlast_window(node, "jobs")
    leader = ask(node, "/v1/topics/jobs")["partitions"][0]["leader"]
    lost = next(one for one in members if is_single or leader in {one.name, one.node_id})
    lost.kill()
    if is_single:
        lost.start()
    else:
        members.remove(lost)
        for one in members:
            until(
                lambda one=one: not {row["leader"] for row in slot_rows(one)} & {leader, None, ""}
            )
        node = queue.node = members[0]
    for key, receipt in zip(KEYS, first, strict=True):
        again = send(node, "jobs", key, key).json()
        assert (again["partition"], again["offset"]) == receipt[:2]
    queue.respond("ack", queue.take(len(KEYS)))
    until(lambda: count_ids() == 0)
    assert not any(receipt.is_duplicate for receipt in json_batch(node, "jobs", KEYS))


@pytest.mark.long
@pytest.mark.parametrize(("count", "acknowledged"), [(1, False), (1, True), (4, False), (4, True)])
def test_waiting_jobs_do_not_keep_the_ids_of_finished_ones(nodes, tmp_path, count, acknowledged):
    settings = {"SPRAWL_STORAGE_MEMORY_TO_DISK_AGE": "1", "SPRAWL_STORAGE_DISK_MAX_SIZE": "64MiB"}
    if count == 1:
        members = [nodes.make("n0", **settings)]
        members[0].program = "few-keys"
        members[0].start()
    else:
        members = start_sharded(nodes, count, "few-keys", **settings)
    node, copies, waiting = members[0], min(3, count), {}
    retention = {"acknowledged": acknowledged}
    call(node, "PUT", "topics/jobs", partitions=1, dedup_window_s=1, retention=retention)
    queue = Queue(node, "jobs", topics=["jobs"])

    def count_ids(name="sprawl_dedup_job_ids"):
        return [metric(one, name) for one in members]

    def assert_only_waiting_ids_are_kept(node):
        # Recovery can find an id both in a checkpoint and in a window's index.
        until(lambda: max(count_ids()) <= 4 * len(waiting))
        for key, message_id in waiting.items():
            delay = {"Sprawl_Delay": "2592000"} if key.startswith("delayed") else {}
            assert send(node, "jobs", key, **delay).json()["id"] == message_id

    # A job id within its window counts twice, so the third turn fits only without the earlier ids.
    for turn in range(3):
        for at in range(3):
            json_batch(node, "jobs", [f"{turn}-{at}-{number}" for number in range(1_000)])
            if at == 0:
                key = f"delayed-{turn}"
                waiting[key] = send(node, "jobs", key, Sprawl_Delay="2592000").json()["id"]
            elif at == 1:
                key = f"failed-{turn}"
                waiting[key] = send(node, "jobs", key).json()["id"]
        until(lambda: sum(count_ids()) >= 3_000 * copies)
        for size in (1_000, 1_000, 1, 1_000):
            if size == 1:
                queue.respond("nack", queue.take(size), delay_s=3_600)
            else:
                queue.respond("ack", queue.take(size))
        until(lambda: max(count_ids()) <= 2 * len(waiting))
    assert max(count_ids("sprawl_dedup_capacity_used_percent")) > 70
    create_backup(node, tmp_path / "backup")
    leader = ask(node, "/v1/topics/jobs")["partitions"][0]["leader"]
    lost = next(one for one in members if count == 1 or leader in {one.name, one.node_id})
    lost.kill()
    lost.start()
    assert_only_waiting_ids_are_kept(node)
    for one in members:
        one.kill()
    members = [restore_and_start(nodes.make("restored"), tmp_path / "backup")]
    assert_only_waiting_ids_are_kept(members[0])


@pytest.mark.medium
def test_a_node_without_a_disk_keeps_the_ids_of_waiting_jobs(nodes):
    node = nodes.start("n0", SPRAWL_STORAGE_DISK_ENABLED="false")
    call(node, "PUT", "topics/jobs", dedup_window_s=1)
    queue = Queue(node, "jobs", topics=["jobs"])
    assert send(node, "jobs", "job").status_code == 201
    outlast_window(node, "jobs")
    assert send(node, "jobs", "job").status_code == 200
    queue.respond("ack", queue.take(1))
    assert send(node, "jobs", "job").status_code == 201
