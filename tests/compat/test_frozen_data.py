"""Directories and buckets written by the release open with nothing lost."""

import json
import signal
import tarfile
from contextlib import closing

import pytest

from tests.cluster.conftest import Nodes, until
from tests.cluster.sharded import SETTLE_S, make_node, until_settled
from tests.compat.cases import CASES, call, is_formed, local_messages, pull, read
from tests.contract.test_tier_restore import ctl, restored
from tests.faults.bucket import settings_of


def _parameters(cases):
    return [
        pytest.param(case, id=case.name, marks=[pytest.mark.long] if case.nodes > 1 else [])
        for case in cases
    ]


@pytest.fixture
def expected(case, tmp_path):
    """Unpack the case and return what the release served from it."""
    with tarfile.open(case.archive) as archive:
        archive.extractall(tmp_path, filter="data")
    return json.loads((tmp_path / "expected.json").read_text())


@pytest.fixture
def nodes(case, tmp_path):
    with closing(Nodes(tmp_path)) as cluster:
        for number in range(case.nodes):
            make_node(cluster, f"n{number}", **case.settings(tmp_path)).program = "isolated"
        yield cluster.all


def _spawn(nodes):
    seeds = ",".join(f"127.0.0.1:{node.bind_port}" for node in nodes)
    for node in nodes:
        # A node adopts data written under another port only from a subdirectory named for its own.
        data = node.directory.rename(node.directory.with_suffix(".frozen"))
        node.directory.mkdir()
        data.rename(node.directory / str(node.bind_port))
        if len(nodes) > 1:
            node.settings["SPRAWL_CLUSTER_SEEDS"] = seeds
        node.spawn()


def _start(nodes):
    _spawn(nodes)
    for node in nodes:
        until(node.is_ready)
        until(lambda node=node: is_formed(node, len(nodes)))


def _uploaded_count(node):
    return call(node, "GET", "/v1/tiers")["tiers"][2]["messages"]


def _assert_matches(actual, expected, path):
    """Compare JSON values, allowing fields that were added since the release."""
    if isinstance(expected, dict):
        for key, value in expected.items():
            _assert_matches(actual[key], value, f"{path}.{key}")
    elif isinstance(expected, list):
        assert len(actual) == len(expected), path
        for index, value in enumerate(expected):
            _assert_matches(actual[index], value, f"{path}[{index}]")
    else:
        assert actual == expected, path


def _has_caught_up(node, expected):
    topics = expected["messages"].items()
    return all(len(read(node, topic)[0]) >= len(messages) for topic, messages in topics)


def _assert_readable(node, expected):
    for topic, messages in expected["messages"].items():
        _assert_matches(read(node, topic)[0], messages, topic)
        later = [one for one in messages if one["id"] not in expected["before_cursors"]]
        _assert_matches(read(node, topic, expected["cursors"][topic])[0], later, f"{topic} cursor")
    for path, response in expected["responses"].items():
        _assert_matches(call(node, "GET", path), response, path)


def _until_three_copies(nodes, expected):
    until_settled(nodes)
    count = sum(map(len, expected["messages"].values()))
    until(lambda: sum(map(local_messages, nodes)) == 3 * count, SETTLE_S)
    for node in nodes:
        until(lambda node=node: _disk_faults(node) == 0)


def _disk_faults(node):
    tiers = call(node, "GET", "/v1/tiers")["tiers"]
    names = ("lacking_slots", "shed_bytes", "damaged_count")
    return sum(tier.get(name, 0) for tier in tiers for name in names)


@pytest.mark.parametrize("case", _parameters(CASES))
def test_directories_keep_messages_cursors_and_progress(case, expected, nodes):
    _start(nodes)
    for node in nodes:
        # A read of several partitions uses follower copies, which lag after a full restart.
        if case.nodes > 1:
            until(lambda node=node: _has_caught_up(node, expected))
        _assert_readable(node, expected)

    if case.nodes > 3:
        _until_three_copies(nodes, expected)
        _assert_readable(nodes[0], expected)

    node = nodes[-1]
    ids = {message["id"] for messages in expected["messages"].values() for message in messages}
    if case.cloud:
        call(node, "POST", "/store/tiers", {"topic": "orders", "tier": "cloud"})
        # Followers count an upload later than the node that commits it.
        until(lambda: max(map(_uploaded_count, nodes)) == len(ids))
        _assert_readable(node, expected)

    if case.log_format < 5 and case.nodes > 1:
        result = ctl({}, "cluster", "upgrade", "--finish", "-n", node.url, "-o", "json")
        # The coordinator has already upgraded the subscription layout, or is about to.
        assert json.loads(result.stdout)["status"] == "finished"
        assert not call(node, "POST", "/v1/cluster:upgrade")["changed"]

    pending = sorted(ids - set(expected["acked"]))
    assert sorted(message["id"] for message in pull(node, len(pending))) == pending

    call(node, "POST", "/v1/topics/audit.eu/messages", content="upgraded")
    (message,) = pull(node, 1)
    assert message["payload"] == "upgraded"
    assert message["offset"] == len(expected["messages"]["audit.eu"])
    assert [node.stop() for node in nodes] == [0] * case.nodes
    assert not [node.name for node in nodes if "Traceback" in node.log.read_text()]


@pytest.mark.parametrize("case", _parameters(one for one in CASES if one.level == 7))
def test_migration_to_another_placement_survives_kills(expected, nodes):
    """Zones assign slots to nodes that pruned them. Each node dies at another step of a drop."""
    steps = ("checkpoint_changes", "filter_index", "reclaim_step")
    for node, zone in zip(nodes, "aabbc", strict=True):
        node.settings["SPRAWL_ZONE"] = zone
    for node, step in zip(nodes, steps, strict=False):
        node.settings["COMPAT_KILL_AT"] = step
    nodes[-1].settings["COMPAT_KILL_AT"] = "refill_step"
    _spawn(nodes)

    def have_all_died():
        for node in nodes:
            if not node.is_running():
                assert node._process.poll() == -signal.SIGKILL, node.log.read_text()
                del node.settings["COMPAT_KILL_AT"]
                node.spawn()
        return not any("COMPAT_KILL_AT" in node.settings for node in nodes)

    until(have_all_died, SETTLE_S)
    _until_three_copies(nodes, expected)
    for node in nodes:
        _assert_readable(node, expected)
    ids = {message["id"] for messages in expected["messages"].values() for message in messages}
    pending = sorted(ids - set(expected["acked"]))
    assert sorted(message["id"] for message in pull(nodes[0], len(pending))) == pending


@pytest.mark.long
@pytest.mark.parametrize("case", _parameters(one for one in CASES if one.cloud and not one.hook))
def test_bucket_alone_restores_the_uploaded_messages(expected, nodes, tmp_path):
    node = nodes[0]
    node.directory.rename(tmp_path / "lost")
    del node.settings["SPRAWL_NODE_ID"]
    restored(settings_of(tmp_path / "objects"), node.directory, node.bind_port)
    node.start()
    for topic, messages in expected["messages"].items():
        uploaded = [one for one in messages if one["id"] in expected["before_cursors"]]
        # A restore skips the offsets that the lost disk may have used.
        _assert_matches(read(node, topic, allow_gaps=True)[0], uploaded, topic)
