"""Row T1: delivery times and schedules follow a clock step, and the step deletes nothing."""

import time
from datetime import UTC, datetime, timedelta

import httpx
import pytest
from celery import Celery

from tests.celery_transport.deployment import broker_url
from tests.faults.cluster import assert_in_time
from tests.faults.faults import set_clock
from tests.support.api.queues import Queue, payloads
from tests.support.api.tiers import WAIT_S, ask, post, publish_lines, read
from tests.support.needs import faked_clock, faketime
from tests.support.nodes.cluster import Nodes, close_and_report
from tests.support.nodes.sharded import slot_rows, until_settled
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until

pytestmark = [
    pytest.mark.fault,
    pytest.mark.T1,
    pytest.mark.timeout(900),
    pytest.mark.needs("faketime"),
]

_HOUR_S = 3_600
_KEYS = "abcdefgh"
_LATE_S_MAX = 2
# Node time can follow a step between a pull and its ack, which would end a shorter lease.
_LEASE_S = 12 * _HOUR_S


class Deployment:
    """Nodes with adjustable wall clocks, and a subscription on four partitions."""

    def __init__(self, nodes, folder, count):
        self.nodes, self.offset_s = nodes.all, 0
        self.clocks = [folder / f"clock-{number}" for number in range(count)]
        self.step(0)
        for number, clock in enumerate(self.clocks):
            settings = {"FAKETIME_TIMESTAMP_FILE": str(clock), "FAKETIME_CACHE_DURATION": "0"}
            nodes.make(f"n{number}", *nodes.all[:1], **settings, **faked_clock(faketime())).spawn()
        self.node = self.nodes[0]
        self._wait_until_ready()
        self.put("topics/jobs", partitions=4)
        self.queue = Queue(self.node, "jobs", topics=["jobs"])
        self.put("topics/kept", retention={"age_s": _HOUR_S}, dedup_window_s=_HOUR_S)
        self.kept = Queue(self.node, "kept", topics=["kept"], idle_expiry_s=_HOUR_S)

    def _wait_until_ready(self):
        until(lambda: all(node.is_ready() for node in self.nodes), timeout_s=240)
        if len(self.nodes) > 1:
            until_settled(self.nodes)
            # The list succeeds once every new leader serves its slots.
            until(lambda: httpx.get(f"{self.node.url}/v1/schedules", timeout=WAIT_S).is_success)

    def put(self, path, **body):
        response = httpx.put(f"{self.node.url}/v1/{path}", json=body, timeout=WAIT_S)
        assert response.is_success, response.text

    def step(self, step_s):
        self.offset_s += step_s
        for clock in self.clocks:
            set_clock(clock, self.offset_s)

    def restart(self):
        tables = [(peer, slot_rows(peer)) for peer in self.nodes[1:]]
        self.node.kill()
        self.node.spawn()
        # The old slot table looks settled until the restarted node gives up its slots.
        until(lambda: all(slot_rows(peer) != old for peer, old in tables), timeout_s=240)
        self._wait_until_ready()

    def after(self, seconds):
        return datetime.now(UTC) + timedelta(seconds=self.offset_s + seconds)

    def suspects(self):
        problems = ask(self.node, "/v1/cluster?load")["problems"]
        return {one["node_id"] for one in problems if one["code"] == "clock_suspect"}

    def wait_for_suspects(self, nodes):
        until(lambda: self.suspects() == {node.name for node in nodes}, interval_s=0.5)

    def wait_until_followed(self):
        for node in self.nodes:
            until(lambda n=node: abs(ask(n, "/v1/node")["clock"]["difference_s"]) < 5)
        self.wait_for_suspects([])

    def check_on_time(self, step_s=0):
        """Check the jobs and the schedule that are due five seconds after a step."""
        due = self.after(step_s + 5)
        self.put("schedules/once", topic="jobs", payload="due", every_s=step_s + 6)
        self.queue.publish("due", _KEYS, at=due.isoformat())
        early = self.queue.pull(lease_s=_LEASE_S)
        assert not early or self.after(0) >= due
        self.step(step_s)
        self.queue.publish("due", _KEYS, at=due.isoformat())
        counts = {True: 0, False: 0}
        while counts[False] < 2 * len(_KEYS) or not counts[True]:
            messages, early = early or self.queue.pull(max=100, wait_s=30, lease_s=_LEASE_S), []
            late_s = (self.after(0) - due).total_seconds()
            assert set(payloads(messages)) == {"due"} and -1 < late_s < 60
            self.queue.respond("ack", messages)
            for message in messages:
                counts["schedule-name" in message.get("headers", {})] += 1
        assert_in_time([late_s], _LATE_S_MAX)
        httpx.delete(f"{self.node.url}/v1/schedules/once", timeout=WAIT_S).raise_for_status()
        while messages := self.queue.pull(max=100, lease_s=_LEASE_S):
            assert set(payloads(messages)) == {"due"}
            self.queue.respond("ack", messages)

    def check_kept(self, **fields):
        """Publish or retry one message, and check that the first copy and its subscription remain."""
        post(self.node, "/store/compact", {}).raise_for_status()
        self.kept.publish("kept", idempotency_key="once", **fields)
        assert [one["offset"] for one in read(self.node, "kept").json()["messages"]] == [0]
        assert self.kept.stat("backlog") == 1


