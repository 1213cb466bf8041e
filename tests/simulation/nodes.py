"""Simulated nodes, with the interface of ``NodeProcess`` and ``Nodes``."""

import asyncio
import gc
import io
import logging
import shutil
import signal
import socket
import traceback
from collections.abc import Iterable
from contextlib import redirect_stderr, redirect_stdout
from itertools import count
from pathlib import Path
from subprocess import CompletedProcess
from typing import Final, TextIO

import httpx

from sprawl.cli.ctl import main as sprawlctl
from sprawl.cloud.store import worker as store_worker
from sprawl.errors import SprawlError
from sprawl.log.store.environment import Environment
from sprawl.log.store.threads import current_threads
from sprawl.node.data.directory import Directory
from sprawl.node.launch import run_node
from sprawl.node.process.runtime import RESTART
from sprawl.settings.sources import load, parse_flags
from sprawl.system.clock import SECOND_NS, SystemClock
from tests.simulation import http, libraries
from tests.simulation.bucket import Buckets
from tests.simulation.loop import Loop
from tests.simulation.network import HOST, Network
from tests.simulation.platform import SimulatedPlatform
from tests.simulation.scheduler import Process, Scheduler
from tests.support.nodes.process import READY_S, NodeProcess, StartFailed

_PROCESS_START_NS: Final = 100_000_000
_RELEASE: Final = {Environment: Environment.close, Directory: Directory.release}


class SimulatedNodes:
    """The simulated backend of ``Deployment``. Creating it permanently takes over the process."""

    is_simulated: Final = True

    def __init__(self, folder: Path, seed: int, trace_file: TextIO | None = None) -> None:
        self.scheduler: Final = Scheduler(seed, trace_file)
        self.network: Final = Network(self.scheduler)
        self.buckets: Final = Buckets(self.scheduler)
        self.all: Final[list[SimulatedNode]] = []
        self._folder: Final = folder
        self._resources: list[Environment | Directory] = []
        self._first_ports: Final = count(20_000, 10)
        # Finalizers would run at arbitrary times, and in the wrong process.
        gc.disable()
        libraries.redirect(self.network, folder)
        store_worker.open_store = self.buckets.open_store
        logger = logging.getLogger("sprawl")
        logger.handlers, logger.propagate = [_LogHandler(self)], False
        logger.setLevel(logging.INFO)

    def make(self, name: str, *seeds: SimulatedNode, **settings: str) -> SimulatedNode:
        """Create a node without starting it."""
        if seeds:
            addresses = ",".join(f"{HOST}:{node.bind_port}" for node in seeds)
            settings = {"SPRAWL_CLUSTER_SEEDS": addresses, **settings}
        node = SimulatedNode(self, name, self._folder, next(self._first_ports), settings)
        self.all.append(node)
        return node

    def run_ctl(self, *words: object) -> CompletedProcess[str]:
        """Run ``sprawlctl`` in this process."""
        arguments = list(map(str, words))
        with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
            status = sprawlctl(arguments)
        return CompletedProcess(arguments, status, out.getvalue(), err.getvalue())

    def release_files(self, directory: Path) -> None:
        """Release the lock and the LMDB environments that a node has left open."""
        self._resources += [one for one in gc.get_objects() if type(one) in _RELEASE]
        # The next search then finds only newer objects.
        gc.freeze()
        for one in [one for one in self._resources if one.path.is_relative_to(directory)]:
            self._resources.remove(one)
            _RELEASE[type(one)](one)


