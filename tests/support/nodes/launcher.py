"""Run the ``sprawl`` command with exact arguments, for tests of flags, startup and exit codes."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from tests.support.polling import TIMEOUT_S, until

Running = subprocess.Popen[str]


class Launcher:
    """Starts ``python PROGRAM...`` in one directory. ``close`` kills what still runs."""

    def __init__(self, directory: Path, *program: str, **environment: str) -> None:
        self._directory = directory
        self._program = program
        self._environment = environment
        self._running: list[Running] = []

    def start(self, *argv: str, **environment: str) -> Running:
        kept = {k: v for k, v in os.environ.items() if not k.startswith("SPRAWL_")}
        process = subprocess.Popen(
            [sys.executable, *self._program, *argv],
            cwd=self._directory,
            env=kept | self._environment | environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self._running.append(process)
        return process

    def run(self, *argv: str, **environment: str) -> tuple[int, str, str]:
        """Run the program to its end, and return its exit status, stdout and stderr."""
        process = self.start(*argv, **environment)
        out, err = process.communicate(timeout=TIMEOUT_S)
        return process.returncode, out, err

    def close(self) -> None:
        for process in self._running:
            if process.poll() is None:
                process.kill()
            process.communicate()


def until_serving(process: Running, port: int, path: str) -> Any:
    """Wait until a GET of ``path`` succeeds, and return its JSON body. Fail if the process exits."""

    def attempt() -> list[Any]:
        assert process.poll() is None, f"the process exited with status {process.returncode}"
        try:
            with urlopen(f"http://127.0.0.1:{port}{path}", timeout=TIMEOUT_S) as response:
                return [json.load(response)]
        except OSError:
            return []

    return until(attempt, f"{path} responds on port {port}", interval_s=0.02)[0]
