"""Extract shell commands from Markdown and run them with bash in a temporary directory.

Commands run unchanged except for three substitutions. Each declared port is replaced with a free
one. A ``sprawlctl`` command that contacts a node without ``-n`` gets ``-n http://localhost:8080``,
so that the port can be replaced. If jq is not installed, ``| jq`` becomes ``| python3 -m
json.tool``.

Programs that take no address argument get it from ``environment``.
"""

import contextlib
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest
from _pytest.mark import ParameterSet

from tests.support.polling import until
from tests.support.ports import free_ports

ROOT = Path(__file__).resolve().parents[3]
DEADLINE_S = 90
"""Timeout for one command, with a margin for a busy machine."""

_OURS = ("SPRAWL_", "MINIO_")
_KEPT = "SPRAWL_BUILD_PROFILE"
"""Inherited, unlike the node's variables, to avoid a rebuild."""

_FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_CURL = re.compile(r"\bcurl\b|verify-tiering")
_COMMENT = re.compile(r"(^|\s)#.*$")
_CTL_WITHOUT_NODE = re.compile(
    r"\bsprawlctl(?=\s)(?!\s+(?:tier|backup)\s+(?:verify|restore|query)\b)(?!.*\s-n\s)"
)


def blocks_of(markdown: str, language: str) -> list[str]:
    """Return the code blocks in one language. Raise ValueError for an unlabelled block."""
    blocks = _FENCE.findall(markdown)
    if any(not named for named, _ in blocks):
        raise ValueError("code block has no language label")
    return [text for named, text in blocks if named == language]


def commands_of(markdown: str) -> list[str]:
    """Return unique commands in order, without comments, continuations or extra whitespace."""
    lines = "\n".join(blocks_of(markdown, "bash")).replace("\\\n", " ").splitlines()
    commands = (" ".join(_COMMENT.sub("", line).split()) for line in lines)
    return list(dict.fromkeys(command for command in commands if command))


def with_needs(commands: Iterable[str]) -> list[ParameterSet]:
    """Return test parameters, marking the commands that need curl."""
    needs_curl = pytest.mark.needs("curl")
    return [
        pytest.param(command, id=command, marks=[needs_curl] if _CURL.search(command) else [])
        for command in commands
    ]


@dataclass(frozen=True)
class Result:
    """The exit status and output of a command."""

    status: int
    stdout: str
    stderr: str


class Running:
    """A command running in its own process group, with its output captured in two files."""

    def __init__(self, command: str, workspace: Workspace, environment: Mapping[str, str]) -> None:
        self.command = command
        number = len(list(workspace.outputs.iterdir()))
        self._files = [workspace.outputs / f"{number}.{name}" for name in ("stdout", "stderr")]
        with self._files[0].open("wb") as stdout, self._files[1].open("wb") as stderr:
            self._process = subprocess.Popen(
                ["bash", "-c", command],
                cwd=workspace.directory,
                env={**workspace.environment, **environment},
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
            )

    @property
    def stdout(self) -> str:
        return self._files[0].read_text()

    @property
    def stderr(self) -> str:
        return self._files[1].read_text()

    def output(self) -> str:
        """Return stdout and stderr so far."""
        return self.stdout + self.stderr

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def until_output(self, text: str) -> str:
        """Wait for the text to appear and return the output so far."""
        return self.until(lambda: self.output() if text in self.output() else None, repr(text))

    def until[T](self, found: Callable[[], T | None], what: str) -> T:
        """Return the first truthy result of ``found``. Fail on process exit or timeout."""

        def describe() -> str:
            return f"{self.command}: expected {what}, but the output was: {self.output()}"

        def attempt() -> T | None:
            had_ended = self.has_ended
            value = found()
            assert value or not had_ended, describe()
            return value

        return until(attempt, describe, timeout_s=DEADLINE_S, interval_s=0.02)

    def ended(self, seconds: float = DEADLINE_S) -> Result:
        """Wait for the command to exit."""
        try:
            status = self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            output = self.output()
            self.close()
            pytest.fail(f"{self.command} is still running after {seconds} s: {output}")
        return Result(status, self.stdout, self.stderr)

    def interrupted(self) -> Result:
        """Send SIGINT to the process group and wait for it to exit."""
        os.killpg(self._process.pid, signal.SIGINT)
        return self.ended()

    def close(self) -> None:
        """Terminate any remaining processes."""
        if not self.has_ended:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()


