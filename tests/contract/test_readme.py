"""Run the shell commands of the README and the concepts page, and the client snippet.

``COMMANDS`` must list every line of the shell blocks, with a check or a note on where it is tested.
Ports are replaced with free ones.
"""

import json
import re
import sys
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest

from tests.contract.typed import ROOT, Place, Running, blocks_of, commands_of, with_needs

pytestmark = pytest.mark.timeout(600)

README = (ROOT / "README.md").read_text()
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

Check = Callable[[Place, str], None]


def _defaults(place: Place) -> dict[str, str]:
    """Return environment variables for the ports that a command leaves at their defaults."""
    http, health, bind = (str(place.ports[port]) for port in PORTS[:3])
    return {
        "SPRAWL_HTTP_PORT": http,
        "SPRAWL_HEALTH_PORT": health,
        "SPRAWL_BIND_PORT": bind,
        "SPRAWL_HTTP_ADDR": "127.0.0.1",
        "SPRAWL_BIND_ADDR": "127.0.0.1",
        "SPRAWL_DATA_DIR": str(place.directory / "data"),
    }


def _publish(place: Place, payload: str) -> None:
    url = f"{place.url(8080)}/v1/topics/my-topic/messages"
    assert httpx.post(url, content=payload, timeout=60).is_success


def reads_from_the_first_message(place: Place, command: str) -> None:
    _publish(place, "to be read")
    answer = json.loads(place.run(command).stdout)
    assert "to be read" in [message["payload"] for message in answer["messages"]]
    assert answer["cursor"]


def _follows(reader: Running, place: Place) -> None:
    """Check that the command prints new messages until Ctrl-C."""
    payload = f"while it reads {uuid.uuid4()}"
    _publish(place, payload)
    reader.until(lambda: payload in reader.stdout, "the message")
    assert reader.interrupted().status in {130, -2}


def streams_events(place: Place, command: str) -> None:
    _publish(place, "from before")
    reader = place.start(command)
    reader.until(lambda: '"payload":"from before"' in reader.stdout, "the earlier message")
    assert reader.stdout.startswith("id: ")
    _follows(reader, place)


def follows_a_topic(place: Place, command: str) -> None:
    reader = place.start(command)
    reader.until(lambda: "Subscribed to my-topic on " in reader.stdout, "its first line")
    _follows(reader, place)


def publishes_by_sprawlctl(place: Place, command: str) -> None:
    ended = place.run(command)
    assert ended.status == 0, ended.stderr
    first, last = ended.stdout.splitlines()
    assert last == "Published 1 messages (0 failures)"
    message = httpx.get(
        f"{place.url(8080)}/messages/{first.removeprefix('ID: ')}", timeout=60
    ).json()
    assert message["payload"] == "Hello, World!"


def starts(place: Place, command: str) -> None:
    node = place.start_node(command, 8080, **_defaults(place))
    assert httpx.get(f"{place.url(8081)}/ready", timeout=60).status_code == 200
    assert node.interrupted().status == 0


BY_MAKE_RUN = "test_make_run_starts_node_and_suggests_working_commands"
BY_ITSELF = "runs this test"
BY_WHEEL = "scripts/wheel.sh installs the wheel and runs scripts/smoke.sh"
BY_TIERS = "test_a_message_passes_all_three_tiers"
BY_PAIR = "test_second_node_joins_and_serves_all_requests"
BY_IMAGE = "scripts/image.sh builds and runs the image"

COMMANDS: dict[str, Check | str] = {
    "make run": BY_MAKE_RUN,
    FROM_FIRST: reads_from_the_first_message,
    "curl -N -H 'Accept: text/event-stream' http://localhost:8080/v1/topics/my-topic/messages": (
        streams_events
    ),
    ".venv/bin/sprawlctl subscribe -t my-topic --follow": follows_a_topic,
    SECOND: BY_PAIR,
    TO_SECOND: BY_PAIR,
    MEMBERS: BY_PAIR,
    "make test": BY_ITSELF,
    ALL_TIERS: BY_TIERS,
    FOLLOW: BY_TIERS,
    STATUS: BY_TIERS,
    VERIFY: BY_TIERS,
    "pip install .": BY_WHEEL,
    NODE: starts,
    'sprawlctl publish -t my-topic -m "Hello, World!"': publishes_by_sprawlctl,
    "docker build -t sprawl .": BY_IMAGE,
    "docker run --rm -p 8080:8080 -p 8081:8081 -v sprawl-data:/data sprawl": BY_IMAGE,
}
RUN = [command for command, check in COMMANDS.items() if not isinstance(check, str)]


def test_every_command_of_the_readme_is_in_the_table() -> None:
    assert sorted(commands_of(README + (ROOT / "docs/concepts.md").read_text())) == sorted(COMMANDS)


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    """Yield a workspace with a running node and the programs in ``.venv/bin``."""
    place = Place(tmp_path_factory.mktemp("served"), PORTS)
    place.link_programs(place.directory / ".venv/bin")
    try:
        place.start_node(NODE, 8080, **_defaults(place))
        yield place
    finally:
        place.close()


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Place]:
    place = Place(tmp_path, PORTS)
    yield place
    place.close()


@pytest.mark.parametrize("command", with_needs(command for command in RUN if command != NODE))
def test_command_against_running_node(served: Place, command: str) -> None:
    check = COMMANDS[command]
    assert not isinstance(check, str)
    check(served, command)


def test_installed_command_starts_node(place: Place) -> None:
    starts(place, NODE)


