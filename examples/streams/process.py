"""A child process that can be killed and restarted."""

import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path


class Process:
    """Starts ``command`` and appends its output to ``log``."""

    def __init__(
        self, command: Sequence[str | Path], log: Path, environment: Mapping[str, str] | None = None
    ) -> None:
        self.log = log
        self._command = command
        self._environment = environment
        self.start()

    def start(self) -> None:
        """Run the command."""
        with self.log.open("ab") as log:
            self._child = subprocess.Popen(  # noqa: S603 - fixed commands, without a shell
                self._command, env=self._environment, stdout=log, stderr=log
            )

    def check(self) -> bool:
        """Return whether the process is running. Raise ``RuntimeError`` if it failed."""
        if status := self._child.poll():
            tail = self.log.read_text(errors="replace")[-6000:]
            raise RuntimeError(f"{self.log.stem} exited with status {status}:\n{tail}")
        return status is None

    def close(self) -> None:
        """Kill the process with SIGKILL."""
        self._child.kill()
        self._child.wait()
