"""``sprawlctl`` shows what a change destroys or stops, on one node and on four."""

import json
import signal
import subprocess
from contextlib import closing

import httpx
import pytest
from confluent_kafka import Consumer, TopicPartition

from tests.support.kafka.nodes import KafkaNodes, address
from tests.support.nodes.sharded import start_sharded
from tests.support.nodes.sprawlctl import ctl_at
from tests.support.polling import until
from tests.support.programs.terminal import sprawlctl_on_terminal
from tests.support.security.users import Admin, login_status, send

pytestmark = pytest.mark.long


class Operator:
    """Runs commands as an admin, against the last node."""

    def __init__(self, admin, cluster):
        self.admin, self.cluster, self.node = admin, cluster, cluster[-1]

    def api(self, method, path, **body):
        return self.admin.call(self.node, method, f"/v1/{path}", **body)

    def add_jobs(self, topic, count):
        headers = {"Authorization": f"Bearer {self.admin.token}"}
        with httpx.Client(
            base_url=self.node.url, headers=headers, timeout=60, verify=False
        ) as http:
            for number in range(count):
                response = http.post(
                    f"/v1/topics/{topic}/messages",
                    content="job",
                    headers={"Sprawl-Key": str(number)},
                )
                assert response.status_code == 201, response.text

    def run(self, *command):
        return ctl_at(self.node.url, *command, "--token", self.admin.token)

    def on_terminal(self, *command, stderr=None):
        target = "-n", self.node.url, "--token", self.admin.token
        return sprawlctl_on_terminal(*command, *target, stderr=stderr)

    def check(self, command, expected, is_applied, *, on_terminal):
        """Preview a command and then apply it. On a terminal, decline it first."""
        dry = self.run(*command, "--dry-run")
        assert (dry.returncode, dry.stderr, expected in dry.stdout) == (0, "", True), dry
        effects = json.loads(self.run(*command, "--dry-run", "-o", "json").stdout)["effects"]
        assert any(expected in one["text"] for one in effects)
        assert not is_applied()
        if on_terminal:
            for answer, status in (("n", 1), ("y", 0)):
                assert not is_applied()
                with self.on_terminal(*command) as terminal:
                    terminal.read_until("anyway?")
                    assert expected in terminal.text
                    terminal.type_line(answer)
                    assert (terminal.wait() != 0) == status
                    assert terminal.text.count(expected) == 1
        else:
            done = self.run(*command)
            assert (done.returncode, done.stderr.count(expected)) == (0, 1), done
        until(is_applied)


def start(folder, nodes, count):
    admin = Admin(folder)
    settings = admin.settings(SPRAWL_ENABLE_AI="false")
    del settings["SPRAWL_KAFKA_PORT"]
    headers = {"Authorization": f"Bearer {admin.token}"}
    return Operator(admin, start_sharded(nodes, count, headers=headers, **settings))


