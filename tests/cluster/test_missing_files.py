"""A failed start leaves the log unchanged, and a node stops if a file that it writes is deleted."""

import hashlib
import time
from contextlib import contextmanager, suppress

import httpx
import pytest

from sprawl.limits import JOURNAL_RECORD_BYTES_MAX
from sprawl.log.checkpoint.node_time import time_state
from sprawl.log.store.log_store import LogStore
from sprawl.system.clock import SystemClock
from tests.faults.stored_log import log_files
from tests.support.api.calls import call, payloads, publish, store
from tests.support.api.tiers import post, tiers, to_disk
from tests.support.cloud.tier import settings_of, to_cloud
from tests.support.nodes.process import READY_S, StartFailed
from tests.support.nodes.sharded import leader_first, start_sharded, until_settled
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until

# The first message goes to a log file, and the others stay in the journal.
_MESSAGES = ["x" * JOURNAL_RECORD_BYTES_MAX, *map(str, range(10))]


def _publish_messages(node):
    for payload in _MESSAGES:
        store(node, "t", payload)


def _seal_topic_record(node):
    call(node, "PUT", "topics/t", partitions=1)
    assert node.stop() == 0
    node.start()


def _file(node, name="newest"):
    return log_files(node.directory)[-1] if name == "newest" else node.directory / name


def _checksums(node):
    paths = (path for path in node.directory.rglob("*") if path.name not in {"LOCK", "lock.mdb"})
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in paths if path.is_file()}


def _assert_start_changes_nothing(node, reason):
    before = _checksums(node)
    with pytest.raises(StartFailed, match=reason):
        node.start()
    assert _checksums(node) == before


@contextmanager
def _removed(path):
    content = path.read_bytes()
    path.unlink()
    yield
    path.write_bytes(content)


@pytest.mark.long
@pytest.mark.parametrize("stop", ["kill", "stop"])
@pytest.mark.parametrize("is_topic_sealed", [False, True])
def test_a_start_without_a_file_changes_nothing(nodes, stop, is_topic_sealed):
    node = nodes.start("only")
    if is_topic_sealed:
        _seal_topic_record(node)
    _publish_messages(node)
    getattr(node, stop)()
    for name in ("newest", "log/journal", "log/data.mdb", "node.json"):
        with _removed(path := _file(node, name)):
            _assert_start_changes_nothing(node, path.name)
    node.start()
    assert payloads(node, "t") == _MESSAGES
    assert tiers(node)["disk"]["state"] == "ok"


@pytest.mark.medium
def test_a_start_that_fails_after_the_journal_replay_changes_nothing(nodes):
    node = nodes.start("only")
    _publish_messages(node)
    node.kill()
    with _removed(path := _file(node)):
        path.touch()
        _assert_start_changes_nothing(node, "config record")
    intact = _file(node, "log/data.mdb").read_bytes()
    with LogStore(node.directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as log:
        log.state.put(dict.fromkeys(time_state(1), b"malformed"))
    _assert_start_changes_nothing(node, "state .* of the log")
    _file(node, "log/data.mdb").write_bytes(intact)
    node.start()
    assert payloads(node, "t") == _MESSAGES


@pytest.mark.medium
def test_an_empty_file_accepts_the_loss_of_a_missing_one(nodes):
    node = nodes.start("only")
    _seal_topic_record(node)
    _publish_messages(node)
    node.kill()
    _file(node).write_bytes(b"")
    node.start()
    assert payloads(node, "t") == _MESSAGES[1:]


@pytest.mark.long
def test_a_missing_sealed_file_is_reported_until_it_is_put_back(nodes):
    node = nodes.start("only")
    _publish_messages(node)
    to_disk(node, "t")
    node.kill()
    with _removed(_file(node)):
        node.start()
        until(lambda: tiers(node)["disk"]["state"] == "damaged", timeout_s=45)
        assert ctl(node, "doctor").returncode != 0
        store(node, "t", "later")
        # Maintenance runs every second, and must not take the unreadable window for obsolete.
        time.sleep(3)
        assert node.stop() == 0
    node.start()
    assert payloads(node, "t") == [*_MESSAGES, "later"]


@pytest.mark.long
@pytest.mark.parametrize("is_put_back", [True, False])
def test_uploads_wait_until_a_missing_file_is_replaced(nodes, tmp_path, is_put_back):
    node = nodes.start("only", **settings_of(f"file://{tmp_path}/objects", "missing"))
    _publish_messages(node)
    to_disk(node, "t")
    node.kill()
    with _removed(path := _file(node)):
        node.start()
        store(node, "t", "later")
        post(node, "/store/tiers", {"topic": "t", "tier": "cloud"})
        until(lambda: f"log files are missing: {path}" in str(tiers(node)["cloud"]))
        assert node.stop() == 0
    if not is_put_back:
        path.write_bytes(b"")
    node.start()
    to_cloud(node, "t")
    assert payloads(node, "t") == [*(_MESSAGES if is_put_back else ()), "later"]


@pytest.mark.long
@pytest.mark.parametrize("name", ["newest", "log/journal", "log/data.mdb"])
def test_a_node_stops_if_an_open_file_is_deleted(nodes, name):
    node = nodes.start("only")
    _publish_messages(node)
    with _removed(path := _file(node, name)):
        assert node.wait(READY_S) == 1
        assert f"{path} was deleted" in node.log.read_text()
        assert ctl(node, "doctor").returncode != 0
    node.start()
    assert payloads(node, "t") == _MESSAGES


@pytest.mark.medium
@pytest.mark.parametrize(("name", "index"), [("newest", 0), ("log/journal", 1)])
def test_a_write_to_a_deleted_file_is_not_acknowledged(nodes, name, index):
    node = nodes.start("only")
    _publish_messages(node)
    _file(node, name).unlink()
    with suppress(httpx.TransportError):
        assert not publish(node, "t", _MESSAGES[index]).is_success
    assert node.wait(READY_S) == 1


@pytest.mark.long
def test_a_replica_stops_and_is_repaired_if_its_active_file_is_deleted(nodes):
    cluster = leader_first(start_sharded(nodes, 4), "t")
    leader, other = cluster[:2]
    _publish_messages(leader)
    _file(leader).unlink()
    assert leader.wait(READY_S) == 1
    until(lambda: ctl(other, "doctor").returncode != 0)
    leader.start()
    until_settled(cluster)
    assert [payloads(node, "t") for node in cluster] == [_MESSAGES] * 4
