"""The image and the Compose file, in a container engine."""

import json
import re
import subprocess
import uuid
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from tests.support import needs
from tests.support.api.calls import ask, payloads, publish, store
from tests.support.polling import until
from tests.support.ports import free_ports

pytestmark = [pytest.mark.long, pytest.mark.needs("image"), pytest.mark.timeout(1200)]
ROOT = Path(__file__).resolve().parents[2]
RESTRICTIONS = ["--read-only", "--cap-drop=ALL", "--security-opt=no-new-privileges"]


def run(*command):
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def engine(*arguments):
    return run(needs.image(), *arguments)


def is_ready(node):
    with suppress(httpx.TransportError):
        return httpx.get(f"{node.url}/ready").is_success


@pytest.fixture
def node():
    (port,) = free_ports(1)
    name = f"sprawl-test-{uuid.uuid4().hex[:8]}"
    limits = ["--memory=256m", "--memory-swap=256m", "--cpus=0.5"]
    limits += ["--ulimit=nofile=1024:1024", "--ulimit=nproc=1024:1024"]
    engine("create", "--name", name, *RESTRICTIONS, *limits, f"-p127.0.0.1:{port}:8080", "sprawl")
    try:
        engine("start", name)
        started = SimpleNamespace(name=name, url=f"http://127.0.0.1:{port}")
        until(lambda: is_ready(started), timeout_s=180)
        yield started
    finally:
        subprocess.run([needs.image(), "logs", name], check=False)
        engine("rm", "--force", "--volumes", name)


def test_a_restricted_container_keeps_its_messages_across_a_restart(node):
    assert engine("exec", node.name, "stat", "--format=%u", "/proc/1") == "10001"
    (description,) = json.loads(engine("inspect", node.name))
    engine("exec", node.name, *description["Config"]["Healthcheck"]["Test"][1:])
    engine("exec", node.name, "sprawlctl", "publish", "-t", "orders", "-m", "first")
    store(node, "orders", "second")
    engine("stop", "-t", "30", node.name)
    assert engine("inspect", "--format={{.State.ExitCode}}", node.name) == "0"
    engine("start", node.name)
    until(lambda: is_ready(node), timeout_s=180)
    assert payloads(node, "orders") == ["first", "second"]


def test_the_default_settings_fit_the_memory_limit(node):
    ask(node, "/ai/status")  # Starts the predictor's process.
    with httpx.Client(base_url=node.url, timeout=60) as client:
        for _ in range(600):
            assert client.post("/v1/topics/large/messages", content=b"x" * 2**20).status_code == 201
        assert client.get("/v1/topics/large/messages?from=earliest&limit=1").is_success
    events = "cd /sys/fs/cgroup; cat memory.events 2>/dev/null || cat memory/memory.oom_control"
    assert re.search(r"oom_kill 0\b", engine("exec", node.name, "sh", "-c", events))


@pytest.fixture
def compose(monkeypatch):
    monkeypatch.setenv("SPRAWL_STORAGE_CLOUD_ENABLED", "true")
    program = needs.compose().split()
    project = ["-p", f"sprawl-test-{uuid.uuid4().hex[:8]}", "-f", ROOT / "deploy/compose.yaml"]
    yield lambda *arguments: run(*program, *project, *arguments)
    subprocess.run([*program, *project, "logs"], check=False)
    run(*program, *project, "down", "--volumes")


@pytest.mark.needs("compose")
@pytest.mark.needs("kcat")
def test_the_compose_cluster_keeps_its_messages_in_new_containers(compose):
    nodes = [SimpleNamespace(url=f"http://127.0.0.1:{port}") for port in (18080, 18081, 18082)]
    compose("up", "--detach")
    until(lambda: all(map(is_ready, nodes)), timeout_s=180)
    until(lambda: publish(nodes[0], "probe", "").headers.get("Sprawl-Durability") == "quorum-disk")
    store(nodes[0], "my-topic", "hello")
    assert payloads(nodes[2], "my-topic") == ["hello"]
    assert run("kcat", "-b", "127.0.0.1:19092", "-C", "-t", "my-topic", "-e") == "hello"

    # New containers can have other addresses.
    compose("down")
    compose("up", "--detach")
    until(lambda: all(map(is_ready, nodes)), timeout_s=180)
    store(nodes[1], "my-topic", "again")
    assert payloads(nodes[2], "my-topic") == ["hello", "again"]
