"""Nodes start through gateway errors, and warn about a store without conditional writes."""

import json

import pytest

from sprawl.cli.ctl.app import main
from sprawl.cloud.stats import NON_ATOMIC_FENCING
from tests.support.api.calls import ask, payloads, store
from tests.support.cloud import servers
from tests.support.cloud.s3_proxy import Rule, S3Proxy, condition_ignored, status
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.needs("minio"), pytest.mark.timeout(600)]


def cloud_tier(node):
    return ask(node, "/v1/tiers")["tiers"][-1]


@pytest.mark.parametrize(("count", "is_atomic"), [(1, True), (1, False), (4, False)])
@pytest.mark.no_failover
def test_fencing_is_reported_as_atomic_or_not(nodes, tmp_path, capsys, count, is_atomic):
    with servers.minio(tmp_path / "minio") as place:
        host, port = place.host.split(":")
        with S3Proxy(host, int(port)) as proxy:
            faults = [proxy.add(Rule(status(520), method=verb)) for verb in ("GET", "PUT", "HEAD")]
            conflict = status(409, "ConditionalRequestConflict")
            faults += [proxy.add(Rule(conflict, "PUT", path)) for path in (".*/history", ".*/0+")]
            if not is_atomic:
                proxy.add(Rule(condition_ignored, method="PUT", count=None))
            cluster = start_sharded(
                nodes,
                count,
                SPRAWL_STORAGE_CLOUD_ENABLED="true",
                SPRAWL_S3_ENDPOINT=proxy.endpoint,
                SPRAWL_S3_ACCESS_KEY=place.access_key,
                SPRAWL_S3_SECRET_KEY=place.secret_key,
            )
            last = cluster[-1]
            store(last, "orders", "hello")
            until(lambda: all(cloud_tier(node)["atomic_fencing"] is is_atomic for node in cluster))
            until(lambda: main(["tier", "move", "orders", "--to", "cloud", "-n", last.url]) == 0)
            until(lambda: any(cloud_tier(node)["segments"] for node in cluster), timeout_s=180)
            assert payloads(last, "orders") == ["hello"]
            assert all(rule.hits for rule in faults)

            warnings = 0 if is_atomic else 1
            assert last.log.read_text().count(NON_ATOMIC_FENCING) == warnings
            assert main(["tier", "status", "-n", last.url]) == 0
            assert capsys.readouterr().out.count("fencing is not atomic") == warnings
            until(lambda: main(["doctor", "-n", last.url, "-o", "json"]) == 0)
            capsys.readouterr()
            main(["doctor", "-n", last.url, "-o", "json"])
            rows = json.loads(capsys.readouterr().out)
            assert [r["status"] for r in rows if r["check"] == "fencing"] == ["warning"] * warnings