@pytest.fixture
def two(place: Place) -> tuple[Running, Running]:
    """Start the README's two nodes and wait until both store every message."""
    place.link_programs(place.directory / ".venv/bin")
    first = place.start_node(NODE, 8080, **_defaults(place))
    second = place.start_node(SECOND, 8082, SPRAWL_HEALTH_PORT="0")

    def is_so() -> bool:
        answer = httpx.get(f"{place.url(8082)}/v1/cluster", timeout=60)
        members = answer.json()["members"]
        return [(m["replicas"], m["voter"]) for m in members] == [(4_096, True)] * 2

    second.until(is_so, "that both hold every message")
    return first, second


@pytest.mark.needs("curl")
def test_second_node_joins_and_serves_all_requests(
    place: Place, two: tuple[Running, Running]
) -> None:
    """Run the README's two-node example."""
    first, second = two
    second.until(lambda: place.run(TO_SECOND).stdout.startswith('{"id"') or None, "a receipt")
    (message,) = json.loads(place.run(FROM_FIRST).stdout)["messages"]
    assert message["payload"] == "Hello from the second"
    _, *members = place.run(MEMBERS).stdout.splitlines()
    assert len(members) == 2
    # Two nodes survive planned stops.
    assert first.interrupted().status == 0
    assert place.run(TO_SECOND).stdout.startswith('{"id"')


@pytest.mark.long
@pytest.mark.needs("curl")
def test_survivor_of_two_nodes_suggests_recovery_command(
    place: Place, two: tuple[Running, Running]
) -> None:
    """Kill one of two nodes, then run the command that the error suggests."""
    first, second = two
    assert place.run(TO_SECOND).stdout.startswith('{"id"')
    from_second = FROM_FIRST.replace("8080", "8082")
    second.until(lambda: "Hello" in place.run(f"{from_second}?read=follower").stdout, "the message")
    first.close()

    def told() -> list[str]:
        return re.findall(
            r"sprawlctl cluster remove \S+ --force -n [^;]+", place.run(TO_SECOND).stdout
        )

    (command,) = second.until(told, "what can be done")
    assert "Hello from the second" in place.run(from_second).stdout
    removed = place.run(f".venv/bin/{command} --yes")
    assert removed.status == 0, removed.stderr
    second.until(lambda: place.run(TO_SECOND).stdout.startswith('{"id"') or None, "a receipt")


@pytest.mark.long
@pytest.mark.needs("curl")
def test_a_message_passes_all_three_tiers(place: Place) -> None:
    """Run the tiering example with ages of 5 and 10 s and a directory as the bucket."""
    place.link_programs(place.directory / ".venv/bin")
    node = place.start_node(ALL_TIERS, 8080, **_defaults(place))
    followed = place.run(FOLLOW, seconds=120, SPRAWL_URL=place.url(8080))
    assert followed.status == 0, followed.stderr
    assert "20 of 20 messages were seen in the cloud tier" in followed.stdout
    assert "waiting until they are 5 s old" in followed.stdout
    assert followed.stdout.splitlines()[-1] == "OK: every message moved and stayed readable"
    head, *rows = place.run(STATUS).stdout.splitlines()
    assert head.startswith("TIER")
    assert [row.split()[0] for row in rows] == ["memory", "disk", "cloud"]
    assert node.interrupted().status == 0
    # A node with default settings in the same directory does not see this data.
    starts(place, NODE)
    verified = place.run(VERIFY)
    assert verified.status == 0, verified.stderr
    assert re.search(r"^records +20$", verified.stdout, re.MULTILINE)


def test_client_snippet_prints_the_id_of_its_message(served: Place) -> None:
    (snippet,) = blocks_of(README, "python")
    program = served.directory / "snippet.py"
    program.write_text(served.substituted(snippet))
    ended = served.run(f"{sys.executable} snippet.py", PYTHONPATH=str(ROOT))
    assert ended.status == 0, ended.stderr
    message = httpx.get(f"{served.url(8080)}/messages/{ended.stdout.strip()}", timeout=60).json()
    assert message["payload"] == "Hello, World!"


def _joins(place: Place, shown: str) -> Running:
    """Start a second node on free ports with the command that the first one prints."""
    (command,) = re.findall(r"a second node: (.*)", shown)
    http, bind = place.ports[8080] + 2, place.ports[7946] + 1
    assert command.endswith(f" -bindPort={bind} -httpPort={http} -seeds=127.0.0.1:{bind - 1}")
    command = command.replace(f"={bind} ", f"={place.ports[7947]} ")
    command = command.replace(f"={http} ", f"={place.ports[8082]} ")
    node = place.start_node(command, 8082, SPRAWL_HEALTH_PORT="0")
    url = f"{place.url(8082)}/ready"
    node.until(lambda: httpx.get(url, timeout=60).status_code == 200, "that it is ready")
    return node


@pytest.mark.needs("make-setup")
def test_make_run_starts_node_and_suggests_working_commands(place: Place) -> None:
    """Run make on a terminal and the suggested commands from another directory."""
    terminal = place.start_on_terminal(f"cd {ROOT} && make run", **_defaults(place))
    shown = terminal.until_shown("/v1/topics/my-topic/messages\n")
    subscribe, publish, read = shown.split("  try: ")[1].splitlines()
    subscribed = place.run(subscribe)
    assert subscribed.stdout.startswith("Subscribed to my-topic on "), subscribed.stderr
    assert place.run(publish).status == 0
    (message,) = json.loads(place.run(read).stdout)["messages"]
    assert message["payload"] == "Hello, World!"
    joined = _joins(place, shown)
    assert place.run(read.replace(str(place.ports[8080]), str(place.ports[8082]))).status == 0
    assert joined.interrupted().status == 0
    # The signal terminates make and the node drains. Neither prints an error.
    assert terminal.interrupted().status in {130, -2}
    ended = terminal.shown()
    assert "node stopped" in ended
    assert "***" not in ended
