"""``sprawlctl backup create`` works between this version and the previous release."""

from contextlib import closing

import pytest

from sprawl.common.features import BASE_FEATURE_LEVEL
from sprawl.node.data.identity import read_identity
from tests.compat.builds import with_release
from tests.compat.cases import call, pull
from tests.compat.versions import CURRENT, PREVIOUS, run_ctl_of
from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.calls import payloads, store
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import until_settled

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1_800),
    pytest.mark.needs("older-revision"),
    with_release(PREVIOUS),
]

_TOPICS = [f"jobs-{number}" for number in range(8)]


@pytest.mark.parametrize("versions", ["old", "new", "old old new"])
def test_either_sprawlctl_backs_up_either_version(release, tmp_path, versions):
    with closing(Nodes(tmp_path)) as nodes:
        for number, version in enumerate(versions.split()):
            node = nodes.make(f"n{number}", *nodes.all[:1])
            node.root = release if version == "old" else CURRENT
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
        run_ctl_of(release, "backup", "create", tmp_path / "by-old", "-n", cluster[-1].url)
        nodes.close()

        downgraded = tmp_path / "downgraded"
        restore = "backup", "restore", tmp_path / "by-new", "--path", downgraded, "--take-over"
        if versions == "new":
            # A new cluster starts at this version's feature level.
            assert "is too new" in run_ctl_of(release, *restore, status=1).stderr
        else:
            run_ctl_of(release, *restore)
            assert read_identity(downgraded).created_level == BASE_FEATURE_LEVEL

        for name in ("by-new", "by-old"):
            restored = restore_and_start(nodes.make(f"from-{name}"), tmp_path / name)
            for topic in _TOPICS:
                path, key = f"/v1/topics/{topic}/messages", {"Idempotency-Key": topic}
                assert call(restored, "POST", path, content=topic, headers=key)["duplicate"]
                assert payloads(restored, topic) == [topic]
            pending = {message["payload"] for message in pull(restored, len(_TOPICS) - 1)}
            assert pending == set(_TOPICS) - {acked["payload"]}
            assert restored.stop() == 0