class Terminal(Running):
    """A command whose output is a terminal."""

    def __init__(self, command: str, workspace: Workspace, environment: Mapping[str, str]) -> None:
        self._reader, self._writer = pty.openpty()
        os.set_blocking(self._reader, False)
        self._read = b""
        self._is_closed = False
        super().__init__(f"{command} >{os.ttyname(self._writer)} 2>&1", workspace, environment)

    def output(self) -> str:
        """Return the output so far with normalized line endings."""
        with contextlib.suppress(BlockingIOError):
            self._read += os.read(self._reader, 65_536)
        return self._read.decode(errors="replace").replace("\r\n", "\n")

    def close(self) -> None:
        super().close()
        if not self._is_closed:
            self._is_closed = True
            os.close(self._reader)
            os.close(self._writer)


class Workspace:
    """A fresh working directory with ``scripts`` and links to ``sprawl`` and ``sprawlctl``."""

    def __init__(self, folder: Path, ports: Iterable[int], *, linked_in: str | None = None) -> None:
        """Link the programs into ``linked_in``, or put them on PATH if it is omitted."""
        self.directory = folder / "here"
        self.outputs = folder / "outputs"
        tools = folder / "tools"
        for made in (self.directory, self.outputs, tools):
            made.mkdir()
        (self.directory / "scripts").symlink_to(ROOT / "scripts")
        self.link_programs(tools if linked_in is None else self.directory / linked_in)
        named = list(ports)
        self.ports = dict(zip(named, free_ports(len(named)), strict=True))
        kept = {k: v for k, v in os.environ.items() if k == _KEPT or not k.startswith(_OURS)}
        self.environment = {**kept, "PATH": f"{tools}{os.pathsep}{os.environ['PATH']}"}
        self._running: list[Running] = []

    @staticmethod
    def link_programs(folder: Path) -> None:
        """Create symlinks to the installed ``sprawl`` and ``sprawlctl``, and the client's command."""
        folder.mkdir(parents=True, exist_ok=True)
        for name in ("sprawl", "sprawlctl"):
            program = Path(sysconfig.get_path("scripts")) / name
            assert program.exists(), f"{program} is not installed"
            (folder / name).symlink_to(program)
        worker = folder / "sprawl-worker"
        worker.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m sprawl.tasks "$@"\n')
        worker.chmod(0o755)

    def substituted(self, command: str) -> str:
        """Apply the substitutions described in the module docstring."""
        if shutil.which("jq") is None:
            command = command.replace("| jq", "| python3 -m json.tool")
        spelled = _CTL_WITHOUT_NODE.sub("sprawlctl -n http://localhost:8080", command)
        return self.replace_ports(spelled)

    def replace_ports(self, text: str) -> str:
        """Replace each declared port with its free one."""
        numbers = "|".join(map(str, self.ports))
        return re.sub(
            rf"(?<!\d)({numbers})(?!\d)", lambda found: str(self.ports[int(found[1])]), text
        )

    def start(self, command: str, **environment: str) -> Running:
        """Start a command in the background."""
        return self.start_verbatim(self.substituted(command), **environment)

    def start_verbatim(self, command: str, **environment: str) -> Running:
        """Start a command in the background, without substitutions."""
        running = Running(command, self, environment)
        self._running.append(running)
        return running

    def start_on_terminal(self, command: str, **environment: str) -> Terminal:
        """Start a command in the background with its output on a terminal."""
        running = Terminal(self.substituted(command), self, environment)
        self._running.append(running)
        return running

    def run(self, command: str, seconds: float = DEADLINE_S, **environment: str) -> Result:
        """Run a command to completion."""
        return self.start(command, **environment).ended(seconds)

    def start_node(self, command: str, http: int, **environment: str) -> Running:
        """Start a node and wait for a 200 from ``/health`` on the port ``http``."""
        node = self.start(command, **environment)

        def is_healthy() -> bool:
            try:
                return httpx.get(f"{self.url(http)}/health", timeout=60).status_code == 200
            except httpx.TransportError:
                return False

        node.until(is_healthy, "/health responds")
        return node

    def url(self, port: int) -> str:
        """Return the URL of the free port that replaces ``port``."""
        return f"http://localhost:{self.ports[port]}"

    def close(self) -> None:
        """Terminate every command started here."""
        for running in self._running:
            running.close()
