"""Control a client program, which runs the workers and publishers of one system on CPU 1.

The program takes a ``Workload`` and the servers' addresses as one JSON argument, and prints a line
once its workers have started. Each line of its input is a duration in seconds. It publishes for
that long, waits until every job has been handled, and prints a line of JSON with ``jobs``,
``seconds`` and the latencies. At the end of its input, it stops its workers and checks that the
server has no unfinished job. A lost or repeated job makes it exit with an error.
"""

import json
import os
import select
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from bench.job_cost.servers import Deployment
from bench.peers.measure import LOAD_CORE, Invalid
from bench.peers.process import on_core

_RESPONSE_S_MAX = 120


@dataclass(frozen=True)
class Workload:
    """``rate`` is in jobs per second. With None, publishers send as fast as jobs are handled."""

    rate: int | None = 200
    workers: int = 32
    kind: Literal["plain", "retry", "cancel", "filtered", "history", "request", "publish"] = "plain"
    #: By default it has the name, and thus the slot, of its topic.
    subscription: str = "jobs"
    #: The least time for which jobs run before the first round.
    warmup_s: float = 0


@dataclass(frozen=True)
class ClientProgram:
    process: subprocess.Popen[str]
    log: Path

    def run_jobs(self, seconds: float) -> dict[str, float]:
        return self.send(seconds, seconds + _RESPONSE_S_MAX)

    def send(self, request: object, timeout_s: float) -> dict[str, float]:
        print(json.dumps(request), file=self.process.stdin, flush=True)
        return self.read_response(timeout_s)

    def read_response(self, timeout_s: float) -> dict[str, float]:
        assert self.process.stdout is not None
        if not select.select([self.process.stdout], [], [], timeout_s)[0]:
            raise self.failure(f"did not respond within {timeout_s:g} s")
        if not (line := self.process.stdout.readline()):
            raise self.failure("exited; has scripts/bench-peers.sh run?")
        response: dict[str, float] = json.loads(line)
        return response

    def finish(self) -> None:
        try:
            self.process.communicate(timeout=_RESPONSE_S_MAX)
        except subprocess.TimeoutExpired as error:
            raise self.failure(f"did not stop within {_RESPONSE_S_MAX} s") from error
        if self.process.returncode:
            raise self.failure("failed its final check")

    def failure(self, what: str) -> Invalid:
        return Invalid(
            f"the client of {self.log.parent.name} {what}\n{self.log.read_text()[-2000:]}"
        )


@contextmanager
def start_client(
    command: Sequence[object], workload: Mapping[str, object], deployment: Deployment, folder: Path
) -> Iterator[ClientProgram]:
    settings = {**workload, "urls": deployment.urls, **deployment.credentials}
    log, pipe = folder / "client.log", subprocess.PIPE
    with log.open("w") as errors, on_core(LOAD_CORE):
        process = subprocess.Popen(
            [*map(str, command), json.dumps(settings)],
            stdin=pipe,
            stdout=pipe,
            stderr=errors,
            text=True,
            start_new_session=True,
        )
    with process:
        try:
            client = ClientProgram(process, log)
            client.read_response(_RESPONSE_S_MAX)
            yield client
            client.finish()
        finally:
            # The group includes Celery's pool.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
