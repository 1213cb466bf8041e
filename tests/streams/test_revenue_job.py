"""Quix Streams and Flink compute the same revenue as DuckDB while processors and nodes are killed."""

import sys
from contextlib import closing

import pytest
from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment

from examples.streams.flink import Flink
from examples.streams.quix import Quix
from sprawl.client.sync import Client
from tests.streams.pipeline import Output, Pipeline
from tests.support import needs
from tests.support.kafka.brokers import administer, coordinator_of, kafka_cluster, leader_of
from tests.support.programs.child_process import Program, wait_for

pytestmark = [pytest.mark.long, pytest.mark.needs("duckdb"), pytest.mark.timeout(900)]

REVENUE = Output(
    "revenue",
    ("start", "end", "product", "orders", "cents"),
    """
    SELECT o.time_ms // 10000 * 10000 AS start_ms, start_ms + 10000, product,
           count(*), sum(quantity * unit_cents)
    FROM orders AS o ASOF JOIN prices USING (product, time_ms)
    WHERE status = 'paid' AND o.time_ms < getvariable('closed_ms')
    GROUP BY start_ms, product
    """,
)


class SupervisedQuix(Quix):
    """Restarts the job, which can exit when a slow failover makes it lose its partitions."""

    restarts_left = 2

    def check(self):
        try:
            return super().check()
        except RuntimeError:
            if not self.restarts_left:
                raise
            self.restarts_left -= 1
            self.start()
            return True


def assignments(brokers):
    """Return each Quix instance's partitions of the orders topic."""
    (response,) = administer(brokers, lambda admin: admin.describe_consumer_groups(["revenue"]))
    members = response.to_object()["groups"][0]["members"]
    encoded = filter(None, (member["member_assignment"] for member in members))
    decoded = map(ConsumerProtocolMemberAssignment.decode, encoded)
    return sorted(dict(one.assignment).get("orders", []) for one in decoded)


@pytest.fixture
def pipeline(request, tmp_path):
    nodes = getattr(request, "param", 3)
    with kafka_cluster(tmp_path, nodes) as cluster, Client(cluster.urls) as client:
        yield Pipeline(cluster, client, tmp_path, REVENUE)


@pytest.mark.needs("quixstreams")
@pytest.mark.parametrize("pipeline", [1, 3], indirect=True)
def test_quix_recovers_deleted_state_from_the_changelog(pipeline, tmp_path):
    with closing(Quix(tmp_path / "quix", pipeline.cluster.urls)) as quix:
        pipeline.assert_matches_duckdb(quix)
        for topic in ("orders", "prices"):
            pipeline.wait_for_commit("revenue", topic)
        quix.crash()
        pipeline.shop.advance(20)
        pipeline.assert_matches_duckdb(quix)
        # Rebuilding the state from the input would have repeated the first results.
        assert sorted(pipeline.results()) == sorted(pipeline.expected())

        # Crash without waiting for a checkpoint, together with a node.
        pipeline.shop.advance(20)
        node = coordinator_of(pipeline.cluster, "revenue")
        node.kill()
        node.start()
        quix.crash()
        pipeline.shop.advance(20)
        pipeline.assert_matches_duckdb(quix)


@pytest.mark.needs("quixstreams")
def test_a_second_quix_instance_shares_partitions_and_takes_over(pipeline, tmp_path):
    with closing(Quix(tmp_path / "first", pipeline.cluster.urls)) as first:
        pipeline.assert_matches_duckdb(first)
        with closing(Quix(tmp_path / "second", pipeline.cluster.urls)) as second:
            wait_for(
                lambda: assignments(pipeline.brokers) == [[0], [1]], "one partition per instance"
            )
            pipeline.shop.advance(20)
            pipeline.assert_matches_duckdb(first, second)
            first.close()
            pipeline.shop.advance(20)
            pipeline.assert_matches_duckdb(second)


@pytest.mark.needs("quixstreams")
def test_quix_continues_when_its_coordinator_is_killed(pipeline, tmp_path):
    with closing(Quix(tmp_path / "quix", pipeline.cluster.urls)) as quix:
        pipeline.assert_matches_duckdb(quix)
        pipeline.shop.advance(20)
        coordinator_of(pipeline.cluster, "revenue").kill()
        pipeline.shop.advance(20)
        pipeline.assert_matches_duckdb(quix)
        pipeline.wait_for_commit("revenue", "orders")


@pytest.mark.needs("quixstreams")
def test_quix_publishes_each_result_exactly_once(pipeline, tmp_path):
    with closing(SupervisedQuix(tmp_path / "quix", pipeline.cluster.urls, "exactly-once")) as quix:
        pipeline.assert_matches_duckdb(quix)
        assert pipeline.crash_during_transaction(quix, quix.crash).startswith("revenue-")
        pipeline.kill_coordinator_during_transaction(quix)
        pipeline.wait_for_commit("revenue", "orders")
        pipeline.assert_exactly_once()


@pytest.mark.needs("flink")
def test_flink_publishes_each_result_exactly_once(pipeline, tmp_path):
    with closing(Flink(tmp_path / "flink", needs.flink(), pipeline.brokers)) as flink:
        pipeline.assert_matches_duckdb(flink)
        pipeline.wait_for_commit("revenue-flink", "orders")
        pipeline.crash_during_transaction(flink, flink.crash)
        wait_for(lambda: flink.checkpoints()["restored"], "a restored checkpoint")

        pipeline.shop.advance(20)
        node = leader_of(pipeline.cluster, "orders", 0)
        node.kill()
        pipeline.shop.advance(20)
        pipeline.assert_matches_duckdb(flink)
        node.start()

        pipeline.kill_coordinator_during_transaction(flink)
        pipeline.wait_for_commit("revenue-flink", "orders")
        pipeline.assert_exactly_once()


@pytest.mark.needs("quixstreams")
def test_demo_prints_results_before_and_after_the_crash(tmp_path):
    with Program(sys.executable, "-m", "examples.streams.demo", tmp_path) as demo:
        lines = [line for line in demo.finish() if not line.endswith(b"(repeated)")]
    before, after = b"\n".join(lines).split(b"Killing the processor")
    assert (before.count(b'"cents"'), after.count(b'"cents"')) == (6, 12)
