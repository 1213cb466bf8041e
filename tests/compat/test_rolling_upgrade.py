"""A cluster of an earlier release is upgraded one node at a time, as docs/upgrading.md says."""

from base64 import urlsafe_b64decode
from contextlib import closing

import pytest

from sprawl.client.sync import Client
from sprawl.features import SUPPORTED_FEATURE_LEVEL
from tests.cluster.backup_workload import bucket_options
from tests.compat.builds import with_release
from tests.compat.cases import RELEASES, call, pull
from tests.compat.traffic import Traffic
from tests.compat.versions import (
    CURRENT,
    assert_understood,
    restart_with,
    run_ctl_of,
    until_healthy,
)
from tests.support.api.calls import ask, payloads, store
from tests.support.api.cluster_status import coordinator
from tests.support.api.dead_letters import idempotency_key
from tests.support.api.transactions import commit
from tests.support.api.upgrades import finalize, until_level
from tests.support.cloud.queries import rows_of, settings_of
from tests.support.nodes.cluster import Nodes
from tests.support.polling import until
from tests.support.ports import free_port

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]


@pytest.fixture
def nodes(tmp_path):
    with closing(Nodes(tmp_path)) as made:
        yield made


def _administer(cluster, step, *, has_bucket):
    """Change metadata through each node, and see the change through the next one."""
    for node, other in zip(cluster, [*cluster[1:], cluster[0]], strict=True):
        name = f"{node.name}-{step}"
        call(node, "PUT", f"/v1/topics/{name}", {"partitions": 4})
        call(other, "PUT", f"/v1/subscriptions/{name}", {"topics": [name]})
        store(other, name, "purged", headers={"Idempotency-Key": name})
        call(node, "POST", f"/v1/topics/{name}:purge")
        store(node, name, "kept", headers={"Idempotency-Key": f"{name}-kept"})
        until(lambda node=other, name=name: payloads(node, name) == ["kept"])
        # An owner before 0.5.0 has no PATCH.
        with Client(other.url) as client:
            client.subscriptions().edit(name, max_attempts=3)
        config = ask(node, f"/v1/subscriptions/{name}")["config"]
        assert (config["topics"], config["max_attempts"]) == ([name], 3)
        call(node, "DELETE", f"/v1/subscriptions/{name}")
    if has_bucket:
        before = _uploaded_count(cluster)
        call(cluster[-1], "POST", "/store/tiers", {"topic": "jobs", "tier": "cloud"})
        until(lambda: _uploaded_count(cluster) > before)


def _use_transactions_and_schedules(cluster, step, committed):
    """Commit, cancel and schedule through each node, and see the result through the next one.

    ``committed`` has the messages and receipts of earlier steps by key, and gets those of this one.
    """
    for key, (messages, receipts) in committed.items():
        assert [commit(node, messages, key) for node in cluster] == [receipts] * len(cluster)
    for node, other in zip(cluster, [*cluster[1:], cluster[0]], strict=True):
        name = f"atomic-{node.name}-{step}"
        call(node, "PUT", f"/v1/topics/{name}", {"partitions": 4, "dedup_window_s": 3_600})
        call(node, "PUT", f"/v1/subscriptions/{name}", {"topics": [name], "from": "earliest"})
        messages = [{"topic": name, "partition": at, "payload": str(at)} for at in range(4)]
        receipts = commit(node, messages, name)
        committed[name] = messages, receipts
        assert [one["id"] for one in commit(other, messages, name)] == [
            one["id"] for one in receipts
        ]
        assert call(node, "POST", f"/v1/messages/{receipts[0]['id']}:cancel", {})["cancelled"]
        assert sorted(one["payload"] for one in pull(other, 3, name)) == ["1", "2", "3"]
        call(node, "PUT", f"/v1/schedules/{name}", {"topic": name, "every_s": 1, "payload": "tick"})
        assert pull(other, 1, name)[0]["payload"] == "tick"
        for kind in ("schedules", "subscriptions"):
            call(other, "DELETE", f"/v1/{kind}/{name}")


def _uploaded_count(cluster):
    return sum(ask(node, "/v1/tiers")["tiers"][2]["messages"] for node in cluster)


@with_release("0.5.0", "0.4.0", "0.3.0", "0.2.0")
@pytest.mark.parametrize(
    ("count", "has_bucket"),
    [pytest.param(3, False, id="three-nodes"), pytest.param(4, True, id="sharded-with-bucket")],
)
def test_rolling_upgrade_loses_and_duplicates_nothing(release, nodes, tmp_path, count, has_bucket):
    settings = settings_of(tmp_path / "objects") if has_bucket else {}
    for number in range(count):
        port = str(free_port())
        node = nodes.make(f"n{number}", *nodes.all[:1], SPRAWL_KAFKA_PORT=port, **settings)
        node.root = release
        node.spawn()
    cluster = nodes.all
    until_healthy(cluster)
    committed = {}

    with Traffic(cluster) as traffic:
        traffic.wait_for_progress()
        for step, node in enumerate(cluster):
            assert node.stop() == 0
            traffic.wait_for_progress()
            node.root = CURRENT
            node.start()
            until_healthy(cluster)
            traffic.wait_for_progress()
            _administer(cluster, step, has_bucket=has_bucket)
            if release.name != RELEASES["0.2.0"] or node is cluster[-1]:
                _use_transactions_and_schedules(cluster, step, committed)
        finalize(cluster[0])
        until_level(cluster, SUPPORTED_FEATURE_LEVEL)
        traffic.wait_for_progress()
        _use_transactions_and_schedules(cluster, "finalized", committed)
        traffic.finish()
    assert_understood(cluster)


