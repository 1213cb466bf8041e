"""Run ``make run``, the tiering demonstration, and the failure cases of the tutorial's two nodes.

``test_guide.py`` runs the ``console`` blocks of the README. Ports are replaced with free ones.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.support.programs.shell import ROOT, Running, Workspace, commands_of

pytestmark = pytest.mark.timeout(600)

PORTS = (8080, 8081, 7946, 8082, 7947)
"""The default ports of a node, and those of a second one."""

NODE = "sprawl -httpPort=8080"
ALL_TIERS = (
    "MINIO_ENDPOINT=file://$PWD/objects SPRAWL_STORAGE_CLOUD_ENABLED=true "
    "SPRAWL_STORAGE_MEMORY_TO_DISK_AGE=5 SPRAWL_STORAGE_DISK_TO_CLOUD_AGE=10 "
    ".venv/bin/sprawl -httpPort=8080 -diskStoragePath=data/three-tiers"
)
SECOND = ".venv/bin/sprawl -bindPort=7947 -httpPort=8082 -seeds=127.0.0.1:7946"
TO_SECOND = "curl -d 'Hello from the second' http://localhost:8082/v1/topics/my-topic/messages"
FROM_FIRST = "curl http://localhost:8080/v1/topics/my-topic/messages"
MEMBERS = ".venv/bin/sprawlctl cluster"
FOLLOW = "scripts/verify-tiering.sh"
STATUS = ".venv/bin/sprawlctl tier status"
VERIFY = ".venv/bin/sprawlctl tier verify --from file://$PWD/objects/sprawl-messages"


def _defaults(workspace: Workspace) -> dict[str, str]:
    """Return environment variables for the ports that a command leaves at their defaults."""
    http, health, bind = (str(workspace.ports[port]) for port in PORTS[:3])
    return {
        "SPRAWL_HTTP_PORT": http,
        "SPRAWL_HEALTH_PORT": health,
        "SPRAWL_BIND_PORT": bind,
        "SPRAWL_HTTP_ADDR": "127.0.0.1",
        "SPRAWL_BIND_ADDR": "127.0.0.1",
        "SPRAWL_DATA_DIR": str(workspace.directory / "data"),
    }


def starts(workspace: Workspace, command: str) -> None:
    node = workspace.start_node(command, 8080, **_defaults(workspace))
    assert httpx.get(f"{workspace.url(8081)}/ready", timeout=60).status_code == 200
    assert node.interrupted().status == 0


def test_every_shell_command_is_tested() -> None:
    readme = commands_of((ROOT / "README.md").read_text())
    assert readme == ["make run", "make test"]
    demonstration = commands_of((ROOT / "docs/design/cloud.md").read_text())
    assert demonstration == [ALL_TIERS, FOLLOW, STATUS, VERIFY]


@pytest.fixture
def workspace(tmp_path: Path) -> Iterator[Workspace]:
    workspace = Workspace(tmp_path, PORTS)
    yield workspace
    workspace.close()


@pytest.fixture
def two(workspace: Workspace) -> tuple[Running, Running]:
    """Start the tutorial's two nodes and wait until both store every message."""
    workspace.link_programs(workspace.directory / ".venv/bin")
    first = workspace.start_node(NODE, 8080, **_defaults(workspace))
    second = workspace.start_node(SECOND, 8082, SPRAWL_HEALTH_PORT="0")

    def is_replicated() -> bool:
        response = httpx.get(f"{workspace.url(8082)}/v1/cluster", timeout=60)
        members = response.json()["members"]
        return [(m["replicas"], m["voter"]) for m in members] == [(4_096, True)] * 2

    second.until(is_replicated, "both nodes store every message")
    return first, second


@pytest.mark.long
@pytest.mark.needs("curl")
def test_second_node_joins_and_serves_all_requests(
    workspace: Workspace, two: tuple[Running, Running]
) -> None:
    """Use both nodes, then stop the first."""
    first, second = two
    second.until(lambda: workspace.run(TO_SECOND).stdout.startswith('{"id"') or None, "a receipt")
    (message,) = json.loads(workspace.run(FROM_FIRST).stdout)["messages"]
    assert message["payload"] == "Hello from the second"
    _, *members = workspace.run(MEMBERS).stdout.splitlines()
    assert len(members) == 2
    # Two nodes survive planned stops.
    assert first.interrupted().status == 0
    assert workspace.run(TO_SECOND).stdout.startswith('{"id"')


