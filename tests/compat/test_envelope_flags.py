"""0.2.0 rejects a log entry that has flags, so none exists while such a node can be a member."""

from contextlib import closing
from pathlib import Path

import httpx
import pytest

from tests.compat.builds import with_release
from tests.support.api.calls import ask, payloads
from tests.support.kafka.extended_records import produce
from tests.support.kafka.nodes import KafkaNodes, http
from tests.support.kafka.wire import batch
from tests.support.nodes.cluster import until_both_replicate
from tests.support.polling import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1_800),
    pytest.mark.needs("older-revision"),
    with_release("0.2.0"),
]

_ROOT = Path(__file__).resolve().parents[2]
_ENVELOPE_BYTES, _FLAGS_AT, _PLAIN = 64, 22, 1
# The leader changes only the bytes before this position of a batch.
_MAGIC_AT = 16


def _stored_flags(node, produced):
    """Return the flags of every copy of a produced batch in a node's log directory."""
    flags = set()
    for path in (node.directory / "log").rglob("*"):
        data = path.read_bytes() if path.is_file() else b""
        if (found := data.find(produced[_MAGIC_AT:])) >= 0:
            at = found - _MAGIC_AT - _ENVELOPE_BYTES + _FLAGS_AT
            flags.add(int.from_bytes(data[at : at + 2], "little"))
    return flags


def _assert_cannot_join(nodes, release, seed):
    members = len(ask(seed, "/v1/cluster")["members"])
    late = nodes.make("late", seed)
    late.root = release
    late.spawn()
    until(lambda: "the node supports only 8" in late.log.read_text())
    assert len(ask(seed, "/v1/cluster")["members"]) == members


def test_flags_start_when_the_last_member_is_upgraded(release, tmp_path):
    with closing(KafkaNodes(tmp_path)) as nodes:
        first = nodes.make("first")
        second = nodes.make("second", first)
        for node in (first, second):
            node.root = release
            node.start()
        until_both_replicate((first, second))
        # Each restart moves leadership to the other node, so the upgraded one ends up as the leader.
        for node, root in ((first, _ROOT), (second, release)):
            assert node.stop() == 0
            node.root = root
            node.start()
            until_both_replicate((first, second))
        leads = {one["node_id"]: one["leads"] for one in ask(first, "/v1/cluster")["members"]}
        assert leads == {"first": 4_096, "second": 0}
        http(first, "PUT", "/v1/topics/t", json={})

        produce(first, "t", mixed := batch(b"mixed"))
        until(lambda: payloads(second, "t") == ["mixed"])
        assert _stored_flags(first, mixed) == _stored_flags(second, mixed) == {0}

        assert second.stop() == 0
        second.root = _ROOT
        second.start()
        config = {"kafka": {"hints": {"segment.ms": "1"}}}
        url = f"{first.url}/v1/topics/t"
        until(lambda: httpx.put(url, json=config, timeout=60).is_success, "the upgrade is complete")
        produce(first, "t", upgraded := batch(b"upgraded"))
        until(lambda: payloads(second, "t") == ["mixed", "upgraded"])
        assert _stored_flags(first, upgraded) == _stored_flags(second, upgraded) == {_PLAIN}
        _assert_cannot_join(nodes, release, first)


def test_0_2_0_cannot_join_a_new_node(release, tmp_path):
    with closing(KafkaNodes(tmp_path)) as nodes:
        new = nodes.start("new")
        http(new, "PUT", "/v1/topics/t", json={})
        produce(new, "t", produced := batch(b"flagged"))
        assert _stored_flags(new, produced) == {_PLAIN}
        _assert_cannot_join(nodes, release, new)
