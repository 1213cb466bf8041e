"""Legacy flags and environment variables on the real command.

``-printConfig`` runs in this process and nodes run as subprocesses. See ``tests/unit/settings`` for
parsing, ``tests/unit/node`` and ``tests/unit/cli`` for ports, directories and signals, and
``test_start`` for normal startup.
"""

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from sprawl.cli.node import main
from sprawl.settings import TABLE
from tests.contract.outside.running_node import RunningNode
from tests.support.polling import until
from tests.support.ports import free_ports

Run = Callable[..., tuple[int, str, str]]

FOREIGN = ("SPRAWL_", "MINIO_", "BIND_ADDR", "HTTP_ADDR", "SEEDS", "AI_DEBUG", "CLUSTER_", "POD_")


@pytest.fixture
def sprawl(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> Iterator[Run]:
    """Provide a function that runs the command in process and returns (status, stdout, stderr)."""
    held = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    monkeypatch.chdir(tmp_path)

    def run(*argv: str, **environment: str) -> tuple[int, str, str]:
        for name in [name for name in os.environ if name.startswith(FOREIGN)]:
            monkeypatch.delenv(name)
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        status = main(argv)
        output = capsys.readouterr()
        return status, output.out, output.err

    yield run
    for number, handler in held.items():
        signal.signal(number, handler)


# Flag, value, -printConfig line without its source, and equivalent environment variables.
ROWS = [
    ("bindAddr", "10.0.0.1", 'bindAddr = "10.0.0.1"', "SPRAWL_BIND_ADDR BIND_ADDR"),
    ("bindPort", "7950", "bindPort = 7950", "SPRAWL_BIND_PORT"),
    ("advertiseAddr", "10.0.0.2", 'advertiseAddr = "10.0.0.2"', "SPRAWL_ADVERTISE_ADDR"),
    ("httpAddr", "127.0.0.1", 'httpAddr = "127.0.0.1"', "SPRAWL_HTTP_ADDR HTTP_ADDR"),
    ("httpPort", "8087", "httpPort = 8087", "SPRAWL_HTTP_PORT"),
    ("", "8091", "healthPort = 8091", "SPRAWL_HEALTH_PORT"),
    ("seeds", "a:1,b:2", 'seeds = "a:1,b:2"', "SPRAWL_CLUSTER_SEEDS SEEDS"),
    ("storageType", "disk", 'storageType = "disk"', "SPRAWL_STORAGE_TYPE"),
    ("", "true", "diskEnabled = true", "SPRAWL_STORAGE_DISK_ENABLED SPRAWL_DISK_STORAGE"),
    (
        "diskStoragePath",
        "./data/node1",
        'diskStoragePath = "./data/node1"',
        "SPRAWL_STORAGE_DISK_PATH SPRAWL_STORAGE_PATH",
    ),
    ("", "/data", 'dataDir = "/data"', "SPRAWL_DATA_DIR"),
    ("", "node1", 'nodeId = "node1"', "SPRAWL_NODE_ID"),
    (
        "memoryMaxSize",
        "209715200",
        "memoryMaxSize = 209715200",
        "SPRAWL_STORAGE_MEMORY_MAX_SIZE",
    ),
    ("memoryToDiskAge", "60", "memoryToDiskAge = 60", "SPRAWL_STORAGE_MEMORY_TO_DISK_AGE"),
    ("diskToCloudAge", "600", "diskToCloudAge = 600", "SPRAWL_STORAGE_DISK_TO_CLOUD_AGE"),
    ("", "5000000", "diskMaxSize = 5000000", "SPRAWL_STORAGE_DISK_MAX_SIZE"),
    ("", "true", "cloudEnabled = true", "SPRAWL_STORAGE_CLOUD_ENABLED"),
    (
        "s3Endpoint",
        "minio:9000",
        's3Endpoint = "minio:9000"',
        "MINIO_ENDPOINT SPRAWL_S3_ENDPOINT",
    ),
    ("s3AccessKey", "k", '# s3AccessKey = "***"', "MINIO_ACCESS_KEY SPRAWL_S3_ACCESS_KEY"),
    ("s3SecretKey", "k", '# s3SecretKey = "***"', "MINIO_SECRET_KEY SPRAWL_S3_SECRET_KEY"),
    ("s3Bucket", "archive", 's3Bucket = "archive"', "SPRAWL_STORAGE_CLOUD_BUCKET SPRAWL_S3_BUCKET"),
    ("", "eu-west-1", 's3Region = "eu-west-1"', "MINIO_REGION SPRAWL_S3_REGION"),
    ("", "t.json", 'aiConfigFile = "t.json"', "SPRAWL_AI_CONFIG_FILE SPRAWL_CONFIG_FILE"),
    ("", "1m30s", "configReloadInterval = 90", "SPRAWL_CONFIG_RELOAD_INTERVAL"),
    ("", "f", "enableAi = false", "SPRAWL_ENABLE_AI"),
    ("insecure", "1", "insecure = true", "SPRAWL_INSECURE"),
    ("", "s", '# clusterSecret = "***"', "SPRAWL_CLUSTER_SECRET"),
    ("", "s.txt", 'clusterSecretFile = "s.txt"', "SPRAWL_CLUSTER_SECRET_FILE"),
    ("", "T", "aiDebug = true", "AI_DEBUG"),
    ("", "true", "logPayloads = true", "SPRAWL_LOG_PAYLOADS"),
]


def kebab(flag: str) -> str:
    return re.sub(r"[A-Z]", lambda found: f"-{found[0].lower()}", flag)


def _unexpected_lines(err: str) -> list[str]:
    """Omit the warnings that one setting of the cloud tier causes without the others."""
    expected = ("the cloud tier is off", "the cloud tier needs an endpoint: set SPRAWL_S3_ENDPOINT")
    return [line for line in err.splitlines() if not line.endswith(expected)]


@pytest.mark.parametrize(
    ("flag", "value", "line"), [(f, value, line) for f, value, line, _ in ROWS if f]
)
def test_every_flag_spelling_is_accepted(sprawl: Run, flag: str, value: str, line: str) -> None:
    spellings = [[f"-{flag}={value}"], [f"-{flag}", value], [f"--{flag}={value}"]]
    spellings += [[f"--{flag}", value], [f"--{kebab(flag)}={value}"], [f"--{kebab(flag)}", value]]
    for argv in spellings:
        status, out, err = sprawl("-printConfig", *argv)
        assert (status, _unexpected_lines(err)) == (0, []), argv
        output = [row for row in out.splitlines() if row.startswith(f"{line}  # flag -")]
        assert len(output) == 1, argv


@pytest.mark.parametrize(
    ("variable", "value", "line"),
    [(name, value, line) for _, value, line, names in ROWS for name in names.split()],
)
def test_every_variable_is_accepted(sprawl: Run, variable: str, value: str, line: str) -> None:
    status, out, err = sprawl("-printConfig", **{variable: value})
    assert (status, _unexpected_lines(err)) == (0, [])
    assert f"{line}  # environment {variable}" in out.splitlines()
    # An empty variable is treated as unset.
    _, out, _ = sprawl("-printConfig", **{variable: ""})
    assert f"# environment {variable}" not in out


THRESHOLDS = """
CPU_SCALE_UP_THRESHOLD=81 CPU_SCALE_DOWN_THRESHOLD=21 MEM_SCALE_UP_THRESHOLD=86
MEM_SCALE_DOWN_THRESHOLD=31 MSG_RATE_SCALE_UP_THRESHOLD=5001 MSG_RATE_SCALE_DOWN_THRESHOLD=501
MIN_CONFIDENCE_THRESHOLD=0.75 ENABLE_DYNAMIC_ADJUSTMENT=false ADJUSTMENT_FACTOR=0.25
LEARNING_RATE=0.2 HYSTERESIS_PERCENT=11 BAD_THRESHOLD_DETECTION_ENABLED=false
BAD_THRESHOLD_DETECTION=false BAD_THRESHOLD_ADJUSTMENT_FACTOR=0.4
"""


@pytest.mark.parametrize("row", THRESHOLDS.split())
def test_every_threshold_is_read_from_environment(sprawl: Run, row: str) -> None:
    name, _, value = row.partition("=")
    _, out, _ = sprawl("-printConfig", **{f"SPRAWL_{name}": value})
    assert re.search(
        rf" = {re.escape(value)}(\.0)?  # environment SPRAWL_{name}$", out, re.MULTILINE
    )


def test_precedence_is_flag_environment_file_default(sprawl: Run, tmp_path: Path) -> None:
    (tmp_path / "s.toml").write_text("bindPort = 3\nhttpPort = 3\ns3Bucket = 'file'\n")
    _, out, _ = sprawl(
        "-printConfig",
        "-bindPort=1",
        "-settings=s.toml",
        SPRAWL_BIND_PORT="2",
        SPRAWL_HTTP_PORT="2",
    )
    lines = out.splitlines()
    assert len(lines) == len(TABLE)
    assert "bindPort = 1  # flag -bindPort" in lines
    assert "httpPort = 2  # environment SPRAWL_HTTP_PORT" in lines
    assert any(line.startswith('s3Bucket = "file"  # file s.toml') for line in lines)
    assert '# s3Region = "us-east-1"  # default' in lines
    _, from_variable, _ = sprawl("-printConfig", SPRAWL_SETTINGS_FILE="s.toml")
    assert "bindPort = 3  # file" in from_variable


@pytest.mark.parametrize(
    ("argv", "environment", "line"),
    [
        (["-htpPort=1"], {}, "sprawl: unknown flag -htpPort; did you mean -httpPort?"),
        (["-httpPort=port"], {}, "sprawl: -httpPort: 'port' is not a whole number"),
        (["-httpPort=70000"], {}, "sprawl: -httpPort: 70000 "),
        (["-insecure=maybe"], {}, "sprawl: -insecure: 'maybe' "),
        (["-seeds=a:port"], {}, "sprawl: -seeds: "),
        (["-storageType=tape"], {}, "sprawl: -storageType: 'tape' "),
        (["something"], {}, "sprawl: "),
        ([], {"SPRAWL_HTTP_PORT": "x"}, "sprawl: SPRAWL_HTTP_PORT: 'x' is not a whole number"),
        (
            [],
            {"SPRAWL_CPU_SCALE_UP_THRESHOLD": "101"},
            "sprawl: SPRAWL_CPU_SCALE_UP_THRESHOLD: 101",
        ),
    ],
)
def test_invalid_setting_prints_error_and_usage_and_exits_2(
    sprawl: Run, argv: list[str], environment: dict[str, str], line: str
) -> None:
    status, out, err = sprawl(*argv, **environment)
    first, usage = err.splitlines()
    assert (status, out) == (2, "")
    assert first.startswith(line)
    assert usage.startswith("usage: sprawl ")


@pytest.mark.parametrize(
    ("argv", "environment", "line"),
    [
        (
            [],
            {"SPRAWL_STORAGE_TYPE": "s3"},
            "the cloud tier needs an endpoint: set SPRAWL_S3_ENDPOINT",
        ),
        (["-storageType=s3"], {}, "the cloud tier needs an endpoint: set SPRAWL_S3_ENDPOINT"),
        (
            [],
            {"SPRAWL_STORAGE_CLOUD_ENABLED": "true", "MINIO_ENDPOINT": "localhost:9000"},
            "the cloud tier at localhost:9000 needs keys: set SPRAWL_S3_ACCESS_KEY and SPRAWL_S3_SECRET_KEY",
        ),
        (
            ["-storageType=memory"],
            {"SPRAWL_STORAGE_CLOUD_ENABLED": "true", "MINIO_ENDPOINT": "file:///nowhere"},
            "the cloud tier requires the disk tier, which is off",
        ),
        (
            ["-s3Bucket=No"],
            {"SPRAWL_STORAGE_CLOUD_ENABLED": "true", "MINIO_ENDPOINT": "file:///nowhere"},
            "invalid bucket 'No': use 3 to 63 lowercase letters",
        ),
    ],
)
def test_cloud_tier_without_endpoint_exits_2(
    sprawl: Run, tmp_path: Path, argv: list[str], environment: dict[str, str], line: str
) -> None:
    status, out, err = sprawl(*argv, **environment)
    first, usage = err.splitlines()
    assert (status, out) == (2, "")
    assert first.startswith("sprawl: ") and line in first
    assert usage.startswith("usage: sprawl ")
    assert list(tmp_path.iterdir()) == []


# Startup


def ended(directory: Path, *argv: str, **environment: str) -> tuple[int, str]:
    """Run a node that should fail to start, and return its exit status and stderr."""
    kept = {k: v for k, v in os.environ.items() if not k.startswith(FOREIGN)}
    path = os.pathsep.join(p for p in sys.path if p)
    done = subprocess.run(
        [sys.executable, "-m", "sprawl.cli.node", "-httpAddr=127.0.0.1", *argv],
        cwd=directory,
        env=kept | {"PYTHONPATH": path} | environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        timeout=60,
        check=False,
    )
    return done.returncode, done.stderr


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Callable[..., RunningNode]]:
    """Yield a function that starts nodes in one directory for this test."""
    running: list[RunningNode] = []

    def start(*flags: str, **environment: str) -> RunningNode:
        made = RunningNode(tmp_path, *flags, **environment)
        running.append(made)
        return made.start()

    yield start
    for each in running:
        each.close()


