"""Shell commands and settings that users of the legacy API rely on.

Each command runs twice: as ``sprawl`` or ``sprawlctl`` from PATH, and as ``./sprawl`` or
``./sprawlctl`` through a symlink in the working directory.
"""

import json
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.support.cloud import servers
from tests.support.programs.shell import Workspace, with_needs

pytestmark = pytest.mark.timeout(600)

PORTS = (8080, 8081, 8087, 8091, 8092, 7946, 7947, 7950)
"""The ports that the commands use. Each is replaced with a free port."""

FIRST_NODE = "SPRAWL_HEALTH_PORT=8091 ./sprawl -bindAddr=127.0.0.1 -bindPort=7946 -httpPort=8080"

Check = Callable[[Workspace, str], None]


def starts(http: int, health: int) -> Check:
    """Build a check that the node listens on its ports, accepts a publish and stops on Ctrl-C."""

    def check(workspace: Workspace, command: str) -> None:
        node = workspace.start_node(command, http)
        assert httpx.get(f"{workspace.url(health)}/health", timeout=60).json()["status"] in {
            "ok",
            "warning",
        }
        response = httpx.get(f"{workspace.url(health)}/metrics", timeout=60)
        assert response.headers["content-type"].startswith("text/plain")
        assert "\nsprawl_" in response.text
        assert "router" in httpx.get(f"{workspace.url(http)}/metrics", timeout=60).json()
        receipt = httpx.post(
            f"{workspace.url(http)}/publish", json={"topic": "t", "payload": "x"}, timeout=60
        )
        assert receipt.json()["status"] == "published"
        ended = node.interrupted()
        assert ended.status == 0, ended.stderr
        assert f"HTTP server listening on 0.0.0.0:{workspace.ports[http]}\n" in ended.stderr

    return check


def joins(workspace: Workspace, command: str) -> None:
    """Check that the node joins the first node and that both see a published message."""
    first = spelled(FIRST_NODE, "as typed" if "./sprawl" in command else "changed")
    workspace.start_node(first, 8080)
    second = workspace.start_node(command, 8081)
    ready = f"{workspace.url(8092)}/ready"
    second.until(lambda: httpx.get(ready, timeout=60).status_code == 200, "the node is ready")
    statuses = [
        httpx.get(f"{workspace.url(port)}/status", timeout=60).json() for port in (8080, 8081)
    ]
    assert statuses[0]["cluster_members"] == statuses[1]["cluster_members"]
    assert len({status["node_id"] for status in statuses}) == 2
    message = {"topic": "t", "payload": "x"}
    sent = httpx.post(f"{workspace.url(8081)}/publish", json=message, timeout=60).json()
    found = httpx.get(f"{workspace.url(8080)}/messages/{sent['id']}", timeout=60).json()
    assert found["payload"] == "x"
    ended = second.interrupted()
    assert ended.status == 0, ended.stderr


def makes_its_directory(workspace: Workspace, command: str) -> None:
    assert workspace.run(command).status == 0
    assert (workspace.directory / command.rsplit(maxsplit=1)[-1]).is_dir()


def subscribes(workspace: Workspace, command: str) -> None:
    """Check that, without a terminal, the command creates the subscription and exits."""
    ended = workspace.run(command)
    assert ended.status == 0, ended.stderr
    line = rf"Subscribed to my-topic on {re.escape(workspace.url(8080))} \(ID: (\S+)\)\n"
    found = re.fullmatch(line, ended.stdout)
    assert found, ended.stdout
    gone = httpx.delete(f"{workspace.url(8080)}/subscribe/{found[1]}", timeout=60)
    assert gone.json() == {"id": found[1], "status": "unsubscribed"}


def publishes(workspace: Workspace, command: str) -> None:
    ended = workspace.run(command)
    assert ended.status == 0, ended.stderr
    first, last = ended.stdout.splitlines()
    assert last == "Published 1 messages (0 failures)"
    message = httpx.get(
        f"{workspace.url(8080)}/messages/{first.removeprefix('ID: ')}", timeout=60
    ).json()
    assert (message["topic"], message["payload"]) == ("my-topic", "Hello, World!")


def shows_the_store(workspace: Workspace, command: str) -> None:
    httpx.post(
        f"{workspace.url(8080)}/publish", json={"topic": "stored", "payload": "12345"}, timeout=60
    )
    store = json.loads(workspace.run(command).stdout)
    assert next(iter(store)) == "storage_type"
    memory = store["memory"]
    assert memory["enabled"]
    assert memory["messages"] == memory["message_count"] >= 1
    assert "stored" in memory["topics"]
    assert [store[tier]["enabled"] for tier in ("disk", "cloud")] == [True, False]


def moves_messages(workspace: Workspace, command: str) -> None:
    """Check the tiering script. The age thresholds are hours, so it requests the moves."""
    ended = workspace.run(command, seconds=150, SPRAWL_URL=workspace.url(8080))
    assert ended.status == 0, ended.stderr
    assert ended.stdout.splitlines()[-1] == "OK: every message moved and stayed readable"


