"""The lag in seconds, diagnoses and offset resets of Kafka groups, on one node and on four."""

import json
import re
import shlex
import time
from contextlib import ExitStack, closing, contextmanager

import httpx
import pytest
from confluent_kafka import Producer, TopicPartition

from sprawl.cli.ctl.app import main
from sprawl.testing.ports import reserve_port
from tests.support.kafka.deployment import TIMEOUT_S, Deployment, eventually, unique
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import until_settled
from tests.support.nodes.sprawlctl import ctl

pytestmark = pytest.mark.long

PARTITIONS = range(8)
JANUARY_1_MS = 1_767_225_600_000


class Processes(Deployment):
    def address(self, node=None):
        return f"127.0.0.1:{(node or self.nodes[-1]).settings['SPRAWL_KAFKA_PORT']}"

    def call(self, method, path, node=None, **more):
        return super().call(method, path, node or self.nodes[-1], **more)

    def fill(self, topic, **config):
        """Write to each partition a record dated each of the first five days of 2026."""
        producer = Producer(self.config | config)
        if config:
            producer.init_transactions(TIMEOUT_S)
            producer.begin_transaction()
        for partition in PARTITIONS:
            for day in range(5):
                at_ms = JANUARY_1_MS + day * 86_400_000
                producer.produce(topic, str(day), partition=partition, timestamp=at_ms)
        assert producer.flush(TIMEOUT_S) == 0
        return producer

    def reset(self, group, query="", **body):
        return self.call("POST", f"/v1/consumer-groups/{group}/offsets:reset{query}", json=body)

    def offsets(self, group):
        return [one["committed_offset"] for one in self.group(group)["partitions"]]

    def warnings(self):
        found, token = {}, ""
        while token is not None:
            page = self.get(f"/v1/group-diagnoses?limit=2&page_token={token}")
            found |= {one["group"]: one["code"] for one in page["diagnoses"]}
            token = page["next_page_token"]
        return found


@contextmanager
def deploy(directory, nodes_count):
    with ExitStack() as stack:
        nodes = stack.enter_context(closing(Nodes(directory, no_failover=True)))
        cluster = []
        for number in range(nodes_count):
            settings = {"SPRAWL_KAFKA_PORT": str(reserve_port(stack)), "SPRAWL_ENABLE_AI": "false"}
            cluster.append(node := nodes.make(f"n{number}", *cluster[:1], **settings))
            node.program = "fast-diagnosis"
            node.spawn()
        until_settled(cluster)
        yield Processes(cluster, stack.enter_context(httpx.Client(timeout=TIMEOUT_S)))
        for node in cluster:
            assert "Traceback" not in node.log.read_text()


@pytest.fixture(scope="module", params=[1, 4])
def deployment(request, tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("groups"), request.param) as started:
        yield started


@pytest.fixture
def sprawl(deployment):
    with deployment.clients:
        yield deployment


@pytest.fixture
def topic(sprawl):
    sprawl.fill(name := sprawl.topic(len(PARTITIONS)))
    return name


def test_stopped_and_stalled_groups_are_reported_until_they_catch_up(sprawl, topic):
    group = unique("g")
    sprawl.reset(group, to="offset:1", topic=topic).raise_for_status()
    eventually(lambda: sprawl.warnings().get(group) == "no_consumer")
    doctor = ctl(sprawl.nodes[0], "doctor")
    assert doctor.returncode == 0 and f"WARNING no_consumer in group {group}" in doctor.stdout
    assert "32 messages waiting" in ctl(sprawl.nodes[0], "group", "show", group).stdout
    assert "no_consumer" in ctl(sprawl.nodes[0], "group", "ls").stdout
    line, text = f'sprawl_group_stuck{{group="{group}"}} 1', {"Accept": "text/plain"}
    eventually(
        lambda: any(
            line in sprawl.call("GET", "/metrics", one, headers=text).text for one in sprawl.nodes
        )
    )

    member, new = sprawl.member(group, topic), sprawl.member(f"{group}-new", topic)
    expected = {group: "consumer_stalled", f"{group}-new": "no_commits"}
    eventually(lambda: len(member.values) == 32 and new.values, member, new)
    sprawl.publish(topic, "x")
    eventually(lambda: len(member.values) == 33, member, new)
    eventually(lambda: sprawl.warnings().items() >= expected.items(), member, new)
    stalled = [one for one in sprawl.group(group)["partitions"] if "stalled_offset" in one]
    assert stalled and all(one["stalled_offset"] == one["committed_offset"] for one in stalled)
    for query in ("", "?dry_run=true"):
        assert sprawl.reset(group, query, to="latest").json()["code"] == "group_not_empty"
    member.consumer.commit(asynchronous=False)
    assert group not in sprawl.warnings()
    assert sprawl.group(group).items() >= {"lag": 0, "lag_s": 0, "diagnosis": None}.items()