class SimulatedNode:
    """One node across restarts."""

    address: Final = HOST
    is_ready: Final = NodeProcess.is_ready

    def __init__(
        self, nodes: SimulatedNodes, name: str, folder: Path, port: int, settings: dict[str, str]
    ) -> None:
        self.name: Final = name
        self.node_id: Final = name
        self.directory: Final = folder / name
        self.log: Final = folder / f"{name}.log"
        self.port, self.bind_port = port, port + 1
        self.url: Final = f"http://{HOST}:{port}"
        self.settings: Final = {
            "SPRAWL_NODE_ID": name,
            "SPRAWL_KAFKA_PORT": str(port + 2),
            "SPRAWL_HEALTH_PORT": str(port + 3),
            "SPRAWL_ASSUME_DURABLE_DISK": "true",
            **settings,
        }
        if "SPRAWL_SQS_PORT" in settings:
            # All nodes have one address, so they cannot share the port.
            self.settings["SPRAWL_SQS_PORT"] = str(port + 4)
        self.program = "sprawl"
        """Ignored: variants patch a whole process, and all nodes share one."""
        self.status: int | None = None
        """The exit status of the last run, or the negative number of the signal that ended it."""
        self._nodes: Final = nodes
        self._scheduler: Final = nodes.scheduler
        self._processes: Final[list[Process]] = []
        self._clock_offset_ns = 0
        self._fatal_request = "", 0
        self._renames_until_kill = 0
        self._crash_image: Path | None = None
        self.log.touch()

    def is_running(self) -> bool:
        return bool(self._processes) and not self._processes[-1].has_ended

    def spawn(self) -> None:
        """Start the node without waiting."""
        assert not self.is_running()
        flags = [f"-httpAddr={HOST}", f"-httpPort={self.port}", f"-bindAddr={HOST}"]
        flags += [f"-bindPort={self.bind_port}", f"-diskStoragePath={self.directory}"]
        loaded = load(parse_flags(flags), self.settings)
        process, self.status = Process(self.name, is_node=True), None
        process.clock_offset_ns, process.kill = self._clock_offset_ns, self.kill
        process.on_rename = self._on_rename
        self._processes.append(process)
        network = self._nodes.network
        loop = Loop(network, process)
        platform = SimulatedPlatform(network, process, self._on_worker_request)
        # On a real event loop, input callbacks inherit this from the task that began to listen.
        process.context.run(current_threads.set, platform.threads())

        def boot() -> None:
            task = loop.create_task(run_node(loaded, lambda: loaded, SystemClock(), platform))
            task.add_done_callback(self._on_exit)
            process.retained.append(task)

        self._scheduler.after(self._scheduler.draw_delay_ns(_PROCESS_START_NS), process, boot)

    def start(self) -> None:
        """Start the node and wait until it is ready. Raises StartFailed."""
        self.spawn()
        for _ in range(10 * READY_S):
            self._scheduler.run(0.1)
            if not self.is_running():
                break
            if self.is_ready():
                return
        self.kill()
        raise StartFailed(self.status, self.log.read_text())

    def stop(self) -> int:
        """Send SIGTERM and return the exit status."""
        process = self._processes[-1]
        if handler := process.loop.signal_handlers.get(signal.SIGTERM):
            self._scheduler.after(0, process, handler)
        else:
            self._end(-signal.SIGTERM)
        return self.wait(READY_S)

    def wait(self, timeout_s: float) -> int:
        """Wait for the node to exit and return its status."""
        if not self._scheduler.run(timeout_s, lambda: self.status is not None):
            raise TimeoutError(f"{self.name} is still running after {timeout_s} s")
        return self.status

    def kill(self) -> None:
        self._end(-signal.SIGKILL)

    def kill_after(self, events_count: int) -> None:
        """Kill the node when it has run that many more callbacks, thread steps and requests."""
        self._processes[-1].events_until_kill = events_count + 1

    def kill_after_worker_request(self, name: str, events_count: int) -> None:
        """Call ``kill_after`` when the node's worker next runs the request ``name``."""
        self._fatal_request = name, events_count

    def kill_after_renames(self, count: int) -> None:
        """Kill the node when it has renamed that many more files, also across restarts.

        A running callback cannot be interrupted, so its later changes to files are undone.
        """
        self._renames_until_kill = count

    def cancel_kill(self) -> None:
        self._renames_until_kill = 0
        self._fatal_request, self._processes[-1].events_until_kill = ("", 0), 0

    def send_together(self, requests: Iterable[httpx.Request]) -> list[httpx.Response]:
        """Send requests on separate connections, so that all arrive before the next iteration."""
        requests = list(requests)
        connections = [socket.create_connection((HOST, self.port), READY_S) for _ in requests]
        self._scheduler.run(0.01)
        with self._nodes.network.fixed_latency():
            for connection, request in zip(connections, requests, strict=True):
                connection.sendall(http.encode_request(request))
        responses = [http.Parser(connection).read_response() for connection in connections]
        for connection, response in zip(connections, responses, strict=True):
            response.read()
            connection.close()
        return responses

    def set_clock_offset(self, offset_s: float) -> None:
        """Step the node's wall clock to this far ahead of the true time."""
        self._clock_offset_ns = int(offset_s * SECOND_NS)
        for process in self._processes:
            process.clock_offset_ns = self._clock_offset_ns

    def step_clock(self, seconds: float) -> None:
        self.set_clock_offset(self._clock_offset_ns / SECOND_NS + seconds)

    def pause(self, seconds: float) -> None:
        """Run nothing for that long, as between SIGSTOP and SIGCONT."""
        self._processes[-1].resumes_ns = self._scheduler.now_ns + int(seconds * SECOND_NS)

    def stall_raft(self, seconds: float) -> None:
        """Block the Raft thread in its next piece of work, until that much time has passed."""
        self._processes[-1].raft_resumes_ns = self._scheduler.now_ns + int(seconds * SECOND_NS)

    def stall_syncs(self, seconds: float) -> None:
        """Complete no new commit of the log for that long."""
        self._processes[-1].syncs_resume_ns = self._scheduler.now_ns + int(seconds * SECOND_NS)

    def stall_worker(self, seconds: float) -> None:
        """Run no worker request, and so no bucket request, for that long."""
        self._processes[-1].worker_resumes_ns = self._scheduler.now_ns + int(seconds * SECOND_NS)

    def fail_next_sync(self) -> None:
        """Fail the fsync of the log's next commit with EIO."""
        self._processes[-1].fails_next_sync = True

    @property
    def awaits_failing_sync(self) -> bool:
        return self._processes[-1].fails_next_sync

    def write_log(self, level: str, text: str) -> None:
        with self.log.open("a") as file:
            file.write(f"{self._scheduler.elapsed_s:.3f} {level} {text}\n")

    def _on_worker_request(self, name: str) -> None:
        if name == self._fatal_request[0]:
            self.kill_after(self._fatal_request[1])
            self._fatal_request = "", 0

    def _on_rename(self) -> None:
        if self._renames_until_kill == 1:
            image = self.directory.with_suffix(".crash")
            self._crash_image = shutil.copytree(self.directory, image, symlinks=True)
            self.kill_after(0)
        self._renames_until_kill = max(0, self._renames_until_kill - 1)

    def _on_exit(self, task: asyncio.Task[int]) -> None:
        if isinstance(error := task.exception(), SprawlError):
            self.write_log("ERROR", error.detail)
        elif error is not None:
            self._scheduler.report("the node crashed", error)
        self._end(1 if error else task.result())
        if self.status == RESTART:
            self.spawn()

    def _end(self, status: int) -> None:
        """End the process, and release what the kernel would: sockets, file locks and LMDB."""
        if not self.is_running():
            return
        self.status = status = -signal.SIGKILL if self._crash_image else status
        self.write_log("INFO", f"the process ended with status {status}")
        self._processes[-1].loop.close()
        self._nodes.release_files(self.directory)
        if self._crash_image is not None:
            shutil.rmtree(self.directory)
            self._crash_image.rename(self.directory)
            self._crash_image = None


class _LogHandler(logging.Handler):
    """Writes each record to the log of the running node. An internal error fails the run."""

    def __init__(self, nodes: SimulatedNodes) -> None:
        super().__init__()
        self._nodes: Final = nodes

    def emit(self, record: logging.LogRecord) -> None:
        scheduler, text = self._nodes.scheduler, record.getMessage()
        error = record.exc_info[1] if record.exc_info else None
        if error is not None:
            if not isinstance(error, SprawlError):
                scheduler.report(text, error)
            text += "\n" + "".join(traceback.format_exception(error))
        for node in self._nodes.all:
            if scheduler.current is not None and node.name == scheduler.current.name:
                node.write_log(record.levelname, text)
                break
