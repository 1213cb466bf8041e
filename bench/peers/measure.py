"""Take one sample: start a fresh server, run a load, read the counters and stop the server.

A sample is a flat mapping whose ``value`` is the row's main metric. Each reader receives a probe
before the load starts, then checks content and per-publisher order. Lost, duplicated, altered or
rejected messages raise ``Invalid``. Batch receipts are counted in a connection's first three
responses and in every 64th.
"""

import http.client
import json
import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from bench.peers.process import CpuTime, Launch, NotReady, Server, on_core
from bench.peers.rows import NODE, Row
from bench.peers.systems import ROOT, SYSTEMS, VENV, System
from sprawl.limits import WRITE_BUFFER_BYTES_MAX
from tests.support.ports import free_port

SERVER_CORE, LOAD_CORE = 0, 1
LOAD_TARGET = ROOT / "build" / "cargo-load"
LOAD = LOAD_TARGET / "release" / "sprawl-load"
LOAD_S_MAX = 300
# Memory tier size for stalled-client rows. It is filled before the clients connect.
SMALL_RING_BYTES = 64 << 20
# Memory tier size for rows that measure the memory per message. Nothing may be evicted.
LARGE_RING_BYTES = 2 << 30
# Number of clients that connect but never read.
STALLED_COUNT = 1_000

Sample = dict[str, Any]


class Invalid(Exception):
    """The load failed a validity check, so the sample must be discarded."""


class Overloaded(Invalid):
    """The server fell behind, so it rejected messages or the load generator skipped them."""


class Missing(Exception):
    """A system is not installed. The message contains the install command."""


def build_load() -> None:
    """Build the load generator if it is out of date."""
    command = ["cargo", "build", "--release", "--quiet", "--locked"]
    command += ["--manifest-path", str(ROOT / "bench" / "load" / "Cargo.toml")]
    env = {**os.environ, "CARGO_TARGET_DIR": str(LOAD_TARGET)}
    subprocess.run(command, check=True, env=env)


def binary_of(system: System) -> str:
    """Return the system's executable, or raise ``Missing``."""
    found = system.find()
    if found is None:
        raise Missing(f"{system.name}: not installed; {system.install}")
    return found


@contextmanager
def running(
    system: System, change: Callable[[Launch], Launch] = lambda launch: launch
) -> Iterator[tuple[Server, str]]:
    """A fresh server of ``system`` in an empty directory, and its ``host:port``."""
    binary = binary_of(system)
    assert system.launch is not None
    with tempfile.TemporaryDirectory(prefix=f"bench-{system.name}-") as folder:
        workdir = Path(folder)
        port = free_port()
        launch = change(system.launch(binary, workdir, port))
        with Server(launch, workdir, SERVER_CORE) as server:
            yield server, f"127.0.0.1:{port}"


def load_command(arguments: Sequence[str], addr: str, seconds: float | None) -> list[str]:
    """The generator's command line; timed when ``seconds`` is given."""
    timed = [] if seconds is None else ["--duration", str(seconds), "--warmup", "0.5"]
    return [str(LOAD), *arguments, "--addr", addr, *timed, "--json"]