def test_a_topic_that_a_running_group_no_longer_reads_is_no_warning(sprawl, topic):
    group, current = unique("g"), sprawl.topic()
    for name in (topic, current):
        sprawl.reset(group, to="earliest", topic=name).raise_for_status()
    eventually(lambda: sprawl.warnings().get(group) == "no_consumer")
    member = sprawl.member(group, current)
    eventually(lambda: member.owned and group not in sprawl.warnings(), member)
    diagnosis = sprawl.group(group)["diagnosis"]
    assert (diagnosis["code"], diagnosis["severity"]) == ("no_consumer", "info")

    def samples():
        pages = (
            sprawl.call("GET", "/metrics", one, headers={"Accept": "text/plain"})
            for one in sprawl.nodes
        )
        found = re.findall(
            rf'sprawl_group_(\w+){{group="{group}"}} (.+)', "".join(it.text for it in pages)
        )
        return {name: float(value) for name, value in found}

    idle = {"members": 1, "stuck": 0, "lag_messages": 0, "lag_seconds": 0}
    eventually(lambda: samples() == idle, member)
    path = f"/v1/consumer-groups/{group}/offsets"
    assert sprawl.call("DELETE", f"{path}/{current}").json()["code"] == "group_not_empty"
    advice = shlex.split(diagnosis["action"].partition("run: sprawlctl ")[2])
    assert ctl(sprawl.nodes[0], *advice, "--yes").returncode == 0
    after = sprawl.group(group)
    assert (after["topics"], after["diagnosis"], sprawl.offsets(group)) == ([current], None, [0])
    assert sprawl.call("DELETE", f"{path}/{topic}").json()["code"] == "offset_not_found"


def test_lag_in_seconds_is_the_age_of_the_next_committed_record(sprawl, topic):
    sprawl.fill(topic, **{"transactional.id": topic}).abort_transaction(TIMEOUT_S)
    before_s = time.time()
    sprawl.fill(topic)
    after_s = time.time()
    sprawl.fill(topic)
    sprawl.reset(topic, to="offset:5", topic=topic).raise_for_status()

    def is_exact():
        asked_s, partitions = time.time(), sprawl.group(topic)["partitions"]
        return all(
            asked_s - after_s <= one["lag_s"] <= time.time() - before_s for one in partitions
        )

    eventually(is_exact)


def test_reset_to_each_kind_of_position(sprawl, topic):
    assert sprawl.reset(topic, "?dry_run=true", to="latest", topic=topic).is_success
    assert sprawl.reset(topic, to="latest").json()["code"] == "group_not_found"
    for to, offset in {
        "latest": 5,
        "earliest": 0,
        "offset:99": 5,
        "time:1960-01-01": 0,
        "-1s": 5,
        "time:2026-01-02": 1,
        "time:2026-01-03T02:00:01+02:00": 3,
    }.items():
        sprawl.reset(topic, to=to, topic=topic).raise_for_status()
        assert sprawl.offsets(topic) == [offset] * 8, to
    for body, text in [
        ({}, "set to, shift_by or offsets"),
        ({"to": "latest", "shift_by": 1}, "cannot be combined"),
        ({"to": "time:2026-01-01T08:00"}, "with a zone"),
        ({"to": "-10"}, "is not a position"),
        ({"to": "latest", "partitions": [0, 8]}, "no partition 8"),
        ({"to": "latest", "topic": "missing"}, "does not exist"),
        ({"offsets": [{"topic": "missing", "partition": 0, "offset": 0}]}, "does not exist"),
        ({"offsets": [{"topic": topic, "offset": 0}]}, "partition"),
    ]:
        response = sprawl.reset(topic, **body)
        assert response.is_client_error and text in response.json()["detail"]
    member = sprawl.member(topic, topic)
    eventually(lambda: sorted(member.values) == ["3"] * 8 + ["4"] * 8, member)