@with_release("0.3.0", "0.2.0")
def test_old_leaders_upload_through_an_upgraded_coordinator(release, nodes, tmp_path):
    settings = settings_of(tmp_path / "objects")
    for number in range(3):
        node = nodes.make(f"n{number}", *nodes.all[:1], **settings)
        node.root = release
        node.spawn()
    cluster = nodes.all
    until_healthy(cluster)
    leader = coordinator(cluster[0])
    *followers, old = sorted(cluster, key=lambda node: node.name == leader)
    for node in followers:
        restart_with(CURRENT, node, cluster)
    restart_with(release, old, cluster)
    assert coordinator(cluster[0]) != old.name

    call(old, "PUT", "/v1/topics/jobs", {"partitions": 32})
    for partition in range(32):
        store(old, "jobs", "job", params={"partition": partition})
    for node in cluster:
        call(node, "POST", "/store/tiers", {"topic": "jobs", "tier": "cloud"})
    query = "SELECT count(DISTINCT partition) FROM messages WHERE topic = 'jobs'"
    until(lambda: _uploaded_count(cluster) and rows_of(tmp_path / "objects", query) == [(32,)])
    until_healthy(cluster)
    run_ctl_of(CURRENT, "tier", "verify", *bucket_options(tmp_path / "objects"))
    assert_understood(cluster)


@with_release("0.3.0", "0.2.0")
def test_both_versions_recognize_a_dead_letter_that_is_already_stored(release, nodes, request):
    """A leader can stop between storing a dead letter and settling its message."""
    for number in range(3):
        node = nodes.make(f"n{number}", *nodes.all[:1])
        node.root = release
        node.spawn()
    cluster = old, _, upgraded = nodes.all
    until_healthy(cluster)
    call(old, "PUT", "/v1/topics/jobs", {"partitions": 32})
    call(old, "PUT", "/v1/subscriptions/work", {"topics": ["jobs"], "from": "latest"})
    restart_with(CURRENT, upgraded, cluster)
    for partition in range(32):
        store(old, "jobs", "job", params={"partition": partition})

    messages = pull(old, 32, "work")
    for message in messages:
        # An ack id contains the subscription id plus the seek count, which ``from`` has set to 1.
        subscription_id = int.from_bytes(urlsafe_b64decode(message["ack_id"])[2:10]) - 1
        is_legacy = request.node.callspec.params["release"] == "0.2.0"
        key = f"{subscription_id:x}/{message['id']}" if is_legacy else idempotency_key(message)
        store(old, "work.dead", "first copy", headers={"Idempotency-Key": key})
    ack_ids = [message["ack_id"] for message in messages]
    call(old, "POST", "/v1/subscriptions/work:term", {"ack_ids": ack_ids})
    until(lambda: call(old, "GET", "/v1/subscriptions/work")["backlog"] == 0)
    assert payloads(old, "work.dead") == 32 * ["first copy"]


@with_release("0.2.0")
@pytest.mark.parametrize("has_new_coordinator", [False, True])
def test_first_subscription_is_created_during_the_upgrade(release, nodes, has_new_coordinator):
    """Version 0.2.0 writes the layout markers only with its first subscription."""
    for number in range(3):
        node = nodes.make(f"n{number}", *nodes.all[:1])
        node.root = release
        node.spawn()
    cluster = nodes.all
    until_healthy(cluster)
    leader = coordinator(cluster[0])
    *followers, last = order = sorted(cluster, key=lambda node: node.name == leader)

    # The first subscriptions are created after the first of these restarts.
    restarts = [(node, CURRENT) for node in order]
    if has_new_coordinator:
        for node in followers:
            restart_with(CURRENT, node, cluster)
        # An upgraded node takes over slot 0 from a node that returns with 0.2.0.
        restarts = [(last, release), (last, CURRENT)]
    names = []
    for step, (restarted, root) in enumerate(restarts):
        restart_with(root, restarted, cluster)
        if step == 0:
            assert (coordinator(cluster[0]) != leader) == has_new_coordinator
        for node in order:
            for number in range(3):
                names.append(name := f"{node.name}-{step}-{number}")
                call(
                    node, "PUT", f"/v1/subscriptions/{name}", {"topics": ["jobs"], "from": "latest"}
                )
        store(restarted, "jobs", f"step {step}", headers={"Idempotency-Key": f"step-{step}"})
        for at, name in enumerate(names):
            messages = pull(cluster[at % 3], 1, name)
            assert [message["payload"] for message in messages] == [f"step {step}"]
            ack_ids = [message["ack_id"] for message in messages]
            call(
                cluster[(at + 1) % 3], "POST", f"/v1/subscriptions/{name}:ack", {"ack_ids": ack_ids}
            )
    for name in names:
        assert call(cluster[0], "GET", f"/v1/subscriptions/{name}")["backlog"] == 0