def await_predictor(workspace: Workspace, command: str) -> Any:
    """Retry until the predictor has enough samples and CPU time, and return its response."""
    deadline = time.monotonic() + 300
    while not (response := json.loads(workspace.run(command, 200).stdout))["success"]:
        assert response["code"] in ("unavailable", "not_enough_points"), response
        assert time.monotonic() < deadline, response
        time.sleep(float(response.get("retry_after", 1)))
    return response


def forecasts(workspace: Workspace, command: str) -> None:
    """Check that the command returns a forecast for the requested resource."""
    response = await_predictor(workspace, command)
    assert response["resource"] == command.partition("resource=")[2].split()[0]
    assert response["lower"] <= response["prediction"] <= response["upper"]


def trains(workspace: Workspace, command: str) -> None:
    """Check that training succeeds, even just after startup."""
    response = await_predictor(workspace, command)
    assert response["message"] == "Training completed for cpu,memory,message_rate"


def _ai(resource: str) -> str:
    return f"curl http://localhost:8080/ai/predictions?resource={resource} | jq"


_NODE = "./sprawl -bindAddr=127.0.0.1 -bindPort=7946 -httpPort=8080"
_DISK = (
    "SPRAWL_HEALTH_PORT=8091 SPRAWL_STORAGE_DISK_ENABLED=true "
    "SPRAWL_STORAGE_DISK_PATH=./data/node1/disk"
)

DISK_NODE = f"{_DISK} {_NODE}"
ALL_TIERS = (
    "MINIO_ENDPOINT=http://localhost:9000 MINIO_ACCESS_KEY=minioadmin MINIO_SECRET_KEY=minioadmin "
    f"{_DISK} SPRAWL_STORAGE_CLOUD_ENABLED=true SPRAWL_STORAGE_CLOUD_BUCKET=sprawl-messages "
    f"SPRAWL_STORAGE_MEMORY_TO_DISK_AGE=3600 SPRAWL_STORAGE_DISK_TO_CLOUD_AGE=86400 {_NODE}"
)

COMMANDS: dict[str, Check] = {
    # Running a node with tiered storage.
    "mkdir -p data/node1/disk": makes_its_directory,
    DISK_NODE: starts(8080, 8091),
    # Without MinIO the cloud tier is degraded, but the node still serves requests.
    ALL_TIERS: starts(8080, 8091),
    # Basic usage.
    "./sprawlctl -n http://localhost:8080 subscribe -t my-topic": subscribes,
    './sprawlctl -n http://localhost:8080 publish -t my-topic -m "Hello, World!"': publishes,
    "curl http://localhost:8080/store | jq": shows_the_store,
    "./scripts/verify-tiering.sh": moves_messages,
    _ai("cpu"): forecasts,
    "curl -X POST http://localhost:8080/ai/train?resource=cpu,memory,message_rate | jq": trains,
    # Port configuration.
    "SPRAWL_HEALTH_PORT=8091 ./sprawl -bindAddr=127.0.0.1 -bindPort=7950 -httpPort=8087": starts(
        8087, 8091
    ),
    # Predictions.
    _ai("memory"): forecasts,
    _ai("message_rate"): forecasts,
    _ai("network"): forecasts,
    # Running a cluster.
    FIRST_NODE: starts(8080, 8091),
    "SPRAWL_HEALTH_PORT=8092 ./sprawl -bindAddr=127.0.0.1 -bindPort=7947 -httpPort=8081 "
    "-seeds=127.0.0.1:7946": joins,
}


def is_listed(line: str) -> Check:
    """Build a check that ``-printConfig`` shows each value and its source variable."""

    def check(workspace: Workspace, command: str) -> None:
        name, _, values = command.partition("=")
        for value in values.split("|"):
            ended = workspace.run(f"{name}={value} sprawl -printConfig")
            assert ended.status == 0, ended.stderr
            expected = f"{line.format(value)}  # environment {name}"
            assert expected in ended.stdout.splitlines(), ended.stdout

    return check


def has_default(line: str) -> Check:
    """Build a check that ``-helpAll`` lists the setting and that its default is ``line``."""

    def check(workspace: Workspace, command: str) -> None:
        name = command.split(maxsplit=1)[0]
        assert re.search(rf"(?<!\S){name}(?![-\w])", workspace.run("sprawl -helpAll").stdout)
        assert f"{line}  # default" in workspace.run("sprawl -printConfig").stdout.splitlines()

    return check


SETTINGS: dict[str, Check] = {
    "SPRAWL_STORAGE_DISK_ENABLED=true|false": is_listed("diskEnabled = {}"),
    "SPRAWL_STORAGE_CLOUD_ENABLED=true|false": is_listed("cloudEnabled = {}"),
    "SPRAWL_STORAGE_DISK_PATH=/path/to/rocksdb": is_listed('diskStoragePath = "{}"'),
    "MINIO_ENDPOINT=http://minio:9000": is_listed('s3Endpoint = "{}"'),
    "MINIO_ACCESS_KEY=your-access-key": is_listed('# s3AccessKey = "***"'),
    "MINIO_SECRET_KEY=your-secret-key": is_listed('# s3SecretKey = "***"'),
    "SPRAWL_STORAGE_MEMORY_MAX_SIZE=104857600": is_listed("memoryMaxSize = {}"),
    "SPRAWL_STORAGE_MEMORY_TO_DISK_AGE=3600": is_listed("memoryToDiskAge = {}"),
    "SPRAWL_STORAGE_DISK_TO_CLOUD_AGE=86400": is_listed("diskToCloudAge = {}"),
    "-bindAddr string": has_default('bindAddr = "0.0.0.0"'),
    "-bindPort int": has_default("bindPort = 7946"),
    "-httpAddr string": has_default('# httpAddr = "0.0.0.0"'),
    "-httpPort int": has_default("httpPort = 8080"),
    "-seeds string": has_default('# seeds = ""'),
    "SPRAWL_HEALTH_PORT": has_default("# healthPort = 8081"),
}


