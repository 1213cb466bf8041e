"""A release without previews never applies a dry run of today's client."""

import json
from contextlib import closing

import pytest

from sprawl.client.sync import Client
from sprawl.errors import InvalidRequest
from tests.compat.builds import with_release
from tests.support.api.dry_runs import observe, prepare, unchanged
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]


@with_release("0.5.0")
def test_an_older_node_applies_no_dry_run(release, tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        node = nodes.make("old")
        node.root = release
        node.start()
        with Client(node.url) as client:
            dry_runs = prepare(client, "jobs")
            until(lambda: observe(client, "jobs") == unchanged("jobs"))
            assert dry_runs.pop("edit")().config.topics == ["jobs"]
            for dry_run in dry_runs.values():
                with pytest.raises(InvalidRequest, match="dry_run"):
                    dry_run()
            assert observe(client, "jobs") == unchanged("jobs")
            assert client.topics().delete("jobs") is None


@with_release("0.5.0")
def test_sprawlctl_describes_the_removal_of_an_older_node(release, tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        node = nodes.make("old")
        node.root = release
        node.start()
        shown = ctl(node, "cluster", "remove", "old", "--force", "--dry-run").stdout
        assert "old is the only replica of 4096 slots" in shown
        assert "make sure that old is stopped" in shown
        assert "is not a member" in ctl(node, "cluster", "remove", "typo", "--dry-run").stderr
        loss = ctl(node, "cluster", "accept-data-loss", "--dry-run", "-o", "json")
        assert json.loads(loss.stdout)["effects"] == []
