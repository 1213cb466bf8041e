"""Real nodes with buckets that are slow, have lifecycle rules, or are read by another engine."""

import ast
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from minio import Minio
from minio.commonconfig import ENABLED, Filter
from minio.lifecycleconfig import Expiration, LifecycleConfig
from minio.lifecycleconfig import Rule as LifecycleRule

from sprawl.cloud.store.location import StoreLocation
from tests.cluster.corruption import read_all
from tests.support.api.tiers import ask, post, tiers
from tests.support.cloud import queries, servers
from tests.support.cloud.s3_proxy import Rule, S3Proxy, stall, status
from tests.support.cloud.tier import settings_of
from tests.support.nodes.process import NodeProcess, StartFailed
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.nodes.sprawlctl import ctl, ctl_tier
from tests.support.polling import until

pytestmark = pytest.mark.long


@pytest.fixture
def minio(tmp_path: Path) -> Iterator[tuple[StoreLocation, Minio, S3Proxy]]:
    with servers.minio(tmp_path / "minio") as place:
        host, port = place.host.rsplit(":", 1)
        client = Minio(place.host, place.access_key, place.secret_key, secure=False)
        client.make_bucket(place.bucket)
        with S3Proxy(host, int(port)) as proxy:
            yield place, client, proxy


def upload(node: NodeProcess, topic: str, *payloads: str) -> None:
    for payload in payloads:
        assert ctl(node, "pub", topic, payload).returncode == 0
    moved = ctl(node, "tier", "move", "--to", "cloud")
    assert moved.returncode == 0, moved.stderr


def doctor(node: NodeProcess) -> tuple[int, dict[str, str]]:
    done = ctl(node, "doctor", "-o", "json")
    return done.returncode, {row["check"]: row["detail"] for row in json.loads(done.stdout)}


def problem_codes(node: NodeProcess) -> set[str]:
    return {one["code"] for one in ask(node, "/v1/cluster?load=true")["problems"]}


@pytest.mark.needs("minio")
def test_a_node_survives_and_reports_a_lifecycle_rule(nodes, minio) -> None:
    place, client, proxy = minio
    rule = LifecycleRule(ENABLED, Filter(prefix=""), "tidy", expiration=Expiration(days=30))
    client.set_bucket_lifecycle(place.bucket, LifecycleConfig([rule]))
    cloud = settings_of(proxy.endpoint, place.bucket, place.access_key, place.secret_key)
    node = nodes.make("n0", **cloud)
    node.start()
    slow = proxy.add(Rule(stall(0.1), count=None))
    upload(node, "jobs", "first")
    prefix = tiers(node)["cloud"]["prefix"]
    (segment,) = client.list_objects(place.bucket, f"{prefix}data/", recursive=True)
    proxy.remove(slow)
    until(lambda: "bucket_rule_harmful" in problem_codes(node))
    exit_status, details = doctor(node)
    assert exit_status == 0 and "'tidy' deletes" in details["bucket_rule_harmful"]

    assert node.stop() == 0
    client.remove_object(place.bucket, f"{prefix}_sprawl/history")
    assert ctl_tier(cloud, "verify").returncode == 0
    node.start()
    assert client.stat_object(place.bucket, f"{prefix}_sprawl/history").size

    archived = Rule(status(403, "InvalidObjectState"), "GET", r".*\.parquet", count=None)
    proxy.add(archived)
    assert httpx.get(f"{node.url}/v1/topics/jobs/messages?from=earliest").status_code == 503
    exit_status, details = doctor(node)
    assert exit_status == 1 and "topic jobs partition" in details["data_archived"]

    proxy.remove(archived)
    client.remove_object(place.bucket, segment.object_name)
    httpx.get(f"{node.url}/v1/topics/jobs/messages?from=earliest")
    exit_status, details = doctor(node)
    assert exit_status == 1 and segment.object_name in details["data_lost"]
    assert "data_archived" not in details