def test_every_port_is_substituted() -> None:
    # The MinIO port, two ages, and the first octet of an address.
    others = {"9000", "3600", "86400", "127"}
    numbers = {n for command in COMMANDS for n in re.findall(r"\b\d{3,}\b", command)}
    assert numbers - others == {str(port) for port in PORTS}


def spelled(command: str, spelling: str) -> str:
    """Return the command unchanged, or rewritten to find the programs on PATH."""
    if spelling == "as typed":
        return command
    return re.sub(r"(?<!\S)\./(sprawl|sprawlctl)(?!\S)", r"\1", command)


@pytest.fixture(scope="module", params=["changed", "as typed"])
def spelling(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def workspace(tmp_path: Path, spelling: str) -> Iterator[Workspace]:
    workspace = Workspace(tmp_path, PORTS, linked_in=None if spelling == "changed" else ".")
    yield workspace
    workspace.close()


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory, spelling: str) -> Iterator[Workspace]:
    """Yield a workspace in which ``FIRST_NODE`` is running."""
    linked_in = None if spelling == "changed" else "."
    workspace = Workspace(tmp_path_factory.mktemp("served"), PORTS, linked_in=linked_in)
    try:
        workspace.start_node(spelled(FIRST_NODE, spelling), 8080)
        yield workspace
    finally:
        workspace.close()


@pytest.mark.long
@pytest.mark.needs("minio", "curl")
def test_enabling_cloud_tier_keeps_existing_disk_data(
    workspace: Workspace, spelling: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Restart a disk-only node with all tiers enabled, then run the tiering script."""
    monkeypatch.setenv("MINIO_ROOT_USER", "minioadmin")
    monkeypatch.setenv("MINIO_ROOT_PASSWORD", "minioadmin")
    node = workspace.start_node(spelled(DISK_NODE, spelling), 8080)
    message = {"topic": "t", "payload": "from before"}
    sent = httpx.post(f"{workspace.url(8080)}/publish", json=message, timeout=60).json()
    assert node.interrupted().status == 0
    with servers.minio(tmp_path / "minio") as minio:
        command = spelled(ALL_TIERS, spelling).replace("http://localhost:9000", minio.url)
        node = workspace.start_node(command, 8080)
        moves_messages(workspace, "./scripts/verify-tiering.sh")
        store = httpx.get(f"{workspace.url(8080)}/store", timeout=60).json()
        assert store["storage_type"] == "s3"
        assert (store["cloud"]["messages"], store["cloud"]["degraded"]) == (21, False)
        found = httpx.get(f"{workspace.url(8080)}/messages/{sent['id']}", timeout=60).json()
        assert (found["payload"], found["storage_tier"]) == ("from before", "cloud")
        assert node.interrupted().status == 0


def _needs_running_node(command: str) -> bool:
    return "localhost:8080" in command or command.startswith("./scripts/")


@pytest.mark.long
@pytest.mark.parametrize("command", with_needs(c for c in COMMANDS if not _needs_running_node(c)))
def test_command_in_empty_directory(workspace: Workspace, spelling: str, command: str) -> None:
    COMMANDS[command](workspace, spelled(command, spelling))


@pytest.mark.long
@pytest.mark.parametrize("command", with_needs(c for c in COMMANDS if _needs_running_node(c)))
def test_command_against_running_node(served: Workspace, spelling: str, command: str) -> None:
    COMMANDS[command](served, spelled(command, spelling))


@pytest.mark.parametrize("line", SETTINGS)
def test_setting(tmp_path: Path, line: str) -> None:
    workspace = Workspace(tmp_path, PORTS)
    SETTINGS[line](workspace, line)
    assert [found.name for found in workspace.directory.iterdir()] == ["scripts"]


@pytest.mark.long
def test_subscriber_on_a_terminal_prints_what_the_publisher_sends(
    served: Workspace, spelling: str
) -> None:
    subscribe = spelled("./sprawlctl -n http://localhost:8080 subscribe -t two-terminals", spelling)
    publish = spelled("./sprawlctl -n http://localhost:8080 publish -t two-terminals", spelling)
    terminal = served.start_on_terminal(subscribe)
    terminal.until_output("Subscribed to two-terminals on ")
    assert served.run(f'{publish} -m "Hello, World!"').status == 0
    terminal.until_output("Hello, World!")
    assert terminal.interrupted().status == 130
