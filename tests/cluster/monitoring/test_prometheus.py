"""The shipped alert rules and dashboard, checked with promtool and a real Prometheus."""

import json
import re
import subprocess
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from tests.cluster.monitoring.conftest import call, settle, start_cluster
from tests.support import needs
from tests.support.api.calls import store
from tests.support.cloud.tier import settings_of
from tests.support.polling import until
from tests.support.ports import free_port

FOLDER = Path(__file__).parents[3] / "deploy/monitoring"
RULES = FOLDER / "alerts.yml"


@pytest.mark.long
@pytest.mark.needs("promtool")
def test_every_alert_passes_its_rule_test():
    tests = FOLDER / "alerts_test.yml"
    subprocess.run([needs.promtool(), "test", "rules", tests], check=True, timeout=120)
    tested = set(re.findall(r'alertname="(\w+)"', tests.read_text()))
    assert tested == set(re.findall(r"alert: (\w+)", RULES.read_text()))


@contextmanager
def prometheus(folder, cluster):
    """Run a Prometheus that scrapes the cluster, and yield a function that calls its API."""
    targets = [f"127.0.0.1:{node._health_port}" for node in cluster]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [{"job_name": "sprawl", "static_configs": [{"targets": targets}]}],
    }
    (folder / "prometheus.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{free_port()}"

    def api(path, **params):
        try:
            response = httpx.get(f"http://{address}/api/v1/{path}", params=params, timeout=60)
        except httpx.ConnectError:
            return {}
        assert response.status_code in (200, 503), response.text
        return response.json()["data"] if response.is_success else {}

    command = [
        needs.prometheus(),
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/tsdb",
        f"--web.listen-address={address}",
    ]
    with subprocess.Popen(command) as process:
        try:
            yield api
        finally:
            process.kill()


@pytest.mark.long
@pytest.mark.needs("prometheus")
def test_dashboard_queries_return_data_and_a_dead_node_raises_alerts(nodes, tmp_path):
    cluster = start_cluster(nodes, *[settings_of(f"file://{tmp_path}/objects", "metrics")] * 3)
    call(cluster[0], "PUT", "/v1/subscriptions/work", json={"topics": ["jobs"]})
    call(cluster[0], "PUT", "/offsets/jobs/readers", json={"offset": 0})
    panels = json.loads((FOLDER / "dashboard.json").read_text())["panels"]
    with prometheus(tmp_path, cluster) as api:

        def has_data(target):
            # One job is finished, and one more stays due.
            store(cluster[0], "jobs", "x")
            store(cluster[0], "jobs", "x")
            settle(cluster[0], "work", "ack")
            query = target["expr"].replace("$job", "sprawl").replace("$__rate_interval", "1m")
            wanted = {
                label: {"topic": "jobs", "subscription": "work", "group": "readers"}.get(
                    label, ".+"
                )
                for label in re.findall(r"{{(\w+)}}", target["legendFormat"])
            }
            return any(
                all(re.fullmatch(value, row["metric"][label]) for label, value in wanted.items())
                for row in api("query", query=query).get("result", ())
                if row["value"][1] != "NaN"
            )

        def alerts():
            return {alert["labels"]["alertname"] for alert in api("alerts")["alerts"]}

        for panel in panels:
            until(lambda panel=panel: all(map(has_data, panel["targets"])))
        used = re.findall(r"(sprawl_\w+?)(?:_total|_bucket|_sum|_count)?\b", RULES.read_text())
        # This one exists only while a disk fills. test_capacity.py covers it.
        assert set(used) - {"sprawl_disk_time_to_full_seconds"} <= api("metadata").keys()
        of_outage = {"SprawlNodeDown", "SprawlMemberUnavailable", "SprawlUnderReplicatedSlots"}
        until(lambda: not alerts() & of_outage)
        cluster[-1].kill()
        until(lambda: alerts() >= of_outage)
