"""``sprawlctl backup create`` works between this version and 0.2.0, which has backup format 1."""

import json
from contextlib import closing

import pytest

from sprawl._native import encode_batch
from tests.compat.builds import with_release
from tests.compat.cases import call, pull
from tests.compat.versions import CURRENT, run_ctl_of
from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.calls import payloads, store
from tests.support.api.dead_letters import listed
from tests.support.api.queues import Queue
from tests.support.api.upgrades import finalize
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1_800),
    pytest.mark.needs("older-revision"),
    with_release("0.2.0"),
]

_TOPICS = [f"jobs-{number}" for number in range(8)]


def _backup_command(root, *words, status=0):
    """Run the ``sprawlctl backup`` of a source tree, and return its error output."""
    return run_ctl_of(root, "backup", *words, status=status).stderr


@pytest.mark.parametrize("versions", ["old", "new", "old old new"])
def test_either_sprawlctl_backs_up_either_version(release, tmp_path, versions):
    with closing(Nodes(tmp_path)) as nodes:
        for number, version in enumerate(versions.split()):
            node = nodes.make(f"n{number}", *nodes.all[:1])
            node.root = release if version == "old" else CURRENT
            node.program = "sprawl" if version == "old" else "unfinalized"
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
        _backup_command(release, "create", tmp_path / "by-old", "-n", cluster[-1].url)
        nodes.close()

        is_old_format = json.loads((tmp_path / "by-new/backup.json").read_text())["format"] == 1
        assert is_old_format == (versions == "old")
        words = ("restore", tmp_path / "by-new", "--path", tmp_path / "downgraded")
        errors = _backup_command(release, *words, status=0 if is_old_format else 1)
        assert is_old_format or f"backup format {3 if versions == 'new' else 2}" in errors

        for name in ("by-new", "by-old"):
            restored = restore_and_start(nodes.make(f"from-{name}"), tmp_path / name)
            for topic in _TOPICS:
                path, key = f"/v1/topics/{topic}/messages", {"Idempotency-Key": topic}
                assert call(restored, "POST", path, content=topic, headers=key)["duplicate"]
                assert payloads(restored, topic) == [topic]
            pending = {message["payload"] for message in pull(restored, len(_TOPICS) - 1)}
            assert pending == set(_TOPICS) - {acked["payload"]}
            assert restored.stop() == 0


def test_old_sprawlctl_gets_entries_it_can_read_or_a_clear_error(release, tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        node = nodes.make("new")
        node.program = "unfinalized"
        node.start()
        # A binary batch gets envelope flags, which 0.2.0 rejects.
        batch = encode_batch([(None, b"flagged", None, 0)])
        headers = {"Content-Type": "application/x-sprawl-batch"}
        call(node, "POST", "/v1/topics/t/messages", content=batch, headers=headers)
        _backup_command(release, "create", tmp_path / "backup", "-n", node.url)
        restored = restore_and_start(nodes.make("restored"), tmp_path / "backup")
        assert payloads(restored, "t") == ["flagged"]

        # The headers that a dead letter gains make it an extended batch.
        queue = Queue(node, "wide")
        queue.publish("job", headers={f"h{at}": "v" for at in range(64)})
        queue.respond("term", queue.take(1))
        until(lambda: listed(queue))
        errors = _backup_command(release, "create", tmp_path / "failed", "-n", node.url, status=1)
        assert "with sprawlctl 0.3.0 or later" in errors
        assert not (tmp_path / "failed").exists()

        finalize(node)
        errors = _backup_command(release, "create", tmp_path / "failed", "-n", node.url, status=1)
        assert "this sprawlctl is too old" in errors