@pytest.fixture(scope="module", params=[1, 4])
def operator(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("previews")
    with closing(KafkaNodes(folder, no_failover=True)) as nodes:
        yield start(folder, nodes, request.param)
        for one in nodes.all:
            assert "Traceback" not in one.log.read_text()


@pytest.fixture(params=[False, True], ids=["script", "terminal"])
def on_terminal(request):
    return request.param


def test_a_count_limit_names_the_kafka_group_that_loses_records(operator, on_terminal):
    topic, group = f"events-{on_terminal}", f"audit-{on_terminal}"
    operator.api("PUT", f"topics/{topic}")
    operator.add_jobs(topic, 100)
    login = {
        "sasl.mechanism": "PLAIN",
        "sasl.username": "ops",
        "sasl.password": operator.admin.token,
    }
    config = {"bootstrap.servers": address(operator.node), "security.protocol": "sasl_plaintext"}
    with closing(Consumer(config | login | {"group.id": group, "log_level": 0})) as consumer:
        consumer.commit(offsets=[TopicPartition(topic, 0, 10)], asynchronous=False)
    operator.check(
        ("topic", "edit", topic, "--retention-count", "5"),
        f"count of 5 messages deletes 85 unread messages of consumer group {group}",
        lambda: operator.api("GET", f"topics/{topic}")["messages"] == 5,
        on_terminal=on_terminal,
    )


def test_a_seek_counts_the_jobs_that_it_skips(operator, on_terminal):
    name = f"billing-{on_terminal}"
    operator.api("PUT", f"topics/{name}", partitions=8)
    operator.api("PUT", f"subscriptions/{name}", topics=[name])
    operator.add_jobs(name, 50)
    operator.check(
        ("subscription", "seek", name, "latest"),
        f"the seek skips 50 unread messages of subscription {name}",
        lambda: operator.api("GET", f"subscriptions/{name}")["backlog"] == 0,
        on_terminal=on_terminal,
    )


def test_a_second_subscription_counts_the_jobs_that_it_skips(operator, on_terminal):
    name = f"emails-{on_terminal}"
    operator.api("PUT", f"topics/{name}", partitions=8)
    operator.api("PUT", f"subscriptions/{name}-first", topics=[name])
    operator.add_jobs(name, 20)
    operator.check(
        ("subscription", "create", name, name),
        f"subscription {name} skips 20 stored messages of topic {name}",
        lambda: (
            operator.admin.request(operator.node, "GET", f"/v1/subscriptions/{name}").is_success
        ),
        on_terminal=on_terminal,
    )


def add_schedules(operator, name):
    token = operator.admin.create(operator.node, name, publish=["reports"])
    for number in range(4):
        body = {"topic": "reports", "cron": "0 0 29 2 *"}
        send(operator.node, token, "PUT", f"/v1/schedules/{name}-{number}", body).raise_for_status()
    return token


def test_a_revocation_names_the_schedules_that_stop(operator, on_terminal):
    name = f"cron-{on_terminal}"
    token = add_schedules(operator, name)
    operator.check(
        ("token", "revoke", name),
        f"schedule {name}-3 stops publishing to topic reports",
        lambda: login_status(operator.node, token) == 401,
        on_terminal=on_terminal,
    )


def test_there_is_no_question_without_effects_or_with_yes(operator):
    operator.api("PUT", "topics/quiet", partitions=8)
    operator.add_jobs("quiet", 3)
    for command in (
        ("subscription", "create", "quiet", "quiet", "--from", "earliest"),
        ("topic", "edit", "quiet", "--retention-count", "100"),
        ("subscription", "seek", "quiet", "latest", "--yes"),
    ):
        with operator.on_terminal(*command) as terminal:
            assert (terminal.wait(), "?" in terminal.text) == (0, False), terminal.text
    assert "skips 3 unread messages" in terminal.text


def test_a_script_that_discards_stderr_does_not_hang_at_a_question(operator):
    operator.api("PUT", "topics/silent")
    operator.api("PUT", "subscriptions/silent-first", topics=["silent"])
    operator.add_jobs("silent", 3)
    command = "subscription", "create", "silent", "silent"
    with operator.on_terminal(*command, stderr=subprocess.DEVNULL) as terminal:
        assert terminal.wait() == 0
    assert operator.api("GET", "subscriptions/silent")["backlog"] == 0


def test_a_limit_counts_the_stored_messages_of_a_topic_without_consumers(operator):
    operator.api("PUT", "topics/archive")
    operator.add_jobs("archive", 10)
    operator.check(
        ("topic", "edit", "archive", "--retention-count", "1"),
        "count of 1 message deletes 9 stored messages of topic archive now",
        lambda: operator.api("GET", "topics/archive")["messages"] == 1,
        on_terminal=True,
    )


def test_a_deletion_needs_yes_in_a_script_and_warns(operator):
    operator.api("PUT", "subscriptions/doomed", topics=["doomed"])
    operator.add_jobs("doomed", 3)
    assert operator.run("topic", "delete", "doomed").returncode == 2
    done = operator.run("topic", "delete", "doomed", "--yes")
    assert (done.returncode, done.stderr.count("3 unread messages of subscription doomed")) == (
        0,
        1,
    )


def test_a_dry_run_shows_the_units_of_its_values(operator):
    operator.api("PUT", "topics/units")
    options = "--retention-age", "7", "--retention-bytes", "2048", "--dry-run"
    shown = operator.run("topic", "edit", "units", *options).stdout
    assert all(one in shown for one in ("7s", "2KiB", "Effects: none")), shown


def test_effects_on_an_unreachable_node_are_unknown_and_block_no_revocation(tmp_path):
    with closing(KafkaNodes(tmp_path, no_failover=True)) as nodes:
        operator = start(tmp_path, nodes, 4)
        token = add_schedules(operator, "leaked")
        table = operator.api("GET", "slots")["slots"]
        members = operator.api("GET", "cluster")
        needed = {table[0]["leader"], members["leader"], operator.node.name}
        # The slots of a killed node could fail over before the preview.
        next(one for one in operator.cluster if one.name not in needed).signal(signal.SIGSTOP)
        done = operator.run("token", "revoke", "leaked")
        assert (done.returncode, login_status(operator.node, token)) == (0, 401)
        assert "the effect on schedules is unknown" in done.stderr


def test_a_change_that_outgrows_its_question_is_asked_about_again(operator):
    operator.api("PUT", "topics/busy", partitions=4)
    operator.api("PUT", "subscriptions/busy", topics=["busy"])

    def confirm(command, *questions):
        """Publish eight jobs while each question is open."""
        with operator.on_terminal(*command) as terminal:
            for question in questions:
                terminal.read_until(question)
                operator.add_jobs("busy", 8)
                terminal.type_line("y")
            assert terminal.wait() == 0, terminal.text
        return terminal.text

    operator.add_jobs("busy", 5)
    confirm(("subscription", "seek", "busy", "latest"), "anyway?")
    assert operator.api("GET", "subscriptions/busy")["backlog"] == 8
    confirm(("topic", "purge", "busy"), "of busy?")
    until(lambda: operator.api("GET", "subscriptions/busy")["backlog"] == 8)
    text = confirm(("subscription", "delete", "busy"), "the messages?", "change anyway?")
    assert "16 unread messages (up to 32 if" in text
