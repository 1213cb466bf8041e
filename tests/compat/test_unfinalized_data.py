"""The jobs and the secured directories of a cluster that was never finalized get every fix."""

import httpx
import pytest

from sprawl.node.data.identity import read_identity
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.compat.builds import with_release
from tests.compat.versions import CURRENT, PREVIOUS, ReleaseNodes, until_healthy
from tests.support.api import jobs
from tests.support.api.calls import ask, call
from tests.support.api.queues import Queue
from tests.support.api.tiers import publish_lines
from tests.support.cloud.queries import settings_of
from tests.support.cloud.tier import to_cloud
from tests.support.nodes.cluster import close_and_report
from tests.support.nodes.process import StartFailed
from tests.support.polling import until
from tests.support.security.users import Admin, send

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.needs("older-revision"),
    with_release(PREVIOUS),
]

_DAY_S = 86_400
_COUNT = {"count": 10}
# Each topic has this many messages before its job, and as many after it.
_PLAIN_COUNT = 4


@pytest.fixture
def nodes(tmp_path, release):
    yield from close_and_report(ReleaseNodes(tmp_path, release), tmp_path)


def _start_unfinalized(nodes, count, **settings):
    for number in range(count):
        node = nodes.make(f"n{number}", *nodes.all[:1], **settings)
        node.program = "unfinalized"
        node.spawn()
    until_healthy(nodes.all)
    return nodes.all[0]


def _restart_all(nodes):
    for node in nodes.all:
        node.stop()
    for node in nodes.all:
        node.root, node.program = CURRENT, "sprawl"
        node.spawn()
    until_healthy(nodes.all)


def _add(node, topic, count, size=1):
    publish_lines(node, topic, [{"payload": "x" * size}] * count)


def _start_offset(node, topic):
    return ask(node, f"/v1/topics/{topic}")["partitions"][0]["low_offset"]


def _until_starts(node, expected):
    """Wait until the limits have reached these log start offsets, and check that none is past."""

    def starts():
        return {topic: _start_offset(node, topic) for topic in expected}

    until(lambda: all(offset >= expected[topic] for topic, offset in starts().items()), starts)
    assert starts() == expected


def _write_jobs(node):
    """Store a job that waits for a day in each topic, and return their ids by topic."""
    call(node, "PUT", "topics/unread", retention=_COUNT)
    call(node, "PUT", "topics/stamped", time_basis="record")
    call(node, "PUT", "topics/sized")
    delayed, retried = (Queue(node, name, max_attempts=5) for name in ("delayed", "retried"))
    ids = {}
    for topic in ("unread", "stamped", "sized", "delayed", "retried"):
        _add(node, topic, _PLAIN_COUNT)
        delay = {} if topic == "retried" else {"delay_s": _DAY_S}
        ids[topic] = jobs.publish(node, topic, "job", **delay)
        _add(node, topic, _PLAIN_COUNT)
    delayed.respond("ack", delayed.take(2 * _PLAIN_COUNT))
    messages = retried.take(2 * _PLAIN_COUNT + 1)
    retried.respond("nack", [messages.pop(_PLAIN_COUNT)], delay_s=_DAY_S)
    retried.respond("ack", messages)
    return ids


@pytest.mark.parametrize(
    ("count", "has_bucket"), [(1, False), (1, True), (4, False)], ids=["one", "bucket", "four"]
)
def test_limits_keep_old_delays_and_retries(nodes, tmp_path, count, has_bucket):
    node = _start_unfinalized(
        nodes, count, **(settings_of(tmp_path / "objects") if has_bucket else {})
    )
    ids = _write_jobs(node)
    call(node, "PUT", "topics/plain")
    for _ in range(12):
        _add(node, "plain", 10, size=50_000)
    if has_bucket:
        to_cloud(node, "plain")
    _restart_all(nodes)

    limits = dict.fromkeys(("delayed", "retried", "plain"), _COUNT)
    limits |= {"stamped": {"age_s": 1}, "sized": {"bytes": 1_000}}
    for topic, limit in limits.items():
        basis = {"time_basis": "record"} if topic == "stamped" else {}
        call(node, "PUT", f"topics/{topic}", retention=limit, **basis)
    for plain_start in (130, 150):
        for topic in (*ids, "plain"):
            _add(node, topic, 20, size=100)
        # A limit removes everything up to a job, and all old messages of a topic without one.
        _until_starts(node, dict.fromkeys(ids, _PLAIN_COUNT) | {"plain": plain_start})
        _restart_all(nodes)

    for topic in ("delayed", "retried"):
        queue = Queue(node, topic, topics=[topic], max_attempts=5)
        queue.respond("ack", queue.take(40))
        call(node, "POST", f"messages/{ids[topic]}:promote")
        (job,) = queue.take(1)
        assert (job["id"], queue.stat("lost")) == (ids[topic], 0)
        queue.respond("ack", [job])
        until(lambda topic=topic: _start_offset(node, topic) == 2 * _PLAIN_COUNT + 31)


def test_a_node_that_joins_later_also_checks_the_old_messages(nodes):
    first = _start_unfinalized(nodes, 1)
    _add(first, "jobs", 1)
    _restart_all(nodes)
    nodes.root = CURRENT
    second = nodes.start("second", first)
    since_ns = read_identity(first.directory).holds_since_ns
    assert since_ns and read_identity(second.directory).holds_since_ns == since_ns


def test_a_secured_directory_needs_its_auth_file_and_names_the_readers(nodes, tmp_path):
    admin = Admin(tmp_path)
    create_token(admin.file, Principal("in-file", read=("jobs",)))
    node = nodes.make("n", SPRAWL_AUTH_FILE=str(admin.file))
    node.program = "unfinalized"
    node.start()
    reader = admin.create(node, "reader", read=["jobs"])
    admin.create(node, "granted", read=["jobs"], subscriptions=["mail"])
    admin.create(node, "producer", publish=["jobs"])
    admin.call(node, "PUT", "/v1/subscriptions/mail", topics=["jobs"])
    pull = "POST", "/v1/subscriptions/mail:pull", {"wait_s": 0}
    assert send(node, reader, *pull).status_code == 200
    node.stop()

    node.root, node.program = CURRENT, "sprawl"
    node.settings["SPRAWL_AUTH_FILE"] = ""
    with pytest.raises(StartFailed, match="last ran with -authFile"):
        node.start()
    node.settings["SPRAWL_AUTH_FILE"] = str(admin.file)
    for _ in range(2):
        node.start()
        until(lambda: send(node, reader, *pull).status_code == 403)
        node.stop()
    assert node.log.read_text().count("that they created: in-file, reader. ") == 1

    node.settings |= {"SPRAWL_AUTH_FILE": "", "SPRAWL_DISABLE_AUTHENTICATION": "true"}
    node.start()
    assert httpx.get(f"{node.url}/v1/topics").status_code == 200
