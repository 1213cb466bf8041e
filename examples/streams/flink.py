"""Run ``revenue.sql`` on a local Flink cluster with one job manager and two task managers."""

import json
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

from examples.streams.process import Process
from sprawl.testing.ports import HOST, reserve_port

_HERE: Final = Path(__file__).parent
_START_TIMEOUT_S: Final = 300
_JOB_MANAGER: Final = "org.apache.flink.runtime.entrypoint.StandaloneSessionClusterEntrypoint"
_TASK_MANAGER: Final = "org.apache.flink.runtime.taskexecutor.TaskManagerRunner"
_JVM_OPTIONS: Final = (
    "-Xmx512m",
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-Dpekko.remote.classic.startup-timeout=120s",  # 10 s is too short on a busy machine.
    "--add-opens=java.base/java.lang=ALL-UNNAMED",
    "--add-opens=java.base/java.util=ALL-UNNAMED",
)
_CONFIG: Final = {
    "jobmanager.rpc.address": HOST,
    "jobmanager.bind-host": HOST,
    "rest.address": HOST,
    "rest.bind-address": HOST,
    "taskmanager.host": HOST,
    "taskmanager.bind-host": HOST,
    "execution.target": "remote",
    "execution.checkpointing.interval": "2s",
    "heartbeat.interval": "2s",
    "pekko.ask.timeout": "60s",
    "parallelism.default": 2,
    "table.local-time-zone": "UTC",
    "taskmanager.numberOfTaskSlots": 1,
    # The launch scripts of a Flink distribution would derive these from a total memory size.
    "taskmanager.cpu.cores": 1,
    "taskmanager.memory.framework.heap.size": "128m",
    "taskmanager.memory.framework.off-heap.size": "128m",
    "taskmanager.memory.task.heap.size": "384m",
    "taskmanager.memory.task.off-heap.size": "0m",
    "taskmanager.memory.managed.size": "128m",
    "taskmanager.memory.network.min": "64m",
    "taskmanager.memory.network.max": "64m",
    "taskmanager.memory.jvm-metaspace.size": "256m",
    "taskmanager.memory.jvm-overhead.min": "192m",
    "taskmanager.memory.jvm-overhead.max": "192m",
}


class Flink:
    """Starts the cluster and submits the job.

    Args:
        directory: Directory for the configuration, logs and checkpoints.
        jars: The directory that ``scripts/jars.sh install flink`` prints.
        brokers: Comma-separated Kafka addresses.
    """

    def __init__(self, directory: Path, jars: str, brokers: str) -> None:
        directory.mkdir(parents=True)
        self._processes: list[Process] = []

        def start(name: str, *arguments: str | Path) -> Process:
            java = ["java", *_JVM_OPTIONS, f"-Djava.io.tmpdir={directory}", "-cp", f"{jars}/*"]
            process = Process([*java, *arguments], directory / f"{name}.log")
            self._processes.append(cleanup.enter_context(closing(process)))
            return process

        with ExitStack() as cleanup:
            self._rest_port = reserve_port(cleanup)
            config = {
                **_CONFIG,
                "rest.port": self._rest_port,
                "jobmanager.rpc.port": reserve_port(cleanup),
                "execution.checkpointing.dir": f"file://{directory.resolve()}/checkpoints",
            }
            (directory / "config.yaml").write_text(json.dumps(config, indent=2))
            start("job-manager", _JOB_MANAGER, "--configDir", directory)
            self._wait_until(lambda: "taskmanagers" in self._get("/overview"))
            self._task_managers = [
                start(f"task-manager-{n}", _TASK_MANAGER, "--configDir", directory) for n in (1, 2)
            ]
            client = start(
                "client", _HERE / "RunSql.java", directory, _HERE / "revenue.sql", brokers
            )
            self._wait_until(lambda: not client.check() and self.checkpoints().get("completed"))
            self._cleanup = cleanup.pop_all()

    def checkpoints(self) -> dict[str, int]:
        """Return the job's checkpoint counters, such as ``completed`` and ``restored``."""
        job = self._get("/jobs")["jobs"][0]["id"]
        return dict(self._get(f"/jobs/{job}/checkpoints").get("counts", {}))

    def crash(self) -> None:
        """Kill a task manager and start a replacement."""
        self._task_managers[0].close()
        self._task_managers[0].start()

    def check(self) -> None:
        """Raise ``RuntimeError`` if a process failed."""
        for process in self._processes:
            process.check()

    def close(self) -> None:
        """Kill the cluster."""
        self._cleanup.close()

    def _get(self, path: str) -> Any:
        with closing(HTTPConnection(HOST, self._rest_port, timeout=60)) as connection:
            connection.request("GET", path)
            return json.load(connection.getresponse())

    def _wait_until(self, condition: Callable[[], object]) -> None:
        deadline_s = time.monotonic() + _START_TIMEOUT_S
        while time.monotonic() < deadline_s:
            self.check()
            with suppress(ConnectionError):
                if condition():
                    return
            time.sleep(0.5)
        raise RuntimeError(f"Flink did not start in time; see {self._processes[0].log}")