def test_port_conflict_is_reported(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = holder.getsockname()[1]
        status, err = ended(tmp_path, f"-httpPort={port}")
    assert status == 1
    assert err.startswith(f"Failed to bind to port {port}: address already in use; ")
    assert err.count("\n") == 1


def test_explicit_health_port_in_use_exits_1(
    tmp_path: Path, node: Callable[..., RunningNode]
) -> None:
    first = node()
    bind, http = free_ports(2)
    argv = (f"-bindPort={bind}", f"-httpPort={http}", "-bindAddr=127.0.0.1")
    status, err = ended(tmp_path, *argv, SPRAWL_HEALTH_PORT=str(first.health_port))
    owner = first.get("/status")["node_id"][:8]
    assert status == 1
    assert err == (
        f"Failed to bind to port {first.health_port}: address already in use; "
        f"port {first.health_port} is the health port of node {owner} (pid {first.process.pid}); "
        "choose another with SPRAWL_HEALTH_PORT\n"
    )


def test_default_health_port_in_use_is_skipped(
    node: Callable[..., RunningNode],
) -> None:
    # The port is bound either by this test or by another process.
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    with holder:
        try:
            holder.bind(("127.0.0.1", 8081))
            holder.listen()
        except OSError:
            assert holder.getsockname()[1] == 0
        running = node("-healthPort=")
        assert running.get("/status")["health_port"] is None
        assert running.get("/health")["status"] in ("ok", "warning")
        assert "WARNING Failed to bind to port 8081: address already in use" in running.log
        assert "running without a health port" in running.log


@pytest.mark.long
def test_nodes_sharing_a_path_get_separate_directories(
    tmp_path: Path, node: Callable[..., RunningNode]
) -> None:
    first = node("-diskStoragePath=shared")
    paths = [first.get("/store")["disk"]["path"]]
    second = node("-diskStoragePath=shared")
    paths.append(second.get("/store")["disk"]["path"])
    assert [Path(path).name for path in paths] == ["shared", str(second.bind_port)]
    ids = {running.get("/status")["node_id"] for running in (first, second)}
    assert len(ids) == 2
    assert f"the node with bindPort {second.bind_port} uses shared/{second.bind_port}" in second.log


def test_unusable_directory_exits_1(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    (bind,) = free_ports(1)
    argv = (f"-bindPort={bind}", "-httpPort=0", "-healthPort=0", "-diskStoragePath=file/data")
    status, err = ended(tmp_path, *argv)
    assert (status, err.count("\n")) == (1, 1)
    assert err.startswith("cannot use data directory file/data")


def test_configured_node_id_is_returned_verbatim(
    node: Callable[..., RunningNode],
) -> None:
    running = node(SPRAWL_NODE_ID="node1", SPRAWL_DATA_DIR="base")
    assert running.get("/health")["nodeId"] == "node1"
    assert running.get("/store")["disk"]["path"] == "base/disk"
    assert "[Node node1] Became leader for term " in running.log


def test_unknown_settings_are_logged_once(
    node: Callable[..., RunningNode],
) -> None:
    running = node(
        SPRAWL_NODE_DI="x",
        SPRAWL_SERVICE_HOST="10.0.0.1",
        SPRAWL_PORT_8080_TCP="tcp://10.0.0.1:8080",
        SPRAWL_CLUSTER_SEEDS="",
    )
    log = running.log
    assert log.count("unknown variable SPRAWL_NODE_DI has no effect") == 1
    assert "SPRAWL_SERVICE_HOST" not in log
    assert "SPRAWL_PORT_8080_TCP" not in log


def test_own_address_as_seed_is_harmless(node: Callable[..., RunningNode]) -> None:
    (bind,) = free_ports(1)
    running = node(f"-bindPort={bind}", f"-seeds=127.0.0.1:{bind}")
    assert running.get("/health")["cluster_size"] == 1


def test_topic_auto_creation_can_be_disabled(
    node: Callable[..., RunningNode],
) -> None:
    running = node("-autoCreateTopics=false")
    body = Request(f"{running.url}/publish", b'{"topic":"t","payload":"x"}')
    with pytest.raises(HTTPError) as rejected:
        urlopen(body, timeout=60)
    with rejected.value as response:
        assert response.code == 404


def test_payloads_are_logged_only_when_enabled(node: Callable[..., RunningNode]) -> None:
    running = node(SPRAWL_LOG_PAYLOADS="true")
    running.post("/subscribe", b'{"topic":"t"}')
    running.post("/publish", b'{"topic":"t","payload":"a\\u001b[31m"}')
    until(
        lambda: "Received message on topic t: a\\x1b[31m\n" in running.log, "the delivery is logged"
    )


def test_the_process_keeps_its_title(node: Callable[..., RunningNode]) -> None:
    running = node()
    line = Path(f"/proc/{running.process.pid}/cmdline")
    if not line.exists():
        pytest.skip("no /proc here")
    assert f"-bindPort={running.bind_port}" in line.read_bytes().decode().split("\0")


def test_every_settings_file_is_read(sprawl: Run, tmp_path: Path) -> None:
    (tmp_path / "secure.toml").write_text("authFile = 'auth'\nbindPort = 1\n")
    (tmp_path / "tuning.toml").write_text("bindPort = 2\n")
    _, out, _ = sprawl("-printConfig", "-settings=secure.toml", "-settings=tuning.toml")
    assert 'authFile = "auth"  # file secure.toml' in out
    assert "bindPort = 2  # file tuning.toml" in out
    status, _, error = sprawl("-printConfig", "-settings=missing.toml", "-settings=tuning.toml")
    assert status == 2 and "missing.toml" in error