def test_sprawlctl_applies_the_offsets_of_its_preview(sprawl, topic, monkeypatch, capsys):
    command = ["group", "reset", topic, "-n", sprawl.nodes[0].url, "-o", "json"]
    assert main([*command, "2026-01-02", "--topic", topic, "--yes"]) == 0
    assert main([*command, "latest"]) != 0
    capsys.readouterr()
    assert main([*command, "offset:2", "--partition", "7", "--dry-run", "--yes"]) == 0
    assert json.loads(capsys.readouterr().out) == [
        {"topic": topic, "partition": 7, "previous_offset": 1, "offset": 2, "end_offset": 5}
    ]
    assert sprawl.offsets(topic) == [1] * 8
    monkeypatch.setattr(
        "sprawl.cli.ctl.queues.group.confirm", lambda _: sprawl.publish(topic, "x") or True
    )
    assert main([*command, "latest", "--partition", "0"]) == 0
    assert sprawl.offsets(topic) == [5] + [1] * 7


def test_sprawlctl_shifts_offsets_and_takes_a_relative_time(sprawl, topic, capsys):
    command = ["group", "reset", topic, "-n", sprawl.nodes[0].url, "--yes"]
    assert main([*command, "offset:2", "--topic", topic, "--partition", "0"]) == 0
    assert main([*command, "--shift-by", "1"]) != 0
    assert "no offset to shift in partition 1" in capsys.readouterr().err
    assert main([*command, "-1h"]) == 0
    for shift, offset in (("-2", 3), ("1", 4), ("-99", 0), ("99", 5)):
        assert main([*command, "--shift-by", shift]) == 0
        assert sprawl.offsets(topic) == [offset] * 8
    for arguments in ([], ["latest", "--shift-by", "1"], ["-10"], ["--shift-by", "-1h"]):
        assert main([*command, *arguments]) == 2


def test_a_partition_that_is_stuck_on_its_first_record_has_lag(sprawl, topic):
    member = sprawl.member(topic, topic)
    eventually(lambda: len(member.values) == 40, member)
    finished = [TopicPartition(topic, number, 5) for number in PARTITIONS[1:]]
    member.consumer.commit(offsets=finished, asynchronous=False)
    eventually(lambda: sprawl.warnings().get(topic) == "no_commits", member)
    group = sprawl.group(topic)
    assert [one["lag"] for one in group["partitions"]] == [5] + [0] * 7
    assert group["lag"] == 5 and f"partition 0 of topic {topic}" in group["diagnosis"]["detail"]
    assert "group show" not in ctl(sprawl.nodes[0], "group", "show", topic).stdout


def test_a_restart_does_not_hide_a_partition_that_a_stopped_group_was_stuck_in(tmp_path):
    with deploy(tmp_path, 1) as sprawl, sprawl.clients:
        sprawl.fill(topic := sprawl.topic(len(PARTITIONS)))
        member = sprawl.member("g", topic)
        eventually(lambda: len(member.values) == 40, member)
        finished = [TopicPartition(topic, number, 5) for number in PARTITIONS[1:]]
        member.consumer.commit(offsets=finished, asynchronous=False)
        member.consumer.close()
        eventually(lambda: not sprawl.group("g")["members"])
        sprawl.nodes[0].stop()
        sprawl.nodes[0].start()
        eventually(lambda: sprawl.warnings().get("g") == "no_commits")
        group = sprawl.group("g")
        assert [one["lag"] for one in (group, *group["partitions"])] == [None, None] + [0] * 7
        command = group["diagnosis"]["action"].partition("run: sprawlctl ")[2]
        ctl(sprawl.nodes[0], *command.replace(" TO", " earliest --yes").split()).check_returncode()
        assert sprawl.group("g")["lag"] == 5


def test_a_group_that_is_stuck_before_its_first_commit_has_lag(sprawl, topic):
    member = sprawl.member(topic, topic)
    eventually(lambda: sprawl.warnings().get(topic) == "no_commits", member)
    assert [one["lag"] for one in sprawl.group(topic)["partitions"]] == [5] * 8


def test_a_group_that_starts_at_the_end_lags_only_by_later_records(sprawl, topic):
    member = sprawl.member(topic, topic, auto_offset_reset="latest")
    eventually(lambda: len(member.owned) == 8, member)
    sprawl.publish(topic, "xy")
    eventually(lambda: sprawl.group(topic)["lag"] == 2, member)


def test_http_cannot_change_the_offsets_of_a_running_group(sprawl, topic):
    body = {"group_id": topic, "topics": [topic], "members": ["a"]}
    sprawl.call("POST", "/consumer-groups", json=body).raise_for_status()
    member = sprawl.member(topic, topic)
    eventually(lambda: member.owned, member)
    for fields in ({}, {"generation": 1}):
        body = {"group_id": topic, "topic": topic, "offset": 3, **fields}
        assert sprawl.call("POST", "/offsets", json=body).status_code == 409
    assert sprawl.offsets(topic) == [None] * 8
