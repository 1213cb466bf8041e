"""Run Apache Kafka and its command-line tools. Tests declare ``needs("apache-kafka")``."""

import functools
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from tests.support import needs
from tests.support.ports import free_ports

# These options favour startup time. A benchmark must pass its own.
QUICK_JVM = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx512m")
TOOLS = {
    "storage": "kafka.tools.StorageTool",
    "topics": "org.apache.kafka.tools.TopicCommand",
    "acls": "org.apache.kafka.tools.AclCommand",
    "configs": "org.apache.kafka.tools.ConfigCommand",
    "consumer-groups": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
    "transactions": "org.apache.kafka.tools.TransactionsCommand",
    "log-dirs": "org.apache.kafka.tools.LogDirsCommand",
    "get-offsets": "org.apache.kafka.tools.GetOffsetShell",
    "console-producer": "org.apache.kafka.tools.ConsoleProducer",
    "console-consumer": "org.apache.kafka.tools.consumer.ConsoleConsumer",
    "producer-perf-test": "org.apache.kafka.tools.ProducerPerformance",
    "consumer-perf-test": "org.apache.kafka.tools.ConsumerPerformance",
}
_TIMEOUT_S = 180


class Broker(NamedTuple):
    address: str
    pid: int


@functools.cache
def classpath() -> str:
    """Return the class path of the broker, the Java client and the tools."""
    directory = needs.apache_kafka()
    assert directory is not None, needs.FINDERS["apache-kafka"][1]
    return f"{directory}/*"


def java_command(main: str, *arguments: object, jvm: Sequence[str] = QUICK_JVM) -> list[str]:
    """Return the command that runs the class ``main``."""
    return ["java", *jvm, "-cp", classpath(), main, *map(str, arguments)]


def mirror_maker_command(properties: Path | str, jvm: Sequence[str] = QUICK_JVM) -> list[str]:
    """Return the equivalent of ``connect-mirror-maker.sh``. Tests declare ``needs("mirror-maker")``."""
    directory = needs.mirror_maker()
    assert directory is not None, needs.FINDERS["mirror-maker"][1]
    main = "org.apache.kafka.connect.mirror.MirrorMaker"
    return ["java", *jvm, "-cp", f"{directory}/*", main, str(properties)]


def run_tool(
    name: str,
    *arguments: object,
    stdin: str = "",
    check: bool = True,
    jvm: Sequence[str] = QUICK_JVM,
) -> subprocess.CompletedProcess[str]:
    """Run the equivalent of ``kafka-NAME.sh``."""
    result = subprocess.run(
        java_command(TOOLS[name], *arguments, jvm=jvm),
        input=stdin,
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    )
    assert not check or result.returncode == 0, result.stdout + result.stderr
    return result


@contextmanager
def apache_kafka(
    directory: Path,
    settings: Mapping[str, object] | None = None,
    jvm: Sequence[str] = QUICK_JVM,
    format_options: Sequence[str] = (),
    port: int = 0,
) -> Iterator[Broker]:
    """Run a single broker on loopback. ``settings`` are added to ``server.properties``."""
    default_port, controller_port = free_ports(2)
    port = port or default_port
    properties = {
        "node.id": 1,
        "process.roles": "broker,controller",
        "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller_port}",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": f"1@127.0.0.1:{controller_port}",
        "log.dirs": directory / "data",
        "offsets.topic.replication.factor": 1,
        "offsets.topic.num.partitions": 1,
        "group.initial.rebalance.delay.ms": 0,
        **(settings or {}),
    }
    directory.mkdir(parents=True, exist_ok=True)
    config, log_path = directory / "server.properties", directory / "kafka.log"
    config.write_text("".join(f"{name}={value}\n" for name, value in properties.items()))
    run_tool(
        "storage",
        "format",
        "--cluster-id",
        "c3ByYXdsLXRlc3QtcGVlcg",
        "--config",
        config,
        *format_options,
    )
    with log_path.open("wb") as log:
        command = java_command("kafka.Kafka", config, jvm=jvm)
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        deadline_s = time.monotonic() + _TIMEOUT_S
        while not _is_listening(port):
            assert process.poll() is None and time.monotonic() < deadline_s, log_path.read_text()
            time.sleep(0.1)
        yield Broker(f"127.0.0.1:{port}", process.pid)
    finally:
        process.kill()
        process.wait()


def _is_listening(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
        return True
    return False
