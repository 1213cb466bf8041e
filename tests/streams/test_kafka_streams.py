"""Kafka Streams with ``exactly_once_v2`` matches DuckDB while it and the nodes restart."""

import re

import httpx
import pytest

from sprawl.client.sync import Client
from sprawl.security.auth_file import add_password, create_token
from sprawl.security.principal import Principal
from sprawl.testing import Cluster
from tests.streams.pipeline import Output, Pipeline, start_running_totals
from tests.support.kafka.brokers import kafka_cluster
from tests.support.kafka.scram import java_properties
from tests.support.ports import free_ports
from tests.support.programs.child_process import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("duckdb", "kafka-streams"),
    pytest.mark.timeout(900),
]

# The rights that docs/kafka.md recommends.
JOB_USER = Principal(
    "totals",
    read=("orders", "totals-*"),
    publish=("totals", "totals-*"),
    manage=("totals-*",),
    subscriptions=("totals", "totals-*"),
)
TOTALS = Output(
    "totals",
    ("name", "total"),
    """
    WITH paid AS (FROM orders WHERE status = 'paid')
    SELECT product, sum(quantity) OVER (PARTITION BY product ORDER BY position) FROM paid
    UNION ALL
    SELECT quantity::VARCHAR, row_number() OVER (PARTITION BY quantity) FROM paid
    """,
)


def test_kafka_streams_publishes_each_total_exactly_once(tmp_path):
    # With four nodes, none stores every slot.
    with kafka_cluster(tmp_path, 4) as cluster, Client(cluster.urls) as client:
        pipeline = Pipeline(cluster, client, tmp_path, TOTALS)
        with start_running_totals(tmp_path, pipeline.brokers) as job:

            def crash():
                job.close()
                job.start()

            pipeline.assert_matches_duckdb(job)
            pipeline.crash_during_transaction(job, crash)
            pipeline.kill_coordinator_during_transaction(job)
            pipeline.wait_for_commit("totals", "orders")
            pipeline.assert_exactly_once()


def add_listeners(cluster):
    """Add two listeners and return their brokers. A SASL client cannot use the first one."""
    addresses = [[f"127.0.0.1:{port}" for port in free_ports(2)] for _ in cluster.nodes]
    for node, (checks, apps) in zip(cluster.nodes, addresses, strict=True):
        node.settings |= {
            "kafkaListeners": f"CHECKS://{checks},APPS://{apps}",
            "kafkaListenerProtocols": "CHECKS:PLAINTEXT,APPS:SASL_PLAINTEXT",
            "kafkaAnonymousListeners": "CHECKS",
        }
    return map(",".join, zip(*addresses, strict=True))


def wait_until_replicated(cluster, token):
    def is_replicated(url):
        headers = {"Authorization": f"Bearer {token}"}
        slots = httpx.get(f"{url}/health?detailed=true", headers=headers, timeout=60).json()[
            "slots"
        ]
        return not (slots["under_replicated"] or slots["leaderless"])

    wait_for(lambda: all(map(is_replicated, cluster.urls)), "three replicas of every slot")


def test_kafka_streams_runs_over_scram_without_admin_rights_through_a_rolling_restart(tmp_path):
    token = create_token(auth := tmp_path / "auth", Principal("root", admin=True))
    # The test's own clients use the anonymous listener.
    create_token(auth, Principal("ANONYMOUS", admin=True))
    add_password(auth, JOB_USER, "hunter2")
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text("s" * 32)
    cluster = Cluster(tmp_path, 4, authFile=auth, clusterSecretFile=secret)
    checks, apps = add_listeners(cluster)
    properties = java_properties("totals", "hunter2") + "repartition.purge.interval.ms=1000"
    with cluster, Client(cluster.urls, token=token) as client:
        pipeline = Pipeline(cluster, client, tmp_path, TOTALS, checks)
        with start_running_totals(tmp_path, apps, properties) as job:
            pipeline.assert_matches_duckdb(job)
            for node in cluster.nodes:
                wait_until_replicated(cluster, token)
                pipeline.advance_until_results_are_uncommitted(job)
                node.stop()
                pipeline.shop.advance(10)
                node.start()
                pipeline.assert_matches_duckdb(job)
            pipeline.wait_for_commit("totals", "orders")
            pipeline.assert_exactly_once()
        logs = "".join(node.log for node in cluster.nodes)
    assert set(re.findall(r"action=(\w+) outcome=ok user=totals ", logs)) >= {
        "put_topic",
        "purge_topic",
    }
    assert re.findall(r".*(?:outcome=denied|Traceback|hunter2).*", logs) == []
