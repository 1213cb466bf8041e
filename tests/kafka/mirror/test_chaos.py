"""One copier runs under traffic while each broker and each target node is killed and frozen.

``SPRAWL_COPIER_PATH`` names a directory with another version of confluent-kafka for the copier.
"""

import asyncio
import os
import secrets
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from threading import Event

import httpx
import pytest

from sprawl.errors import SprawlError
from sprawl.mirror.acls import Acl, create_acls, delete_acls, list_acls
from sprawl.mirror.admin_client import apis
from sprawl.mirror.groups import Commit, commit_offsets
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.mirror.selection import Partition, Selection
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from sprawl.testing import Cluster
from tests.kafka.mirror.clusters import Mirror, Side
from tests.kafka.mirror.kafka_nodes import kafka_nodes
from tests.support.kafka.acls import creation
from tests.support.kafka.brokers import bootstrap_servers
from tests.support.ports import free_port
from tests.support.programs.child_process import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("apache-kafka", "kcat"),
    pytest.mark.timeout(2400),
]

CREATE_TOPICS = apis.Api("CreateTopics", 19, 2, 7)
TOPIC, PARTITIONS_COUNT = "events", 3
# Their coordinators are the leaders of the three partitions of __consumer_offsets.
GROUPS = ("group-a", "group-b", "group-c")
# A comparison is valid for 10 s, and its report may take 5 s.
CURRENT_S = 15
WAIT_S = 400


def ask(side, request):
    """Run a request with a new client. librdkafka's admin client does not survive these faults."""

    async def run():
        config = {name: value for name, value in side.config.items() if name != "log_level"}
        with closing(KafkaCluster(config)) as cluster:
            cluster.patience_s = 0
            return await request(cluster)

    return asyncio.run(run())


def ask_until_done(side, request):
    def attempt():
        with suppress(SprawlError):
            return [ask(side, request)]

    return wait_for(attempt, "a response", timeout_s=WAIT_S, interval_s=1)[0]


def denial(number):
    return Acl(**creation(f"user{number}", f"deny read topic {TOPIC}"))


class Workload:
    """Writes to the source. ``facts`` has each acknowledged state that the target must reach."""

    def __init__(self, source):
        self.source, self.facts, self.rounds = source, [], count(1)
        self.is_done = Event()

    def produce(self):
        def on_delivery(error, message):
            # The acknowledgement of a duplicate may have no offset.
            if not error and message.offset() is not None:
                self.facts.append(
                    (time.monotonic(), ("end", message.partition()), message.offset() + 1)
                )

        producer = self.source.producer({"log_level": 0, "request.timeout.ms": 5000})
        for number in count():
            producer.produce(
                TOPIC, str(number), partition=number % PARTITIONS_COUNT, on_delivery=on_delivery
            )
            producer.poll(0)
            if self.is_done.wait(0.05):
                assert producer.flush(WAIT_S) == 0
                return

    def commit(self):
        while not self.is_done.wait(1):
            for group in GROUPS:
                offset = self.required(time.monotonic()).get(("end", 0), 0)
                offsets = {Partition(TOPIC, 0): Commit(offset, f"at {offset}")}
                with suppress(SprawlError):
                    ask(self.source, lambda cluster: commit_offsets(cluster, group, offsets))  # noqa: B023
                    self.facts.append((time.monotonic(), ("group", group), offset))

    def change_metadata(self):
        """Create a topic, add an ACL and remove an earlier one."""
        number = next(self.rounds)
        self.create_topic(f"new-{number}", 1)
        self.facts.append((time.monotonic(), ("topic", f"new-{number}"), 1))
        temporary = [
            Acl(**creation("temporary", f"allow read topic t{it}")) for it in (number - 1, number)
        ]
        ask_until_done(self.source, lambda it: create_acls(it, [denial(number), temporary[1]]))
        self.facts.append((time.monotonic(), ("acl", denial(number)), 1))
        ask_until_done(self.source, lambda cluster: delete_acls(cluster, temporary[:1]))

    def create_topic(self, name, partitions):
        async def create(cluster):
            topics = [{"name": name, "num_partitions": partitions, "replication_factor": 3}]
            await cluster.client.ask_any(CREATE_TOPICS, {"topics": topics}, is_write=True)
            await cluster.offsets_of(Partition(name, 0))

        ask_until_done(self.source, create)

    def required(self, before_s):
        return {key: value for at_s, key, value in self.facts[:] if at_s < before_s}


class Observer:
    """Compares the target's status with what it really has."""

    def __init__(self, workload, target, http, urls):
        self.workload, self.target, self.http, self.urls = workload, target, http, urls
        self.samples_count, self.current_at_s = 0, 0

    def get(self, path):
        response = self.http.get(f"{self.urls[0]}/v1/{path}")
        if response.status_code == 404:
            return {}
        # A node that cannot reach a leader warns that its offsets may be stale.
        if "Sprawl-Warning" in response.headers:
            raise httpx.HTTPError("stale")
        return response.raise_for_status().json()

    def read_state(self):
        state = {("topic", one["name"]): 1 for one in self.get("topics?limit=1000")["topics"]}
        for one in self.get(f"topics/{TOPIC}").get("partitions", ()):
            state["end", one["partition"]] = one["high_offset"]
        for group in GROUPS:
            for one in self.get(f"consumer-groups/{group}").get("partitions", ()):
                if one["partition"] == 0:
                    state["group", group] = one["committed_offset"] or 0
        return state | {("acl", one): 1 for one in ask(self.target, list_acls)}

    def find_missing(self, before_s):
        """Return what the target lacks, or None if it cannot be read."""
        try:
            state = self.read_state()
        except httpx.HTTPError, SprawlError:
            self.urls = [*self.urls[1:], self.urls[0]]
            return None
        required = self.workload.required(before_s)
        return {key: (state.get(key), it) for key, it in required.items() if state.get(key, 0) < it}

    def watch(self):
        while not self.workload.is_done.wait(1):
            asked_s = time.monotonic()
            try:
                mirrors = self.get(f"mirrors?prefix={TOPIC}").get("mirrors", ())
            except httpx.HTTPError:
                self.urls = [*self.urls[1:], self.urls[0]]
                continue
            current = {
                it["partition"]
                for one in mirrors
                for it in one["partitions"]
                if it["state"] == "current"
            }
            if current and (missing := self.find_missing(asked_s - CURRENT_S)) is not None:
                ignored = {("end", one) for one in range(PARTITIONS_COUNT) if one not in current}
                ignored |= {("group", one) for one in GROUPS if 0 not in current}
                assert not missing.keys() - ignored, (missing, mirrors)
                self.samples_count += 1
                self.current_at_s = asked_s


