"""An earlier sprawlctl reads the objects that this release uploads."""

import json
import os
import subprocess
import sys
from contextlib import closing

import pytest

from tests.cluster.backup_workload import bucket_options
from tests.cluster.uploads import move, request_move
from tests.compat.builds import with_release
from tests.compat.deployment import create_unfinalized
from tests.support.api.calls import call, payloads, store
from tests.support.api.transactions import commit
from tests.support.cloud.compacted_topic import upload
from tests.support.cloud.queries import settings_of
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import until_settled
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]


def run_old_sprawlctl(release, *arguments):
    command = sys.executable, "-m", "sprawl.cli.ctl", *arguments
    variables = os.environ | {"PYTHONPATH": str(release)}
    return subprocess.check_output(command, cwd=release, env=variables, text=True)


@with_release("0.3.0")
def test_old_sprawlctl_verifies_during_an_upgrade_and_backs_up_afterwards(release, tmp_path):
    objects, backup = tmp_path / "objects", tmp_path / "backup"

    def upgrade_and_upload(*upgraded):
        for node in upgraded:
            assert node.stop() == 0
            node.root = current
            node.start()
            until_settled(nodes.all)
        messages = [{"topic": "state", "partition": at, "payload": "value"} for at in range(32)]
        commit(first, messages, upgraded[0].name)
        upload(*nodes.all)

    with closing(Nodes(tmp_path)) as nodes:
        for number in range(3):
            node = nodes.make(f"n{number}", *nodes.all[:1], **settings_of(objects))
            current, node.root = node.root, release
            node.spawn()
        until_settled(nodes.all)
        first, second, last = nodes.all
        call(first, "PUT", "topics/state", partitions=32)

        upgrade_and_upload(first, second)
        run_old_sprawlctl(release, "tier", "verify", *bucket_options(objects))
        upgrade_and_upload(last)
        run_old_sprawlctl(release, "backup", "create", backup, "-n", first.url)
        assert list(backup.rglob("*.parquet"))


@pytest.mark.needs("duckdb")
@with_release("0.3.0")
def test_old_sprawlctl_queries_and_restores_an_upload_with_a_transaction_index(release, tmp_path):
    objects = tmp_path / "objects"
    options = *bucket_options(objects), "-o", "json"
    with closing(Nodes(tmp_path)) as nodes:
        # The tools read a topics object only if the metadata object does not cover its build.
        node = nodes.make("first", **settings_of(objects))
        node.program = "stalled-commit"
        create_unfinalized(node)
        node.start()
        store(node, "a", "plain")
        move(node, objects, 1)
        commit(node, [{"topic": "a", "payload": "transactional"}], "key")
        builds = "*/sprawl/*/_sprawl/topics/*/*"
        until(lambda: request_move(node) and len(list(objects.glob(builds))) == 2)
        node.kill()

        query = "select count(*) as n from messages"
        rows = run_old_sprawlctl(release, "tier", "query", query, *options)
        assert json.loads(rows) == [{"n": 2}]
        assert json.loads(ctl_tier(settings_of(objects), "verify").stdout)["topics"] == 1
        node = nodes.make("restored", **settings_of(objects))
        target = "--path", node.directory, "--node-id", node.name, f"--bindPort={node.bind_port}"
        run_old_sprawlctl(release, "tier", "restore", *target, *options)
        node.start()
        assert payloads(node, "a") == ["plain", "transactional"]
