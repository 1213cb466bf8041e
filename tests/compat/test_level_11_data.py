"""Directories from before feature level 12 get retention holds and strict access when they open."""

from contextlib import closing

import pytest

from sprawl.node.data.identity import read_identity
from tests.compat import users
from tests.compat.cases import call, run_jobs
from tests.compat.deployment import spawn, start
from tests.compat.frozen_fixtures import expected, named_cases, nodes
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import StartFailed
from tests.support.polling import until

__all__ = ["expected", "nodes"]

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("expected")]


def _start_offset(node, topic):
    return call(node, "GET", f"/v1/topics/{topic}")["partitions"][0]["low_offset"]


@pytest.mark.parametrize(
    "case", named_cases("0.5.0/1-killed", "0.5.0/4-clean-cloud", "0.6.0/3-unfinalized")
)
def test_limits_keep_old_delays_and_retries(expected, nodes):
    """The first message of ``reminders`` is delayed, and that of ``tenants`` waits for a retry."""
    start(nodes)
    node, held = nodes[-1], ("reminders", "tenants")
    assert run_jobs(node, "timer", 1) == ["soon"]
    limit = {"retention": {"count": 1}}
    for topic in held:
        call(node, "PUT", f"/v1/topics/{topic}", limit)
    call(node, "PUT", "/v1/topics/stamped", limit | {"time_basis": "record"})
    until(lambda: _start_offset(node, "stamped") > 0)
    assert [_start_offset(node, topic) for topic in held] == [0, 0]

    assert [one.stop() for one in nodes] == [0] * len(nodes)
    for one in nodes:
        one.spawn()
    until(lambda: all(one.is_ready() for one in nodes))
    delayed_id = expected["features"]["messages"]["reminders"][0]["id"]
    for message_id in (delayed_id, expected["queues"]["ids"][0]):
        assert call(node, "POST", f"/v1/messages/{message_id}:promote", {})["promoted"]
    assert run_jobs(node, "timer", 1) == ["next year"]
    assert run_jobs(node, "fair", 2) == ["promoted", "retried-0"]
    until(lambda: [_start_offset(node, topic) for topic in held] == [2, 1])


@pytest.mark.parametrize("case", named_cases("0.2.0/1-clean"))
def test_a_node_that_joins_later_also_checks_the_old_messages(case, tmp_path):
    with closing(Nodes(tmp_path)) as cluster:
        spawn([first := cluster.make("n0", **case.settings(tmp_path))])
        until(first.is_ready)
        second = cluster.start("second", first, **case.settings(tmp_path))
    since_ns = read_identity(first.directory / str(first.bind_port)).holds_since_ns
    assert since_ns and read_identity(second.directory).holds_since_ns == since_ns


@pytest.mark.parametrize("case", named_cases("0.5.0/1-killed", "0.5.0/1-clean-cloud"))
def test_a_directory_with_users_needs_an_auth_file(expected, nodes, tmp_path):
    (node,) = nodes
    del node.settings["SPRAWL_DISABLE_AUTHENTICATION"]
    spawn(nodes)
    until(lambda: not node.is_running())
    # The first start has converted the directory, which must not make the next one succeed.
    with pytest.raises(StartFailed, match="an earlier release ran with -authFile"):
        node.start()
    node.settings["SPRAWL_AUTH_FILE"] = str(tmp_path / "auth.conf")
    node.start()
    users.check(node, expected["admin"], expected["users"])


@pytest.mark.parametrize("case", named_cases("0.5.0/1-killed"))
def test_the_first_start_names_the_readers_that_lose_access(expected, nodes, tmp_path):
    (node,) = nodes
    del node.settings["SPRAWL_DISABLE_AUTHENTICATION"]
    node.settings["SPRAWL_AUTH_FILE"] = str(tmp_path / "auth.conf")
    spawn(nodes)
    warning = "that they created: billing, team. "
    until(lambda: warning in node.log.read_text(), node.log.read_text)
    assert node.stop() == 0
    node.start()
    users.check(node, expected["admin"], expected["users"])
    assert node.log.read_text().count(warning) == 1


@pytest.mark.parametrize("case", named_cases("0.2.0/1-clean"))
def test_a_ticket_key_shows_that_a_directory_had_an_auth_file(nodes):
    (node,) = nodes
    (node.directory / "ticket.key").write_bytes(bytes(32))
    spawn(nodes)
    assert node.wait(60) == 1
    assert "last ran with -authFile" in node.log.read_text()