@contextmanager
def frozen(node):
    node._process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node._process.send_signal(signal.SIGCONT)


@contextmanager
def killed(*nodes):
    for node in nodes:
        node.kill()
    yield
    for node in nodes:
        node.start()


@pytest.fixture
def secured(tmp_path):
    """Yield three nodes with authentication, and an admin's token."""
    auth, secret = tmp_path / "auth", tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text(secrets.token_hex(32))
    token = create_token(auth, Principal("root", admin=True))
    with closing(Cluster(tmp_path, 3, authFile=auth, clusterSecretFile=secret)) as cluster:
        for node in cluster.nodes:
            node.settings["kafkaPort"] = free_port()
            node.start(wait=False)
        yield cluster, token
        assert not [node.log for node in cluster.nodes if "Traceback" in node.log]


def test_the_copy_ends_equal_and_is_never_falsely_current(tmp_path, secured):
    cluster, token = secured
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
    login |= {"sasl.username": "token", "sasl.password": token, "log_level": 0}
    with ExitStack() as stack:
        brokers, address = stack.enter_context(kafka_nodes(tmp_path))
        source, target = Side(address, {"log_level": 0}), Side(bootstrap_servers(cluster), login)
        mirror, workload = Mirror(address, cluster.urls, "--token", token), Workload(source)
        http = stack.enter_context(
            httpx.Client(headers={"Authorization": f"Bearer {token}"}, timeout=5)
        )
        observer = Observer(workload, target, http, cluster.urls)

        def is_healthy():
            with suppress(SprawlError, httpx.HTTPError):
                topics = ask(source, lambda it: it.fetch_metadata(None)).topics
                views = [
                    http.get(f"{url}/v1/cluster").raise_for_status().json() for url in cluster.urls
                ]
                return all(
                    len(it.isr_nodes) == 3 for one in topics for it in one.partitions
                ) and all(
                    sum(
                        one["voter"] and one["leads"] > 0 and not one["incoming"]
                        for one in view["members"]
                    )
                    == 3
                    for view in views
                )

        def wait(condition, description):
            def check():
                assert copier.process.poll() is None, copier.log
                assert not [task.result() for task in tasks if task.done()]
                return condition()

            wait_for(check, description, timeout_s=WAIT_S, interval_s=1)

        def expect_progress():
            """Wait until a change of every kind has been made and copied."""
            started_s = time.monotonic()
            workload.change_metadata()
            kinds = PARTITIONS_COUNT + len(GROUPS) + 2
            wait(
                lambda: (
                    len({key for at_s, key, _ in workload.facts[:] if at_s > started_s}) >= kinds
                ),
                "traffic",
            )
            written_s = time.monotonic()
            wait(
                lambda: observer.find_missing(written_s) == {},
                lambda: observer.find_missing(written_s),
            )

        workload.create_topic(TOPIC, PARTITIONS_COUNT)
        wait_for(is_healthy, "both clusters", timeout_s=WAIT_S, interval_s=1)
        path = {"PYTHONPATH": os.getenv("SPRAWL_COPIER_PATH", "")}
        copier = stack.enter_context(mirror.running("--acls", "--interval=1s", **path))
        threads = stack.enter_context(ThreadPoolExecutor(3))
        stack.callback(workload.is_done.set)
        tasks = [threads.submit(one) for one in (workload.produce, workload.commit, observer.watch)]
        expect_progress()
        for node in (*brokers, *cluster.nodes):
            for fault in (killed, frozen):
                with fault(node):
                    expect_progress()
                wait(is_healthy, "recovery")
        with killed(*brokers):
            stopped_s = time.monotonic()
            wait(lambda: "cannot reach the source" in copier.log, "an error")
            time.sleep(CURRENT_S + 3)
            assert observer.current_at_s < stopped_s + CURRENT_S
        expect_progress()
        workload.is_done.set()
        assert [task.result() for task in tasks] == [None] * 3 and observer.samples_count > 10
        tasks.clear()

        wait(lambda: observer.find_missing(time.monotonic()) == {}, "the last changes")
        wait(lambda: ask(source, list_acls) == ask(target, list_acls), "equal ACLs")
        wait(
            lambda: {one["state"] for one in mirror.call("status", status=None)} == {"current"},
            "the status",
        )
        assert target.dump(TOPIC) == source.dump(TOPIC)
        for group in GROUPS:
            assert target.committed(group, TOPIC).offset == source.committed(group, TOPIC).offset
        assert {row["result"] for row in mirror.call("verify", "--acls")} == {"equal"}
        assert len(ask(target, lambda it: it.list_topics(Selection()))) == next(workload.rounds)
        assert "Traceback" not in copier.log
