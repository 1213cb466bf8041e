"""Run the Go worker of the manual from the page's own text."""

import itertools
import signal
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import httpx
import pytest

from sprawl._native import slot_of
from sprawl.client.sync import Client
from sprawl.testing import Node
from tests.support.kafka.deployment import deploy, wait_for_balance
from tests.support.nodes.sharded import slot_rows
from tests.support.programs.child_process import ROOT, Program, wait_for
from tests.support.programs.shell import blocks_of

pytestmark = [pytest.mark.long, pytest.mark.needs("go"), pytest.mark.timeout(600)]

(SOURCE,) = blocks_of((ROOT / "docs/http-worker.md").read_text(), "go")


def build(directory: Path, source: str) -> Path:
    (directory / "worker.go").write_text(source)
    for command in ("vet", "build"):
        subprocess.run(["go", command, "worker.go"], cwd=directory, check=True)
    return directory / "worker"


@pytest.fixture(scope="module")
def binary(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("worker"), SOURCE)


@pytest.fixture(scope="module")
def short_lease_binary(tmp_path_factory: pytest.TempPathFactory) -> Path:
    source = SOURCE.replace("leaseSeconds   = 30", "leaseSeconds   = 3")
    assert source != SOURCE
    return build(tmp_path_factory.mktemp("short-lease"), source)


def submit(node: Node, *payloads: str, topic: str = "naps") -> None:
    """Publish jobs whose ids are their payloads."""
    with Client(node.url) as client:
        client.subscriptions().put("sleeper", topics=[topic])
        for payload in payloads:
            client.publish(topic, payload, idempotency_key=payload)


def output(worker: Program, count: int) -> list[str]:
    wait_for(lambda: len(worker.lines()) >= count, worker.lines)
    return [line.decode() for line in worker.lines()]


def state_of(node: Node, job_id: str) -> str:
    with Client(node.url) as client:
        return client.status(job_id).state


def test_jobs_are_acknowledged_or_dead_lettered(binary: Path, node: Node) -> None:
    submit(node, "2s", "soon")
    with Program(binary, "sleeper", node.url) as worker:
        assert sorted(output(worker, 4)) == [
            "ack 2s: ok",
            "started 2s, attempt 1",
            "started soon, attempt 1",
            "term soon: ok",
        ]


def test_missing_subscription_is_not_retried(binary: Path, node: Node) -> None:
    with Program(binary, "missing", node.url) as worker:
        assert worker.process.wait(30) == 1
        assert "subscription_not_found" in worker.log


def test_cancellation_stops_the_job(binary: Path, node: Node) -> None:
    submit(node, "1h")
    with Program(binary, "sleeper", node.url) as worker, Client(node.url) as client:
        output(worker, 1)
        client.cancel("1h")
        assert output(worker, 2)[1] == "nack 1h: ok"
    assert state_of(node, "1h") == "cancelled"


def test_shutdown_finishes_a_job_that_outlasts_its_lease(
    short_lease_binary: Path, node: Node
) -> None:
    submit(node, "8s")
    with Program(short_lease_binary, "sleeper", node.url) as worker:
        output(worker, 1)
        worker.process.terminate()
        with Program(short_lease_binary, "sleeper", node.url) as second:
            assert worker.finish() == [b"started 8s, attempt 1", b"ack 8s: ok"]
            assert second.lines() == []


@pytest.mark.parametrize("duration", ["2s", "12s"], ids=["late-ack", "late-extend"])
def test_expired_lease_does_not_repeat_the_job(
    short_lease_binary: Path, node: Node, duration: str
) -> None:
    submit(node, duration)
    with Program(short_lease_binary, "sleeper", node.url) as worker:
        output(worker, 1)
        worker.process.send_signal(signal.SIGSTOP)
        wait_for(lambda: state_of(node, duration) != "leased", "the expiry of the lease")
        worker.process.send_signal(signal.SIGCONT)
        assert output(worker, 2)[1] == f"ack {duration}: ok"
    assert state_of(node, duration) == "acknowledged"


def test_lost_pull_response_costs_no_attempt(binary: Path, node: Node) -> None:
    lost = []

    class DropResponse(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            headers = {name: self.headers[name] for name in ("Content-Type", "Pull-Id")}
            response = httpx.post(node.url + self.path, content=body, headers=headers, timeout=30)
            lost.extend(response.json()["messages"])

    submit(node, "1ms")
    with HTTPServer(("127.0.0.1", 0), DropResponse) as proxy:
        threading.Thread(target=proxy.handle_request, daemon=True).start()
        proxy_url = f"http://127.0.0.1:{proxy.server_port}"
        with Program(binary, "sleeper", proxy_url, node.url) as worker:
            assert output(worker, 2) == ["started 1ms, attempt 1", "ack 1ms: ok"]
    assert len(lost) == 1


def test_running_job_survives_a_killed_leader(binary: Path, tmp_path: Path) -> None:
    with deploy(tmp_path, 3) as cluster:
        wait_for_balance(cluster)
        leader, survivor, _ = cluster.nodes
        rows = slot_rows(leader)
        names = (f"naps{number}" for number in itertools.count())
        leader_id = leader.settings["nodeId"]
        topic = next(name for name in names if rows[slot_of(name, 0)]["leader"] == leader_id)
        submit(survivor, "10s", topic=topic)
        with Program(binary, "sleeper", *(node.url for node in cluster.nodes)) as worker:
            output(worker, 1)
            waiting = [f"{number}ms" for number in range(1, 21)]
            submit(survivor, *waiting, topic=topic)
            leader.kill()
            assert len(worker.lines()) == 1, "the kill came too late"
            jobs = ["10s", *waiting]
            expected = [f"started {job}, attempt 1" for job in jobs]
            expected += [f"ack {job}: ok" for job in jobs]
            assert sorted(output(worker, len(expected))) == sorted(expected)
            assert "retrying" in worker.log
        assert {state_of(survivor, job) for job in jobs} == {"acknowledged"}
