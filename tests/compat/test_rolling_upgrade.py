"""A cluster of the previous release is upgraded one node at a time, as docs/upgrading.md says."""

import pytest

from sprawl.client.sync import Client
from sprawl.common.features import SUPPORTED_FEATURE_LEVEL
from tests.compat.builds import with_release
from tests.compat.cases import call, pull
from tests.compat.traffic import Traffic
from tests.compat.versions import (
    CURRENT,
    PREVIOUS,
    ReleaseNodes,
    assert_understood,
    until_healthy,
)
from tests.support.api.calls import ask, payloads, store
from tests.support.api.transactions import commit
from tests.support.api.upgrades import finalize, until_level
from tests.support.cloud.queries import settings_of
from tests.support.nodes.cluster import close_and_report
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]


@pytest.fixture
def nodes(tmp_path, release):
    yield from close_and_report(ReleaseNodes(tmp_path, release), tmp_path)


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


@with_release(PREVIOUS)
@pytest.mark.parametrize(
    ("count", "has_bucket"),
    [pytest.param(3, False, id="three-nodes"), pytest.param(4, True, id="sharded-with-bucket")],
)
def test_rolling_upgrade_loses_and_duplicates_nothing(nodes, tmp_path, count, has_bucket):
    settings = settings_of(tmp_path / "objects") if has_bucket else {}
    for number in range(count):
        nodes.make(f"n{number}", *nodes.all[:1], **settings).spawn()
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
            _use_transactions_and_schedules(cluster, step, committed)
        finalize(cluster[0])
        until_level(cluster, SUPPORTED_FEATURE_LEVEL)
        traffic.wait_for_progress()
        _use_transactions_and_schedules(cluster, "finalized", committed)
        traffic.finish()
    assert_understood(cluster)
