"""Run `sprawl` with fake components to test exit statuses, errors and signals."""

import json
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from sprawl import __version__
from tests.support.nodes.launcher import Launcher, Running, until_serving
from tests.support.ports import free_ports

FAKE_SPRAWL = Path(__file__).parents[1] / "node/fake_sprawl.py"
# A process that takes longer than this is considered hung.
DEADLINE_S = 60


class Command(Launcher):
    """Starts `sprawl` with fake components."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, str(FAKE_SPRAWL))

    def node(self, *argv: str, **environment: str) -> tuple[Running, list[int]]:
        """Start a node on free cluster, HTTP and health ports, and wait until it responds."""
        ports = free_ports(3)
        names = ("bindPort", "httpPort", "healthPort")
        flags = [f"-{name}={port}" for name, port in zip(names, ports, strict=True)]
        addresses = ["-httpAddr=127.0.0.1", "-bindAddr=127.0.0.1"]
        process = self.start(*flags, *addresses, *argv, **environment)
        self.wait_until_serving(process, ports[1])
        return process, ports

    def wait_until_serving(self, process: Running, port: int) -> None:
        assert until_serving(process, port, "/status")["http_port"] == port


@pytest.fixture
def sprawl(tmp_path: Path) -> Iterator[Command]:
    command = Command(tmp_path)
    yield command
    command.close()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_an_idle_node_with_status_0(sprawl: Command, number: signal.Signals) -> None:
    process, _ = sprawl.node()
    process.send_signal(number)
    _, err = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == 0
    assert "node stopped" in err


def test_startup_logs_addresses_and_settings(sprawl: Command, tmp_path: Path) -> None:
    process, (bind, http, _) = sprawl.node("-s3SecretKey=hunter2", SPRAWL_XYZ="1")
    process.terminate()
    _, err = process.communicate(timeout=DEADLINE_S)
    assert f"HTTP server listening on 127.0.0.1:{http}\n" in err
    assert f"data in data/{bind}, tiers memory (100 MiB) and disk: " in err
    assert f"setting bindPort={bind} (flag -bindPort)" in err
    assert "unknown variable SPRAWL_XYZ has no effect" in err
    assert "hunter2" not in err
    assert "no client authentication" not in err
    identity = json.loads((tmp_path / f"data/{bind}/node.json").read_text())
    assert identity["bind_port"] == bind


def test_non_loopback_address_logs_a_warning(sprawl: Command) -> None:
    process, (_, http, _) = sprawl.node("-httpAddr=0.0.0.0")
    process.terminate()
    _, err = process.communicate(timeout=DEADLINE_S)
    assert f"WARNING no client authentication on 0.0.0.0:{http}" in err


def test_weak_or_exposed_secret_logs_a_warning(sprawl: Command, tmp_path: Path) -> None:
    (file := tmp_path / "secret").write_text("hunter2")
    file.chmod(0o644)
    # Only a new cluster rejects the secret, and this node can only join one.
    joins = f"-seeds=127.0.0.1:{free_ports(1)[0]}"
    process, _ = sprawl.node(joins, SPRAWL_CLUSTER_SECRET_FILE=str(file))
    process.terminate()
    _, err = process.communicate(timeout=DEADLINE_S)
    assert "WARNING a cluster secret has 7 bytes and may be guessed" in err
    assert f"WARNING every user of this machine may read {file}, its mode is 0644" in err
    assert "hunter2" not in err


def test_port_conflict_names_the_owning_node(sprawl: Command) -> None:
    first, (_, _, health) = sprawl.node()
    bind, _ = free_ports(2)
    status, _, err = sprawl.run(f"-bindPort={bind}", f"-httpPort={health}", "-httpAddr=127.0.0.1")
    assert status == 1
    assert re.fullmatch(
        rf"Failed to bind to port {health}: address already in use; port {health} is the health "
        rf"port of node [0-9a-f]{{8}} \(pid {first.pid}\); choose another with -httpPort\n",
        err,
    )


def test_cluster_port_conflict_names_the_owning_node(sprawl: Command) -> None:
    first, (bind, _, _) = sprawl.node()
    status, _, err = sprawl.run(f"-bindPort={bind}", "-httpPort=0", "-httpAddr=127.0.0.1")
    assert status == 1
    assert f"port {bind} is the cluster port of node " in err
    assert f"(pid {first.pid}); choose another with -bindPort\n" in err


def test_nodes_sharing_a_path_get_separate_directories(sprawl: Command, tmp_path: Path) -> None:
    _, (first, _, _) = sprawl.node("-diskStoragePath=shared")
    _, (second, _, _) = sprawl.node("-diskStoragePath=shared")
    assert json.loads((tmp_path / "shared/node.json").read_text())["bind_port"] == first
    assert (tmp_path / f"shared/{second}/node.json").exists()


def test_unreadable_identity_exits_1(sprawl: Command, tmp_path: Path) -> None:
    (tmp_path / "bad").mkdir()
    (tmp_path / "bad/node.json").write_text("{")
    (bind,) = free_ports(1)
    status, _, err = sprawl.run(
        f"-bindPort={bind}", "-httpPort=0", "-httpAddr=127.0.0.1", "-diskStoragePath=bad"
    )
    assert status == 1
    assert err.startswith("cannot use data directory bad/node.json: not JSON")
    assert err.count("\n") == 1


@pytest.mark.parametrize(
    ("argv", "line"),
    [
        (["-htpPort=1"], "sprawl: unknown flag -htpPort; did you mean -httpPort?"),
        (["-bindPort=banana"], "sprawl: -bindPort: 'banana' is not a whole number"),
        (["-bindPort"], "sprawl: -bindPort: needs a value"),
        (["-settings=no.toml"], "sprawl: settings file no.toml: No such file or directory"),
        (["-bindPort=\x1b[31m\n"], "sprawl: -bindPort: '\\x1b[31m\\n' is not a whole number"),
        (["-nodeId=\udcff"], "sprawl: -nodeId: '\\udcff' may contain only letters, digits and"),
    ],
)
def test_invalid_setting_prints_error_and_usage_and_exits_2(
    sprawl: Command, argv: list[str], line: str
) -> None:
    status, out, err = sprawl.run(*argv)
    assert (status, out) == (2, "")
    first, usage = err.splitlines()
    assert first.startswith(line)
    assert usage.startswith("usage: sprawl ")


@pytest.mark.parametrize("flag", ["-h", "-help", "--help"])
def test_help_is_on_stdout_with_0(sprawl: Command, flag: str) -> None:
    status, out, err = sprawl.run(flag)
    assert (status, err) == (0, "")
    assert "-bindPort" in out


def test_version_and_print_config_are_on_stdout_with_0(sprawl: Command) -> None:
    assert sprawl.run("-version")[:2] == (0, f"sprawl {__version__}\n")
    status, out, err = sprawl.run("-printConfig", "-bindPort=7950", MINIO_SECRET_KEY="hunter2")
    assert (status, err) == (0, "")
    assert "bindPort = 7950  # flag -bindPort\n" in out
    assert "hunter2" not in out


def test_print_config_is_utf8_in_any_locale(sprawl: Command) -> None:
    status, out, _ = sprawl.run("-printConfig", "-zone=Zürich", PYTHONIOENCODING="ascii")
    assert status == 0
    assert 'zone = "Zürich"' in out


def test_a_hangup_reloads_the_settings_file(sprawl: Command, tmp_path: Path) -> None:
    file = tmp_path / "s.toml"
    file.write_text("drainTimeout = '5s'\n")
    process, _ = sprawl.node("-settings=s.toml")
    file.write_text("drainTimeout = '7s'\nhttpPort = 1\nconnectionsMax = 5\n")
    process.send_signal(signal.SIGHUP)
    assert process.stderr is not None
    seen = ""
    while "settings reloaded" not in seen:
        line = process.stderr.readline()
        assert line, seen
        seen += line
    assert "setting drainTimeout changed from 5 to 7" in seen
    assert "setting connectionsMax needs a restart: 20000 stays, not 5" in seen
    process.terminate()
    assert process.wait(DEADLINE_S) == 0


def test_json_lines_are_json(sprawl: Command) -> None:
    process, _ = sprawl.node(SPRAWL_LOG_FORMAT="json")
    process.terminate()
    _, err = process.communicate(timeout=DEADLINE_S)
    messages = [json.loads(line)["message"] for line in err.splitlines()]
    assert any(message.startswith("HTTP server listening on ") for message in messages)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("flag", "expected", "text"),
    [("-diskStoragePath=bad", 1, "not JSON"), ("-cloudEnabled", 2, "needs an endpoint")],
)
def test_fatal_startup_error_follows_the_log_format(
    sprawl: Command, tmp_path: Path, flag: str, expected: int, text: str
) -> None:
    (tmp_path / "bad").mkdir()
    (tmp_path / "bad/node.json").write_text("{")
    (bind,) = free_ports(1)
    ports = f"-bindPort={bind}", "-httpPort=0", "-healthPort=0"
    status, _, err = sprawl.run(*ports, "-httpAddr=127.0.0.1", "-logFormat=json", flag)
    record = json.loads(err)
    assert (status, record["level"]) == (expected, "error")
    assert text in record["message"]
