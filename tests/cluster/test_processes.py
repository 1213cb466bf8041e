"""``sprawl --processes N``: several nodes behind one HTTP port."""

import subprocess
import sys
from contextlib import suppress

import httpx
import psutil
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.api.calls import ask, payloads, publish, store
from tests.support.nodes.sharded import SETTLE_S, slot_rows
from tests.support.polling import until
from tests.support.ports import free_port

RECEIVED = "sprawl_messages_received"
TOPICS = [f"t{at}" for at in range(12)]


class Host:
    """A supervisor and its processes."""

    def __init__(self, folder, name):
        self.directory, self.log = folder / name, folder / f"{name}.log"
        bind_port, port = free_port(3), free_port()
        self.seed = f"127.0.0.1:{bind_port}"
        self.url = f"http://127.0.0.1:{port}"
        self._flags = [f"-nodeId={name}", f"-httpPort={port}", f"-bindPort={bind_port}"]
        self._flags += ["-httpAddr=127.0.0.1", "-bindAddr=127.0.0.1", "-healthPort=0"]
        self.process = None

    def start(self, count, *flags):
        command = [sys.executable, "-m", "sprawl.cli.node", "--processes", str(count)]
        command += [*self._flags, f"-diskStoragePath={self.directory}", *flags]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, stderr=log)
        return self.process

    def settle(self, count, copies):
        def is_settled():
            assert self.process.poll() is None, self.log.read_text()
            with suppress(httpx.TransportError):
                members = [m for m in ask(self, "/v1/cluster")["members"] if m["replicas"]]
                totals = [sum(m[key] for m in members) for key in ("leads", "replicas", "incoming")]
                return len(members) == count and totals == [4_096, copies * 4_096, 0]

        until(is_settled, timeout_s=SETTLE_S)

    def children(self):
        return psutil.Process(self.process.pid).children()

    def stop(self):
        self.process.terminate()
        assert self.process.wait(120) == 0

    def kill(self):
        if self.process is not None and self.process.poll() is None:
            for process in (self.process, *self.children()):
                process.kill()
            self.process.wait()


@pytest.fixture
def hosts(tmp_path):
    made = [Host(tmp_path, name) for name in "abc"]
    yield made
    for host in made:
        host.kill()


def fill(host, payload):
    for topic in TOPICS:
        store(host, topic, payload)


def assert_stored(host, *expected):
    assert [payloads(host, topic) for topic in TOPICS] == [list(expected)] * len(TOPICS)


@pytest.mark.long
def test_processes_divide_the_slots_and_a_killed_one_is_restarted(hosts):
    host = hosts[0]
    host.start(2)
    host.settle(2, copies=1)
    assert {ask(host, "/v1/node")["node_id"] for _ in range(30)} == {"a", "p1-a"}
    fill(host, "one")
    for child in host.children():
        child.kill()
        until(lambda child=child: not child.is_running() and len(host.children()) == 2)
        assert_stored(host, "one")
    fill(host, "two")
    assert_stored(host, "one", "two")
    host.stop()
    # With one copy, nothing is acknowledged at level quorum.
    assert "Unclean leader election" not in host.log.read_text()
    assert host.start(1).wait(60) == 1
    assert "start with -processes=2" in host.log.read_text()


@pytest.mark.long
def test_the_first_memory_only_process_starts_with_a_log(hosts):
    """Without one, an early publish would make it reject every join."""
    host = hosts[0]
    host.start(2, "-storageType=memory")
    host.settle(2, copies=1)
    fill(host, "one")
    assert_stored(host, "one")
    assert "starting again" not in host.log.read_text()


@pytest.mark.long
def test_the_shared_port_has_the_metrics_of_all_processes(hosts):
    host = hosts[0]
    host.start(2)
    host.settle(2, copies=1)
    fill(host, "one")

    def received(url):
        text = httpx.get(f"{url}/metrics", headers={"Accept": "text/plain"}, timeout=60).text
        (family,) = (f for f in text_string_to_metric_families(text) if f.name == RECEIVED)
        return {sample.labels.get("process"): sample.value for sample in family.samples}

    members = ask(host, "/v1/cluster")["members"]
    own = {m["node_id"]: received(f"http://127.0.0.1:{m['http_port']}")[None] for m in members}
    assert sum(own.values()) == len(TOPICS)
    # Each request opens a connection, which either process may accept.
    for _ in range(10):
        assert received(host.url) == own
        document = ask(host, "/metrics")
        assert (document["node_id"], document["store"]["messages_stored"]) == ("a", len(TOPICS))


@pytest.mark.long
def test_an_existing_node_gains_processes_which_stop_with_their_supervisor(hosts):
    host = hosts[0]
    host.start(1)
    host.settle(1, copies=1)
    fill(host, "old")
    host.stop()
    host.start(3)
    host.settle(3, copies=1)
    assert_stored(host, "old")
    until(lambda: "Dropped the local copy" in host.log.read_text())
    httpx.post(f"{host.url}/v1/cluster/members/p2-a:decommission", timeout=60).raise_for_status()
    host.settle(2, copies=1)
    assert_stored(host, "old")
    host.process.kill()
    host.process.wait()
    until(lambda: host.log.read_text().count("node stopped") == 4)


@pytest.mark.long
def test_each_host_stores_one_copy_and_three_survive_the_loss_of_one(hosts):
    first = hosts[0]
    for count, host in enumerate(hosts, 1):
        host.start(2, *([f"-seeds={first.seed}"] if count > 1 else []))
        host.settle(2 * count, copies=count)
        fill(host, str(count))
    for row in slot_rows(first):
        assert sorted(name[-1] for name in row["replicas"]) == ["a", "b", "c"]
    first.kill()
    assert_stored(hosts[1], "1", "2", "3")


@pytest.mark.long
def test_bootstrap_expect_counts_hosts_and_not_processes(hosts):
    first, second, _ = hosts
    flags = "-bootstrapExpect=2", f"-seeds={first.seed}"
    first.start(2, *flags)
    first.settle(2, copies=1)
    until(lambda: "1 of 2 storage nodes" in httpx.get(f"{first.url}/ready", timeout=60).text)
    assert publish(first, "t", "early").status_code == 503
    second.start(2, *flags)
    second.settle(4, copies=2)
    fill(first, "formed")
    assert_stored(second, "formed")


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (["-bindPort=65535"], "65536 does not exist"),
        (["-bindPort=20000", "-httpPort=20001"], "20001 is used for -httpPort"),
        (["-processes=64", "-memoryMaxSize=16MiB"], "need a -memoryMaxSize of at least"),
    ],
)
def test_settings_that_cannot_be_divided_are_rejected(hosts, flags, error):
    assert hosts[0].start(2, *flags).wait(60) == 2
    assert error in hosts[0].log.read_text()