@pytest.fixture
def nodes(tmp_path):
    yield from close_and_report(Nodes(tmp_path, no_failover=True), tmp_path)


@pytest.fixture(params=[1, 4], ids=["single", "four"])
def deployment(request, nodes, tmp_path):
    return Deployment(nodes, tmp_path, request.param)


def test_node_time_follows_forward_steps_and_reports_a_backward_one(deployment):
    deployment.check_kept()
    for step_s in (120, 8 * _HOUR_S):
        deployment.check_on_time(step_s)
        deployment.wait_until_followed()
        deployment.check_kept()
    assert not any("start losing" in node.log.read_text() for node in deployment.nodes)
    deployment.step(-120)
    deployment.wait_for_suspects(deployment.nodes)
    deployment.check_on_time()
    for node in deployment.nodes:
        httpx.post(f"{node.url}/v1/node/clock:accept", timeout=WAIT_S).raise_for_status()
    deployment.wait_for_suspects([])
    deployment.check_kept()


def test_a_step_that_would_end_ttls_moves_only_delivery_times(deployment):
    deployment.check_kept(ttl_s=_HOUR_S)
    deployment.queue.publish("relative", delay_s=_HOUR_S)
    for step_s in (120, 8 * _HOUR_S):
        deployment.check_on_time(step_s)
        deployment.wait_for_suspects(deployment.nodes)
    assert "sprawlctl node clock --accept" in " ".join(
        ctl(deployment.node, "doctor").stdout.split()
    )
    assert "TTL would expire early" in deployment.node.log.read_text()
    deployment.restart()
    deployment.check_on_time()
    deployment.check_kept(ttl_s=_HOUR_S)

    # The step turns out to be wrong.
    deployment.step(-deployment.offset_s)
    deployment.wait_until_followed()
    deployment.check_on_time()
    deployment.check_kept(ttl_s=_HOUR_S)

    deployment.step(8 * _HOUR_S)
    deployment.wait_for_suspects(deployment.nodes)
    assert ctl(deployment.node, "node", "clock", "--accept").returncode == 0
    deployment.wait_until_followed()
    assert payloads(deployment.queue.take(1)) == ["relative"]


@pytest.mark.parametrize("deployment", [4], indirect=True)
def test_a_step_on_one_node_is_reported_and_ignored(deployment):
    deployment.queue.publish("later", _KEYS, at=deployment.after(_HOUR_S).isoformat())
    wrong, clock = deployment.nodes[-1], deployment.clocks.pop()
    for offset_s in (8 * _HOUR_S, -8 * _HOUR_S):
        set_clock(clock, offset_s)
        # Allow time for a jump.
        time.sleep(3)
        deployment.wait_for_suspects([wrong])
        deployment.check_on_time()
    set_clock(clock, 0)
    deployment.wait_until_followed()


@pytest.mark.parametrize("deployment", [4], indirect=True)
def test_a_deleted_topic_can_be_undeleted_after_a_step(deployment):
    deployment.put("topics/deleted")
    url = f"{deployment.node.url}/v1/topics/deleted"
    httpx.delete(url, timeout=WAIT_S).raise_for_status()
    deployment.step(48 * _HOUR_S)
    deployment.wait_for_suspects(deployment.nodes)
    deployment.check_on_time()
    httpx.post(f"{url}:undelete", timeout=WAIT_S).raise_for_status()


def test_celery_countdowns_follow_forward_steps(deployment):
    with (
        Celery(broker=broker_url(deployment.nodes), set_as_current=False) as app,
        app.connection() as connection,
        connection.SimpleQueue("celery") as tasks,
    ):
        for step_s in (120, 8 * _HOUR_S):
            due = deployment.after(step_s + 5)
            # The client keeps the real time.
            countdown_s = due.timestamp() - time.time()
            app.send_task("task", countdown=countdown_s, connection=connection)
            deployment.step(step_s)
            tasks.get(timeout=60).ack()
            late_s = (deployment.after(0) - due).total_seconds()
            assert late_s > -1
            assert_in_time([late_s], _LATE_S_MAX)


def test_ttls_that_a_fast_clock_ends_at_a_start_are_reported(nodes, tmp_path):
    deployment = Deployment(nodes, tmp_path, 1)
    deployment.queue.publish("expires", ttl_s=_HOUR_S)
    lines = [{"payload": "unsubscribed", "ttl_s": hours * _HOUR_S} for hours in (1, 1, 3)]
    publish_lines(deployment.node, "events", lines)
    assert deployment.node.stop() == 0
    deployment.step(2 * _HOUR_S)
    deployment.node.start()
    until(lambda: deployment.queue.stat("lost") == 1)
    until(lambda: "2 in topic events" in deployment.node.log.read_text())
    deployment.step(-2 * _HOUR_S)
    deployment.wait_for_suspects(deployment.nodes)
    report = ctl(deployment.node, "doctor").stdout
    assert "TTLs ended early" in report and "messages_lost" in report
