"""Today's ``sprawlctl`` finalizes a node of the previous release, and today's client works with it."""

from contextlib import closing

import pytest

from sprawl.client.sync import Client
from sprawl.common.features import BASE_FEATURE_LEVEL
from tests.compat.builds import with_release
from tests.compat.versions import CURRENT, PREVIOUS, run_ctl_of
from tests.support.api.dry_runs import observe, prepare, unchanged
from tests.support.nodes.cluster import Nodes
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]


@with_release(PREVIOUS)
def test_finalization_dry_runs_and_a_subscription(release, tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        node = nodes.make("old")
        node.root, node.program = release, "unfinalized"
        node.start()
        with Client(node.url) as client:
            assert client.get("/v1/cluster")["upgrade"] == "pending"
            run_ctl_of(CURRENT, "cluster", "upgrade", "--yes", "-n", node.url)
            assert client.get("/v1/cluster")["feature_level"] == BASE_FEATURE_LEVEL

            dry_runs = prepare(client, "jobs")
            until(lambda: observe(client, "jobs") == unchanged("jobs"))
            for dry_run in dry_runs.values():
                dry_run()
            shown = run_ctl_of(CURRENT, "topic", "delete", "jobs", "--dry-run", "-n", node.url)
            assert "Effects:\n" in shown.stdout
            assert observe(client, "jobs") == unchanged("jobs")

            with client.subscription("mail", topics=["mail"]) as jobs:
                client.publish("mail", "job")
                job = next(jobs)
                assert (job.topic, job.data) == ("mail", b"job") and job.ack()
