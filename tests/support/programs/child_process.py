"""Run a client or stream processor as a child process, with its output in files."""

import os
import signal
import subprocess
import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path

from tests.support.polling import until

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_S = 150


class Program:
    """A running command. Leaving the ``with`` block kills it and its children."""

    def __init__(self, *command, **environment):
        self._directory = tempfile.TemporaryDirectory()
        self._stdout = Path(self._directory.name, "stdout")
        self._stderr = Path(self._directory.name, "stderr")
        with self._stdout.open("wb") as stdout, self._stderr.open("wb") as stderr:
            self.process = subprocess.Popen(
                list(map(str, command)),
                cwd=ROOT,
                env={**os.environ, "PYTHONUNBUFFERED": "1", **environment},
                stdin=subprocess.PIPE,
                stdout=stdout,
                stderr=stderr,
                bufsize=0,
                start_new_session=True,
            )

    def __enter__(self):
        return self

    def __exit__(self, kind, error, traceback):
        self.kill()
        self.process.stdin.close()
        if error is not None:
            error.add_note(f"standard error of {self.process.args}:\n{self.log[-3000:]}")
        self._directory.cleanup()

    @property
    def log(self) -> str:
        return self._stderr.read_text(errors="replace")

    def lines(self) -> list[bytes]:
        """Return the complete lines of output so far. Fail if the program has failed."""
        assert not self.process.poll(), f"exit status {self.process.returncode}"
        return self._stdout.read_bytes().split(b"\n")[:-1]

    def finish(self, stdin=b"") -> list[bytes]:
        """Send the remaining input, wait for a successful exit and return the output."""
        self.process.communicate(stdin, TIMEOUT_S)
        return self.lines()

    def kill(self):
        if self.process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


wait_for = partial(until, timeout_s=TIMEOUT_S, interval_s=0.25)