@pytest.mark.long
@pytest.mark.needs("curl")
def test_survivor_of_two_nodes_suggests_recovery_command(
    workspace: Workspace, two: tuple[Running, Running]
) -> None:
    """Kill one of two nodes, then run the command that the error suggests."""
    first, second = two
    assert workspace.run(TO_SECOND).stdout.startswith('{"id"')
    from_second = FROM_FIRST.replace("8080", "8082")
    second.until(
        lambda: "Hello" in workspace.run(f"{from_second}?read=follower").stdout, "the message"
    )
    first.close()

    def recovery_commands() -> list[str]:
        return re.findall(
            r"sprawlctl cluster remove \S+ --force -n [^;]+", workspace.run(TO_SECOND).stdout
        )

    (command,) = second.until(recovery_commands, "a recovery command")
    assert "Hello from the second" in workspace.run(from_second).stdout
    removed = workspace.run(f".venv/bin/{command} --yes")
    assert removed.status == 0, removed.stderr
    second.until(lambda: workspace.run(TO_SECOND).stdout.startswith('{"id"') or None, "a receipt")


@pytest.mark.long
@pytest.mark.needs("curl")
def test_a_message_passes_all_three_tiers(workspace: Workspace) -> None:
    """Run the tiering example with ages of 5 and 10 s and a directory as the bucket."""
    workspace.link_programs(workspace.directory / ".venv/bin")
    node = workspace.start_node(ALL_TIERS, 8080, **_defaults(workspace))
    followed = workspace.run(FOLLOW, seconds=120, SPRAWL_URL=workspace.url(8080))
    assert followed.status == 0, followed.stderr
    assert "20 of 20 messages were seen in the cloud tier" in followed.stdout
    assert "waiting until they are 5 s old" in followed.stdout
    assert followed.stdout.splitlines()[-1] == "OK: every message moved and stayed readable"
    head, *rows = workspace.run(STATUS).stdout.splitlines()
    assert head.startswith("TIER")
    assert [row.split()[0] for row in rows] == ["memory", "disk", "cloud"]
    assert node.interrupted().status == 0
    # A node with default settings in the same directory does not see this data.
    starts(workspace, NODE)
    verified = workspace.run(VERIFY)
    assert verified.status == 0, verified.stderr
    assert re.search(r"^records +20$", verified.stdout, re.MULTILINE)


def _joins(workspace: Workspace, output: str) -> Running:
    """Start a second node on free ports with the command that the first one prints."""
    (command,) = re.findall(r"a second node: (.*)", output)
    ((bind, http),) = re.findall(r" -bindPort=(\d+) -httpPort=(\d+) ", command)
    assert bind != http
    assert command.endswith(f" -seeds=127.0.0.1:{workspace.ports[7946]}")
    command = command.replace(f"-bindPort={bind} ", f"-bindPort={workspace.ports[7947]} ")
    command = command.replace(f"-httpPort={http} ", f"-httpPort={workspace.ports[8082]} ")
    node = workspace.start_node(command, 8082, SPRAWL_HEALTH_PORT="0")
    url = f"{workspace.url(8082)}/ready"
    node.until(lambda: httpx.get(url, timeout=60).status_code == 200, "the node is ready")
    return node


@pytest.mark.needs("make-setup")
def test_make_run_starts_node_and_suggests_working_commands(workspace: Workspace) -> None:
    """Run make on a terminal and the suggested commands from another directory."""
    terminal = workspace.start_on_terminal(f"cd {ROOT} && make run", **_defaults(workspace))
    output = terminal.until_output("--from earliest -e\n")
    publish, read = output.split("\nTry: ")[1].splitlines()
    assert workspace.run(publish).status == 0
    assert workspace.run(read).stdout == "[news/0@0] hello\n"
    joined = _joins(workspace, output)
    assert (
        workspace.run(read.replace(str(workspace.ports[8080]), str(workspace.ports[8082]))).status
        == 0
    )
    assert joined.interrupted().status == 0
    # The signal terminates make and the node drains. Neither prints an error.
    assert terminal.interrupted().status in {130, -2}
    ended = terminal.output()
    assert "node stopped" in ended
    assert "***" not in ended
