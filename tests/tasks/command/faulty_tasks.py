"""Tasks that end in every way. Each run appends a line to ``runs``, and can wait for a file."""

import asyncio
import ctypes
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from sprawl.tasks import App, current_job

_leaked = []


def hold_gil(seconds):
    ctypes.PyDLL(None).sleep(seconds)


def crash():
    import resource

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.string_at(0)


FAULTS = {
    "segfault": crash,
    "exit": lambda: os._exit(3),
    "exit 0": lambda: os._exit(0),
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "sleep": lambda: time.sleep(3600),
    "gil": lambda: hold_gil(3600),
}


def create_app(name, folder, **client_options):
    app = App(name, **client_options)

    def begin():
        job = current_job()
        with Path(folder, "runs").open("a") as runs:
            runs.write(f"{job.id} {job.attempt} {os.getpid()}\n")

    def is_open(gate):
        return gate is None or Path(folder, gate).exists()

    def wait_for(gate):
        while not is_open(gate):
            time.sleep(0.02)

    @app.task(max_attempts=1)
    def work(gate: str | None = None, seconds: float = 0) -> int:
        begin()
        wait_for(gate)
        time.sleep(seconds)
        return os.getpid()

    @app.task(max_attempts=1)
    async def work_async(gate: str | None = None, seconds: float = 0) -> int:
        begin()
        try:
            while not is_open(gate):
                await asyncio.sleep(0.02)
            await asyncio.sleep(seconds)
        finally:
            Path(folder, "unwound").touch()  # noqa: ASYNC240
        return os.getpid()

    @app.task(max_attempts=2, retry=[0])
    def fail(fault: str) -> None:
        begin()
        FAULTS[fault]()

    app.task(fail.function, name="fail_later", max_attempts=2, retry=[3600])

    @app.task(max_attempts=1, timeout_s=0.2)
    def hang(fault: str) -> None:
        begin()
        FAULTS[fault]()

    @app.task(max_attempts=1, timeout_s=0.2)
    async def hang_async(fault: str) -> None:
        begin()
        if fault in FAULTS:
            FAULTS[fault]()
        while True:
            try:
                await asyncio.sleep(3600)
            except asyncio.CancelledError:
                if fault == "await":
                    raise

    @app.task(max_attempts=1)
    def block(seconds: int) -> None:
        begin()
        hold_gil(seconds)

    @app.task(max_attempts=1)
    def leak(mib: int) -> int:
        _leaked.append(b"x" * (mib << 20))
        return os.getpid()

    @app.task(max_attempts=1)
    def start_subprocess() -> int:
        return subprocess.Popen([sys.executable, "-c", "import time; time.sleep(3600)"]).pid

    return app
