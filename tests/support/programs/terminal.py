"""Run a command on a pseudo-terminal."""

import os
import pty
import re
import select
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_SILENCE_S_MAX = 120


class Terminal:
    """The controlling side of a pseudo-terminal. ``text`` is the output so far, without styles."""

    def __init__(self, descriptor: int, process: subprocess.Popen[bytes]) -> None:
        self._descriptor = descriptor
        self._output = b""
        self.process = process

    @property
    def text(self) -> str:
        return re.sub(r"\x1b\[[0-9;]*m|\r", "", self._output.decode(errors="replace"))

    def type_line(self, text: str) -> None:
        os.write(self._descriptor, f"{text}\n".encode())

    def read_until(self, text: str) -> None:
        while text not in self.text:
            assert self._read(), f"expected {text!r} in: {self.text}"

    def wait(self) -> int:
        """Read the remaining output and return the exit status."""
        while self._read():
            pass
        return self.process.wait(_SILENCE_S_MAX)

    def _read(self) -> bytes:
        assert select.select([self._descriptor], [], [], _SILENCE_S_MAX)[0], self.text
        data = b""
        with suppress(OSError):  # Linux reports the end of the output as EIO.
            data = os.read(self._descriptor, 65_536)
        self._output += data
        return data


@contextmanager
def sprawlctl_on_terminal(*arguments: str, stderr: int | None = None) -> Iterator[Terminal]:
    """Run ``sprawlctl`` on a terminal of 100 columns. ``stderr`` redirects that stream."""
    controller, device = pty.openpty()
    with subprocess.Popen(
        [sys.executable, "-m", "sprawl.cli.ctl", *arguments],
        stdin=device, stdout=device, stderr=device if stderr is None else stderr,
        env=os.environ | {"COLUMNS": "100"}, start_new_session=True,
    ) as process:  # fmt: skip
        os.close(device)
        try:
            yield Terminal(controller, process)
        finally:
            process.kill()
            os.close(controller)