@pytest.mark.needs("duckdb")
def test_the_documented_table_has_each_live_row_once(nodes, tmp_path: Path) -> None:
    cluster = start_sharded(nodes, 4, **queries.settings_of(tmp_path / "objects"))
    node = cluster[0]
    for topic in "kept", "purged", "deleted":
        for number in range(3):
            post(node, "/publish", {"topic": topic, "payload": f"old-{number}"}).raise_for_status()
    upload(node, "kept")
    assert ctl(node, "topic", "purge", "purged", "--yes").returncode == 0
    assert ctl(node, "topic", "delete", "deleted", "--yes").returncode == 0
    upload(cluster[3], "purged", "new")
    (root,) = (tmp_path / "objects" / queries.BUCKET / "sprawl").iterdir()
    # A merge has both its inputs and its outputs in place for a while.
    segment = next(root.glob("data/*/*.parquet"))
    segment.with_name(f"{'f' * 12}0001{'0' * 16}-0001.parquet").write_bytes(segment.read_bytes())

    page = (Path(__file__).parents[2] / "docs/reference/sql.md").read_text()
    (code,) = re.findall(r"(?s)## A consistent table.*?```python\n(.*?)```", page)
    code = code.replace("/srv/objects/sprawl-messages/sprawl/CLUSTER", str(root))

    def counts() -> object:
        done = subprocess.run(
            [sys.executable, "-c", code], capture_output=True, text=True, check=False
        )
        return ast.literal_eval(done.stdout) if done.returncode == 0 else done.stderr

    until(lambda: counts() == [("kept", 3), ("purged", 1)], lambda: str(counts()), interval_s=1)


def test_a_missing_segment_is_reported_at_once_after_a_restart(nodes, tmp_path: Path) -> None:
    node = nodes.start("n0", **queries.settings_of(tmp_path / "objects"))
    upload(node, "jobs", "first")
    until(lambda: not tiers(node)["disk"]["bytes"], "the window is deleted")
    (segment,) = (tmp_path / "objects").rglob("*.parquet")
    segment.unlink()
    assert ask(node, "/v1/topics/jobs/messages?from=earliest")["gaps"]
    assert "data_lost" in problem_codes(node)
    assert node.stop() == 0
    node.start()
    exit_status, details = doctor(node)
    assert exit_status == 1 and segment.name in details["data_lost"]


@pytest.mark.parametrize("count", [1, 4])
def test_an_operator_accepts_a_bucket_whose_objects_have_expired(nodes, tmp_path, count) -> None:
    cloud = queries.settings_of(tmp_path / "objects")
    cluster = [nodes.start("n0", **cloud)] if count == 1 else start_sharded(nodes, count, **cloud)
    upload(cluster[0], "jobs", "expired")
    node = until(lambda: next((one for one in cluster if tiers(one)["cloud"]["segments"]), None))
    options = "--path", str(node.directory), "--bindPort", str(node.bind_port)

    def accept(settings=cloud):
        return ctl_tier(settings, "accept-empty-bucket", *options)

    assert accept().returncode == 1, "the node is running"
    for one in cluster:
        one.kill()
    assert "is not empty" in accept().stderr
    for path in (tmp_path / "objects").rglob("*"):
        if path.is_file():
            path.unlink()
    with pytest.raises(StartFailed, match="tier accept-empty-bucket"):
        node.start()
    assert accept(queries.settings_of(tmp_path / "unmounted")).returncode == 1
    assert not (tmp_path / "unmounted").exists()

    assert accept().returncode == 0
    for one in cluster:
        one.spawn()
    until(node.is_ready)
    if count > 1:
        until_settled(cluster)
    upload(node, "jobs", "new")
    assert list((tmp_path / "objects").rglob("*.parquet"))
    payloads, gaps = read_all(node, "jobs")
    # A replica can still have the first message on its disk.
    assert payloads == ["expired", "new"] or (payloads == ["new"] and gaps[0][0] == 0)
