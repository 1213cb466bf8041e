"""Start a local cluster with default settings, and read its per-process counters."""

import json
import os
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple
from urllib.request import Request, urlopen

from bench.nodes import is_spread, send_request, until
from bench.peers.measure import Invalid, Missing
from bench.peers.process import Launch, Server
from bench.peers.systems import sprawl_binary
from sprawl._native import slot_of
from tests.support.ports import free_port, free_ports

CORES = tuple(os.sched_getaffinity(0))
REQUEST_S = 20
FORM_S = 240


class Shape(NamedTuple):
    """A cluster to start. ``binary`` selects another build, which need not spread its leaders."""

    nodes: int
    processes: int = 1
    binary: str | None = None
    cpus: tuple[int, ...] = CORES
    flags: tuple[str, ...] = ()


def get(port: int, path: str) -> Any:
    """Return a JSON response, or None if the request fails."""
    status, body = send_request(port, "GET", path, timeout_s=REQUEST_S)
    return json.loads(body) if status == 200 else None


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process's threads, at nanosecond resolution."""
    files = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


class Cluster:
    """Running nodes, which ``stack`` kills on exit. Call ``wait`` before anything else.

    ``program`` replaces the ``sprawl`` command, and ``environment`` adds variables.
    """

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        shape: Shape,
        *,
        program: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
    ) -> None:
        binary = shape.binary or sprawl_binary()
        if binary is None:
            raise Missing("no sprawl; make build first")
        self._shape = shape
        self.client_cpus = set(CORES) - set(shape.cpus) or set(CORES)
        self._servers: list[Server] = []
        self._entry_ports = free_ports(shape.nodes)
        self.ports: dict[str, int] = {}
        self.pids: list[int] = []
        seed = ""
        for number, port in enumerate(self._entry_ports):
            node_dir, bind_port = folder / f"n{number}", _consecutive_ports(shape.processes)
            node_dir.mkdir(parents=True)
            command = [
                *(program or [binary]),
                "-httpAddr=127.0.0.1",
                "-bindAddr=127.0.0.1",
                *shape.flags,
            ]
            command += [f"-httpPort={port}", f"-bindPort={bind_port}"]
            command += [f"-processes={shape.processes}"] if shape.processes > 1 else []
            settings = {
                "SPRAWL_NODE_ID": node_dir.name,
                "SPRAWL_CLUSTER_SEEDS": seed,
                "SPRAWL_HEALTH_PORT": str(_consecutive_ports(shape.processes)),
                "SPRAWL_STORAGE_DISK_PATH": str(node_dir / "data"),
                **(environment or {}),
            }
            server = Server(Launch(command, lambda: True, settings), node_dir, *shape.cpus)
            self._servers.append(stack.enter_context(server))
            seed = seed or f"127.0.0.1:{bind_port}"
        if shape.processes == 1:
            # Stopping one node after another would wait for leadership transfers.
            for server in self._servers:
                stack.callback(server.process.kill)

    def wait(self) -> None:
        """Wait until replicas and leaders have stopped moving."""
        until(self._is_settled, FORM_S)
        members = get(self._entry_ports[0], "/v1/cluster")["members"]
        self.ports = {member["node_id"]: member["http_port"] for member in members}
        pids = self.pids = [server.process.pid for server in self._servers]
        if self._shape.processes > 1:
            self.pids = [pid for one in self._servers for pid in one.tree() if pid not in pids]

    def _is_settled(self) -> bool:
        time.sleep(0.5)
        for server in self._servers:
            if server.process.poll() is not None:
                raise Invalid(f"a node exited: {server.tail()}")
        nodes, processes, binary, *_ = self._shape
        if binary is None:
            return all(is_spread(port, nodes * processes) for port in self._entry_ports)
        tables = (get(port, "/v1/slots") for port in self._entry_ports)
        return all(
            table and all(row["leader"] and len(row["isr"]) == nodes for row in table["slots"])
            for table in tables
        )

    def create_topic(self, topic: str, partitions: int) -> dict[int, list[int]]:
        """Create a topic, and return its partitions by their leader's port."""
        port, body = self._entry_ports[0], json.dumps({"partitions": partitions})
        path = f"/v1/topics/{topic}"
        until(lambda: send_request(port, "PUT", path, body, timeout_s=REQUEST_S)[0] in {200, 201})
        rows = get(port, "/v1/slots")["slots"]
        leaders = [row["leader"] for row in rows for _ in range(row["start"], row["end"])]
        routes: dict[int, list[int]] = {}
        for partition in range(partitions):
            routes.setdefault(self.ports[leaders[slot_of(topic, partition)]], []).append(partition)
        return routes

    def check_count(self, topic: str, acknowledged: int) -> None:
        """Raise ``Invalid`` unless the topic has exactly the acknowledged messages."""
        stored = get(self._entry_ports[0], f"/v1/topics/{topic}")["messages"]
        if stored != acknowledged:
            raise Invalid(f"{acknowledged} messages were acknowledged, but {stored} are stored")

    def counter(self, name: str) -> list[float]:
        """Return each process's value of a Prometheus counter."""
        values = []
        for port in self.ports.values():
            request = Request(f"http://127.0.0.1:{port}/metrics", headers={"Accept": "text/plain"})
            with urlopen(request, timeout=REQUEST_S) as response:
                (value,) = re.findall(rf"(?m)^sprawl_{name}_total (\S+)", response.read().decode())
            values.append(float(value))
        return values

    def peer_bytes(self) -> float:
        """Return the bytes sent to peers: all that the event loops wrote, less client responses."""
        files = (Path(f"/proc/{pid}/task/{pid}/io").read_text() for pid in self.pids)
        written = sum(int(text.partition("wchar:")[2].split()[0]) for text in files)
        return written - sum(self.counter("bytes_out"))


def _consecutive_ports(count: int) -> int:
    while True:
        first = free_port()
        if all(free_port() == first + step for step in range(1, count)):
            return first