def run_load(command: Sequence[str], timeout_s: float = LOAD_S_MAX) -> Sample:
    """Runs a load on its core and returns its one JSON line."""
    with on_core(LOAD_CORE):
        process = subprocess.Popen(
            list(command),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
    with process:
        try:
            out, errors = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired as late:
            process.kill()
            raise Invalid(f"the load did not end within {timeout_s} s") from late
    if process.returncode != 0:
        raise Invalid(errors.strip()[-600:] or f"the generator exited with {process.returncode}")
    report: Sample = json.loads(out.splitlines()[-1])
    return report


def check(report: Sample) -> None:
    """Raise ``Invalid`` unless every message was accepted and arrived exactly once."""
    for name in ("errors", "lost", "duplicates", "reordered", "unanswered", "withheld", "cut"):
        if report.get(name, 0):
            detail = report.get("first_error", "")
            error = Overloaded if report.get("withheld") or report.get("refused") else Invalid
            raise error(f"{name}={report[name]} of {report.get('sent')} {detail}".strip())
    if report.get("stalled"):
        raise Invalid(f"stalled after {report['total']} deliveries")
    if not report.get("total"):
        raise Invalid("no responses received")


FIGURES = ("p50_us", "p90_us", "p99_us", "p999_us", "max_us", "sent", "total", "generator_cpu_s")


def with_cpu(sample: Sample, used: CpuTime, wall_s: float) -> Sample:
    """Add CPU time per message or delivery, including warm-up."""
    operations = max(sample["total"], 1)
    sample["cpu_user_us"] = used.user_s * 1e6 / operations
    sample["cpu_system_us"] = used.system_s * 1e6 / operations
    sample["cpu_us"] = sample["cpu_user_us"] + sample["cpu_system_us"]
    sample["server_cpu_share"] = (used.user_s + used.system_s) / wall_s
    return sample


def under_load(
    system: System,
    arguments: Sequence[str],
    seconds: float | None,
    before_load: Sequence[str] = (),
) -> Sample:
    """Measure throughput, after running the optional unmeasured load ``before_load``."""
    with running(system) as (server, addr):
        if before_load:
            run_load(load_command(before_load, addr, None))
        before, began = server.cpu(), os.times().elapsed
        report = run_load(load_command(arguments, addr, seconds))
        used, wall_s = server.cpu().since(before), os.times().elapsed - began
    check(report)
    sample = {
        "value": report["rate"],
        "server": server.line,
        **{k: report[k] for k in FIGURES if k in report},
    }
    return with_cpu(sample, used, wall_s)


def arrived(system: System, arguments: Sequence[str]) -> Sample:
    """Count deliveries. A peer that stalls still produces a valid sample."""
    with running(system) as (server, addr):
        report = run_load(load_command(arguments, addr, None))
    if system.name == NODE:
        check(report)
    stalled = {"stalled_after": report["total"]} if report["stalled"] else {}
    return {
        "value": report["total"],
        "server": server.line,
        "lost": report["lost"],
        "rate": report["rate"],
        **stalled,
    }


def producer(system: System, seconds: float) -> Sample:
    """Measure the throughput of ``producer.py``."""
    program = [str(Path(__file__).with_name("producer.py")), "--seconds", str(seconds)]
    folder = VENV / "bin" if system.name == "nats" else Path(binary_of(system)).parent
    python = folder / "python"
    if not python.exists():
        raise Missing(f"{system.name}: no {python}; {system.install}")
    if system.launch is None:
        report = run_load([str(python), *program, "--system", system.name])
    else:
        with running(system) as (_, addr):
            report = run_load([str(python), *program, "--system", system.name, "--addr", addr])
    check(report)
    return {"value": report["rate"], "total": report["total"]}


def started(system: System) -> Sample:
    """Measure the milliseconds from process start to ready."""
    with running(system) as (server, _):
        return {"value": server.ready_s * 1e3, "server": server.line}


def idle(system: System) -> Sample:
    """Measure the memory of the main process and of the process tree just after startup."""
    with running(system) as (server, _):
        return {
            "value": server.first_bytes(),
            "server": server.line,
            "tree_bytes": server.tree_bytes(),
        }


def large(launch: Launch) -> Launch:
    """Raise the node's memory tier to ``LARGE_RING_BYTES``."""
    ring = {"SPRAWL_STORAGE_MEMORY_MAX_SIZE": str(LARGE_RING_BYTES)}
    return replace(launch, env={**launch.env, **ring})


def retained(system: System, arguments: Sequence[str], payload_bytes: int) -> Sample:
    """Measure memory growth per message, excluding ``payload_bytes``."""
    with running(system, large if system.name == NODE else lambda launch: launch) as (server, addr):
        before = server.tree_bytes()
        report = run_load(load_command(arguments, addr, None))
        after = server.tree_bytes()
    check(report)
    value = (after - before) / report["total"] - payload_bytes
    return {
        "value": value,
        "server": server.line,
        "before_bytes": before,
        "after_bytes": after,
        "total": report["total"],
    }


@contextmanager
def held(command: Sequence[str]) -> Iterator[int]:
    """Run a generator that keeps connections open, and yield their count."""
    with on_core(LOAD_CORE):
        process = subprocess.Popen(
            list(command),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
    with process:
        assert process.stdout is not None
        assert process.stdin is not None
        assert process.stderr is not None
        line = process.stdout.readline()
        if not line:
            raise Invalid(process.stderr.read().strip()[-600:])
        try:
            yield json.loads(line)["readers"]
        finally:
            process.stdin.close()
            process.wait(30)


def per_reader(system: System, arguments: Sequence[str]) -> Sample:
    """Measure memory growth per idle reader."""
    with running(system) as (server, addr):
        before = server.tree_bytes()
        with held(load_command(arguments, addr, None)) as readers:
            after = server.tree_bytes()
    return {
        "value": (after - before) / readers,
        "server": server.line,
        "before_bytes": before,
        "after_bytes": after,
    }


def small(launch: Launch) -> Launch:
    """Limit the node's memory tier to ``SMALL_RING_BYTES``."""
    ring = {"SPRAWL_STORAGE_MEMORY_MAX_SIZE": str(SMALL_RING_BYTES)}
    return replace(launch, env={**launch.env, **ring})


def stalled(system: System, arguments: Sequence[str], seconds: float) -> Sample:
    """Measure the memory added by one stalled reader under load, with a full memory tier."""
    fill = [
        "http-post",
        "--topic",
        "s",
        "--form",
        "binary",
        "--batch",
        "100",
        "--messages",
        "1500000",
    ]
    with running(system, small) as (server, addr):
        run_load(load_command(fill, addr, None))
        run_load(load_command(arguments, addr, seconds))
        before = server.tree_bytes()
        with held(load_command(["stall", "--kind", "sprawl-sse", "--topic", "s"], addr, None)):
            report = run_load(load_command(arguments, addr, seconds))
            after = server.tree_bytes()
    check(report)
    return {
        "value": after - before,
        "server": server.line,
        "before_bytes": before,
        "after_bytes": after,
    }


def crowded(system: System, arguments: Sequence[str], seconds: float, count: int) -> Sample:
    """Measure memory growth with ``count`` stalled clients, relative to their buffer limits."""
    is_queue = arguments[0] == "queue"
    # A new subscription starts at the first message, so each load needs its own topic.
    topics = iter(("s.1", "s.2", "s.3") if is_queue else ("s", "s", "s"))
    crowd = ("sprawl-queue", "s.0") if is_queue else ("sprawl-sse", "s-0")
    with running(system, small) as (server, addr):

        def load() -> Sample:
            return run_load(load_command([*arguments, "--topic", next(topics)], addr, seconds))

        def fill(topic: str, messages: int) -> None:
            words = ["http-post", "--topic", topic, "--form", "binary", "--batch", "100"]
            run_load(load_command([*words, "--messages", str(messages)], addr, None))

        fill("ring", 600_000)
        load()
        before = server.first_bytes()
        with ExitStack() as stack:
            if count:
                kind, topic = crowd
                if is_queue:
                    subscribe(addr, "s.*", topic, count)
                stall = ["stall", "--kind", kind, "--topic", topic, "--readers", str(count)]
                stack.enter_context(held(load_command(stall, addr, None)))
                # Fill the stalled clients' socket and write buffers before measuring.
                fill(topic, 20_000)
                load()
            report = load()
            after = server.first_bytes()
    check(report)
    return {
        "value": (after - before) / (STALLED_COUNT * WRITE_BUFFER_BYTES_MAX),
        "server": server.line,
        "before_bytes": before,
        "after_bytes": after,
        **{k: report[k] for k in FIGURES if k in report},
    }


def subscribe(addr: str, pattern: str, name: str, count: int) -> None:
    """Makes the subscriptions ``{name}-{n}``."""
    connection = http.client.HTTPConnection(addr)
    for number in range(count):
        path, kind = f"/v1/subscriptions/{name}-{number}", {"Content-Type": "application/json"}
        connection.request("PUT", path, json.dumps({"topics": [pattern]}), kind)
        response = connection.getresponse()
        if response.status != 201:
            raise Invalid(response.read().decode())
        response.read()
    connection.close()


def keyed(system: System, arguments: Sequence[str], seconds: float) -> Sample:
    """Measure the keyed work queue in ``keys.py``."""
    python = Path(binary_of(system)).parent / "python"
    program = [str(python), str(Path(__file__).with_name("keys.py")), "--seconds", str(seconds)]
    with running(system) as (server, addr):
        report = run_load([*program, "--addr", addr, *arguments])
    check(report)
    return {"value": report["rate"], "server": server.line, **report}


def take(row: Row, name: str, seconds: float) -> Sample:
    """Take one sample of ``row``. May raise ``Missing``, ``Invalid`` or ``NotReady``."""
    system, arguments = SYSTEMS[row.runs.get(name, name)], row.loads[name]
    match row.how:
        case "rate":
            return under_load(system, arguments, seconds)
        case "arrive":
            return arrived(system, arguments)
        case "count":
            return under_load(system, arguments, None)
        case "drain":
            # queue-fill ignores the options that do not apply to it.
            return under_load(system, arguments, None, ["queue-fill", *arguments[1:]])
        case "python":
            return producer(system, seconds)
        case "start":
            return started(system)
        case "idle":
            return idle(system)
        case "retain":
            return retained(system, arguments, row.payload_bytes)
        case "hold":
            return per_reader(system, arguments)
        case "stall":
            return stalled(system, arguments, seconds)
        case "crowd":
            return crowded(system, arguments, seconds, STALLED_COUNT if name == NODE else 0)
        case "keys":
            return keyed(system, arguments, seconds)
        case other:
            raise AssertionError(other)


__all__ = ["Invalid", "Missing", "NotReady", "Sample", "build_load", "load_command", "take"]
