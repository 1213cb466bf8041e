"""Capacity estimates through HTTP, ``sprawlctl``, metrics and ``doctor``."""

import shlex

import httpx
import pytest

from sprawl.cli.ctl.app import main
from sprawl.security.rules import hash_token
from tests.cluster.monitoring.conftest import call, values
from tests.support.api.calls import ask, store
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

pytestmark = pytest.mark.long

SMALL_DISK = {"SPRAWL_STORAGE_DISK_MAX_SIZE": "128MiB", "SPRAWL_ENABLE_AI": "true"}
MESSAGE = "x" * 200_000


def publish_until(node, condition, **options):
    def attempt():
        store(node, "events", MESSAGE, **options)
        return condition()

    return until(attempt, timeout_s=180, interval_s=0.5)


@pytest.mark.no_failover
@pytest.mark.parametrize("count", [1, 4])
def test_following_the_retention_advice_clears_a_filling_disk(nodes, capsys, count):
    cluster = (
        start_sharded(nodes, count, **SMALL_DISK)
        if count > 1
        else [nodes.start("n0", **SMALL_DISK)]
    )
    first, last = cluster[0], cluster[-1]
    call(first, "PUT", "/v1/topics/events", json={"partitions": 1})

    def warned_nodes():
        return {
            p["node_id"] for p in ask(last, "/health")["problems"] if p["code"] == "disk_filling"
        }

    publish_until(first, lambda: len(warned_nodes()) == min(count, 3))

    def doctor_only_warns():
        status = main(["doctor", "-n", last.url])
        return "rejects publishes in about" in capsys.readouterr().out and status == 0

    publish_until(first, doctor_only_warns)
    assert len(values(cluster, "disk_time_to_full_seconds")) == min(count, 3)

    report, grown = ask(last, "/v1/capacity"), ask(last, "/v1/capacity?growth=10")
    assert (len(report["nodes"]), report["recommended_nodes"], report["missing"]) == (
        count,
        count,
        {},
    )
    assert [topic["name"] for topic in report["topics"]] == ["events"]
    now, later = (
        next(r for r in one["resources"] if r["resource"] == "disk") for one in (report, grown)
    )
    assert later["full_in_s"]["value"] < now["full_in_s"]["value"] / 5

    assert main(["capacity", "--growth", "1.5", "-n", last.url]) == 0
    output = capsys.readouterr().out
    command = next(line for line in output.splitlines() if "--retention-bytes" in line)
    assert main([*shlex.split(command.partition("sprawlctl")[2]), "-n", last.url]) == 0
    publish_until(first, lambda: not warned_nodes())
    assert values(cluster, "disk_time_to_full_seconds") == []

    if count > 1:
        first.kill()
        report = ask(last, "/v1/capacity?growth=100")
        assert (list(report["missing"]), report["recommended_nodes"]) == (["n0"], count)


def test_an_idle_node_reports_no_cpu_limit(nodes, capsys):
    node = nodes.start("n0", SPRAWL_ENABLE_AI="true")
    store(node, "events", "one")
    until(lambda: ask(node, "/v1/capacity")["observed_s"] >= 20, interval_s=2)
    report = ask(node, "/v1/capacity?growth=100")
    assert (report["saturation_per_s"], report["recommended_nodes"]) == (None, 1)
    assert main(["capacity", "-n", node.url]) == 0
    assert "too light to tell" in capsys.readouterr().out


def test_growth_must_be_a_factor(cluster):
    for growth in ("0", "101", "nan", "3x", ""):
        response = httpx.get(f"{cluster[0].url}/v1/capacity?growth={growth}", timeout=60)
        assert response.json()["code"] == "invalid_parameter"


def test_topics_are_named_only_to_callers_who_may_describe_them(nodes, tmp_path):
    rules = tmp_path / "auth.conf"
    rules.write_text(
        "".join(
            f"token {right} {right} sha256={hash_token(f'sprawl_{right}')}\n"
            for right in ("admin", "monitor")
        )
    )
    node = nodes.start("n0", SPRAWL_AUTH_FILE=str(rules), **SMALL_DISK)
    admin, monitor = ({"Authorization": f"Bearer sprawl_{right}"} for right in ("admin", "monitor"))
    publish_until(node, lambda: ask(node, "/v1/capacity", headers=admin)["advice"], headers=admin)
    assert "events" in str(ask(node, "/v1/capacity", headers=admin))
    report = ask(node, "/v1/capacity", headers=monitor)
    assert "events" not in str(report)
    assert [one["action"] for one in report["advice"]] == ["add_disk"]
