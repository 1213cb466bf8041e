"""A cluster that is not finalized upgrades by a full stop, and never runs together with old nodes."""

import shutil
import signal

import pytest

from sprawl.cluster.expected_member import Expectation, record_expectation
from sprawl.common.features import BASE_FEATURE_LEVEL
from sprawl.node.data.identity import read_identity
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.compat.builds import with_release
from tests.compat.job_traffic import JobTraffic
from tests.compat.old_logs import file_contents
from tests.compat.versions import (
    CURRENT,
    PREVIOUS,
    ReleaseNodes,
    assert_understood,
    restart_with,
    run_ctl_of,
    until_healthy,
)
from tests.support.api.calls import ask, payloads, store
from tests.support.api.upgrades import finalize, until_level
from tests.support.nodes.cluster import close_and_report
from tests.support.nodes.process import StartFailed
from tests.support.polling import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.needs("older-revision"),
    with_release(PREVIOUS),
]

_ADVICE = r"finalize with `sprawlctl cluster upgrade`, or take a backup, stop all nodes"
_UNCHANGED = "This node has not changed its data"
_NOT_FINALIZED = f"runs version {PREVIOUS} or earlier, and the cluster is not finalized"


@pytest.fixture
def nodes(tmp_path, release):
    yield from close_and_report(ReleaseNodes(tmp_path, release), tmp_path)


@pytest.fixture
def cluster(nodes):
    """Return three running nodes of the release, one level below the base level."""
    for number in range(3):
        node = nodes.make(f"n{number}", *nodes.all[:1])
        node.program = "unfinalized"
        node.spawn()
    until_healthy(nodes.all)
    until_level(nodes.all, BASE_FEATURE_LEVEL - 1)
    for node in nodes.all:
        node.program = "sprawl"
    store(nodes.all[0], "t", "old")
    return list(nodes.all)


def test_a_node_that_finds_an_old_peer_exits_and_changes_nothing(release, nodes, cluster):
    # The first node has no seeds, so it finds its peers in the Raft journal.
    first, second, _ = cluster
    first.kill()
    before, first.root = file_contents(first.directory), CURRENT
    with pytest.raises(StartFailed, match=_ADVICE) as failure:
        first.start()
    assert failure.value.status == 1
    assert _UNCHANGED in str(failure.value)
    assert file_contents(first.directory) == before

    empty = nodes.make("empty", second)
    empty.root = CURRENT
    with pytest.raises(StartFailed, match=_ADVICE) as failure:
        empty.start()
    assert _UNCHANGED not in str(failure.value)
    assert len(ask(second, "/v1/cluster")["members"]) == 3

    # Follow the first piece of advice, with the new tool.
    first.root = release
    first.start()
    until_healthy(cluster)
    run_ctl_of(CURRENT, "cluster", "upgrade", "-n", second.url)
    until_level(cluster, BASE_FEATURE_LEVEL)
    restart_with(CURRENT, first, cluster)
    assert payloads(first, "t") == ["old"]
    assert _NOT_FINALIZED not in first.log.read_text()
    assert_understood(cluster)


def test_a_failed_check_leaves_the_directory_at_its_level(nodes, cluster, tmp_path):
    first = cluster[0]
    nodes.close()
    settings, first.root = dict(first.settings), CURRENT
    create_token(auth_file := tmp_path / "auth", Principal("admin", admin=True))
    mapping = {"SPRAWL_AUTH_FILE": str(auth_file), "SPRAWL_TLS_PRINCIPAL_MAPPING_RULES": "wrong"}
    for changed, error in (
        ({"SPRAWL_AUDIT_FILE": str(tmp_path / "missing/audit")}, "cannot write"),
        ({"SPRAWL_STORAGE_DISK_ENABLED": "false"}, "last ran with a disk tier"),
        (mapping, "SPRAWL_TLS_PRINCIPAL_MAPPING_RULES"),
    ):
        first.settings = settings | changed
        with pytest.raises(StartFailed, match=error):
            first.start()
        assert read_identity(first.directory).feature_level == BASE_FEATURE_LEVEL - 1

    first.settings = settings
    record_expectation(first.directory, Expectation("127.0.0.1:1"))
    with pytest.raises(StartFailed, match="expects this node"):
        first.start()
    assert read_identity(first.directory).feature_level == BASE_FEATURE_LEVEL - 1


