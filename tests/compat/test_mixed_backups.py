"""``sprawlctl backup create`` works between this version and the previous release."""

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.compat.cases import RELEASES, call, pull
from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.calls import payloads, store
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import make_node, until_settled

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]

_ROOT = Path(__file__).resolve().parents[2]
_TOPICS = [f"jobs-{number}" for number in range(8)]


@pytest.fixture(scope="module")
def release():
    command = [str(_ROOT / "scripts/older.sh"), RELEASES["0.2.0"]]
    return Path(subprocess.check_output(command, text=True).strip())


def _create_with(root, node, backup):
    command = [sys.executable, "-m", "sprawl.cli.ctl", "backup", "create", backup, "-n", node.url]
    subprocess.run(command, cwd=root, env=os.environ | {"PYTHONPATH": str(root)}, check=True)


@pytest.mark.parametrize("versions", ["old", "new", "old old new"])
def test_either_sprawlctl_backs_up_either_version(release, tmp_path, versions):
    with closing(Nodes(tmp_path)) as nodes:
        for number, version in enumerate(versions.split()):
            node = make_node(nodes, f"n{number}", *nodes.all[:1])
            node.root = release if version == "old" else _ROOT
            node.start()
        cluster = list(nodes.all)
        if len(cluster) > 1:
            until_settled(cluster)
        for topic in _TOPICS:
            store(node, topic, topic, headers={"Idempotency-Key": topic})
        call(node, "PUT", "/v1/subscriptions/work", {"topics": _TOPICS, "from": "earliest"})
        (acked,) = pull(node, 1)
        call(node, "POST", "/v1/subscriptions/work:ack", {"ack_ids": [acked["ack_id"]]})

        create_backup(cluster[0], tmp_path / "by-new")
        _create_with(release, cluster[-1], tmp_path / "by-old")
        nodes.close()

        for name in ("by-new", "by-old"):
            restored = restore_and_start(make_node(nodes, f"from-{name}"), tmp_path / name)
            for topic in _TOPICS:
                path, key = f"/v1/topics/{topic}/messages", {"Idempotency-Key": topic}
                assert call(restored, "POST", path, content=topic, headers=key)["duplicate"]
                assert payloads(restored, topic) == [topic]
            pending = {message["payload"] for message in pull(restored, len(_TOPICS) - 1)}
            assert pending == set(_TOPICS) - {acked["payload"]}
            assert restored.stop() == 0
