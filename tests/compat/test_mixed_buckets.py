"""An earlier sprawlctl verifies and backs up the segments that this release uploads."""

import os
import subprocess
import sys
from contextlib import closing

import pytest

from tests.cluster.backup_workload import bucket_options
from tests.compat.builds import with_release
from tests.support.api.calls import call
from tests.support.api.transactions import commit
from tests.support.cloud.compacted_topic import upload
from tests.support.cloud.queries import settings_of
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import until_settled

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]


@with_release("0.3.0")
def test_old_sprawlctl_verifies_during_an_upgrade_and_backs_up_afterwards(release, tmp_path):
    objects, backup = tmp_path / "objects", tmp_path / "backup"

    def run_old_sprawlctl(*arguments):
        command = sys.executable, "-m", "sprawl.cli.ctl", *arguments
        variables = os.environ | {"PYTHONPATH": str(release)}
        subprocess.run(command, cwd=release, env=variables, check=True)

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
        run_old_sprawlctl("tier", "verify", *bucket_options(objects))
        upgrade_and_upload(last)
        run_old_sprawlctl("backup", "create", backup, "-n", first.url)
        assert list(backup.rglob("*.parquet"))