def test_a_node_that_an_interrupted_finalization_raised_exits_too(nodes):
    for number in range(3):
        step = "before-write" if number == 1 else ""
        node = nodes.make(f"n{number}", *nodes.all[:1], CRASH_STEP=step)
        node.program = "finalization-crash"
        node.start()
    cluster = first, crashed, _ = nodes.all
    until_healthy(cluster)
    store(first, "t", "old")
    run_ctl_of(CURRENT, "cluster", "upgrade", "-n", first.url, status=1)
    crashed.wait(60)
    assert first.stop() == 0
    assert read_identity(first.directory).feature_level == BASE_FEATURE_LEVEL
    before, first.root, first.program = file_contents(first.directory), CURRENT, "sprawl"
    with pytest.raises(StartFailed, match=_ADVICE) as failure:
        first.start()
    assert _UNCHANGED not in str(failure.value)
    assert file_contents(first.directory) == before

    # Follow the second piece of advice.
    nodes.close()
    for node in cluster:
        node.root, node.program = CURRENT, "sprawl"
        node.spawn()
    until_healthy(cluster)
    until_level(cluster, BASE_FEATURE_LEVEL)
    assert payloads(crashed, "t") == ["old"]
    # The features of the base level need no finalization.
    traffic = JobTraffic(cluster)
    traffic.set_up()
    traffic.run_round()
    traffic.finish()


def test_an_old_node_that_was_left_running_gets_no_link(nodes, cluster):
    *upgraded, forgotten = cluster
    first = upgraded[0]
    for node in upgraded:
        assert node.stop() == 0
    # The others cannot find a node that does not respond while they start.
    forgotten.signal(signal.SIGSTOP)
    for node in upgraded:
        node.root = CURRENT
        node.spawn()
    until(lambda: all(node.is_ready() for node in upgraded))
    forgotten.signal(signal.SIGCONT)
    until(lambda: any(_NOT_FINALIZED in node.log.read_text() for node in upgraded))
    until(lambda: "upgrade the older ones" in forgotten.log.read_text())

    # A member that has already been upgraded restarts despite the old node.
    assert first.stop() == 0
    first.start()
    store(first, "t", "written after the upgrade")
    joining = nodes.make("joining", first)
    joining.spawn()
    until(lambda: _NOT_FINALIZED in joining.log.read_text())
    joining.kill()
    described = ask(first, "/v1/cluster")
    assert described["upgrade"] == "in_progress"
    levels = [member["feature_level"] for member in described["members"]]
    assert levels == [BASE_FEATURE_LEVEL, BASE_FEATURE_LEVEL, BASE_FEATURE_LEVEL - 1]

    forgotten.kill()
    assert not any(b"after the upgrade" in one for one in _contents(forgotten.directory))
    forgotten.root = CURRENT
    forgotten.start()
    until_healthy(cluster)
    until_level(cluster, BASE_FEATURE_LEVEL)
    assert payloads(forgotten, "t") == ["old", "written after the upgrade"]
    assert_understood(cluster)


def test_a_node_that_missed_the_finalization_takes_it_from_its_peers(cluster, tmp_path):
    last = cluster[-1]
    last.signal(signal.SIGSTOP)
    snapshot = shutil.copytree(last.directory, tmp_path / "snapshot", symlinks=True)
    last.signal(signal.SIGCONT)
    finalize(last)
    until_level(cluster, BASE_FEATURE_LEVEL)
    last.kill()
    shutil.rmtree(last.directory)
    snapshot.rename(last.directory)
    last.root = CURRENT
    last.start()
    until_healthy(cluster)
    assert payloads(last, "t") == ["old"]
    assert_understood(cluster)


def _contents(folder):
    return [path.read_bytes() for path in folder.rglob("*") if path.is_file()]
