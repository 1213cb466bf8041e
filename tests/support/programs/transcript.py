"""Run the examples of a manual page in order, as a reader would type them into one shell.

A code block whose first line is a comment with a file name, such as ``# worker.py``, is saved as that
file, or appended to it if the name is followed by ``, at the end``. A ``console`` block has commands after ``$``, each followed by its standard output:

- ``…`` matches any text in a line, and alone on a line any number of lines. Runs of spaces are equal.
- ``ACK_ID`` and ``CURSOR`` capture a value for later commands.
- A command without output only has to exit with status 0.
- A node, and a command that ends in ``&``, runs in the background. ``kill -9 %N`` kills the Nth of them.
- A command that ends in ``# Ctrl-C to stop`` is interrupted once it has printed its output.
- A command that only reads is repeated until its output matches.

The documented ports are replaced with free ones.
"""

import re
import sysconfig
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import httpx

from tests.support.polling import until
from tests.support.programs.shell import DEADLINE_S, Running, Workspace

PORTS = (*range(8080, 8088), 8090, *range(7946, 7951), 8000, 9092, 9324)

_BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_FILE_NAME = re.compile(r"(?:#|//) ((?:\w+/)*[\w-]+\.\w+)(, at the end)?\n")
_COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
_PLACEHOLDER = re.compile(r"\b(ACK_ID|CURSOR)\b")
_NODE = re.compile(r"sprawl(?!\S)(?!.* -(printConfig|h|helpAll)\b)")
_READ_ONLY = re.compile(
    r"cat |(curl|api) (?!(.* )?(-d|-X|--json|--data-binary) )"
    r"|sprawlctl (cluster$|doctor|sub |message explain|subscription messages|tier (query|verify)|\w+ (ls|show|status)\b)"
)


@dataclass(frozen=True)
class File:
    """An example file that a page of the manual defines."""

    name: str
    text: str
    is_appended: bool = False


@dataclass(frozen=True)
class Command:
    """A shell command and the output that the page shows for it."""

    line: str
    output: str = ""

    @property
    def starts_node(self) -> bool:
        return _NODE.match(self.line) is not None


def parse_steps(markdown: str) -> Iterator[File | Command]:
    """Yield the files and commands of a page in order."""
    for language, text in _BLOCK.findall(markdown):
        if language == "console":
            for line, output in _COMMAND.findall(text):
                yield Command(re.sub(r"\\\n\s*", "", line), output)
        elif name := _FILE_NAME.match(text):
            yield File(name[1], text, is_appended=bool(name[2]))


def match_output(documented: str, printed: str) -> re.Match[str] | None:
    """Match a command's output against the documented one, and capture the placeholders."""

    def normalize(text: str) -> list[str]:
        return [" ".join(line.split()) + "\n" for line in text.strip().splitlines()]

    pattern = "".join(
        r"(?:.*\n)*" if line == "…\n" else re.escape(line).replace("…", ".*")
        for line in normalize(documented)
    )
    return re.fullmatch(_PLACEHOLDER.sub(r'(?P<\1>[^"]+)', pattern), "".join(normalize(printed)))


class Session:
    """A shell whose variables, functions and background jobs last from one command to the next."""

    def __init__(self, folder: Path) -> None:
        self.workspace = Workspace(folder, PORTS)
        self.timeout_s: float = DEADLINE_S
        self._state = folder / "shell-state"
        self._state.touch()
        self._jobs: list[Running] = []
        self._starting: list[tuple[Running, str]] = []
        self._captured: dict[str, str] = {}
        environment = self.workspace.environment
        environment |= {
            "PATH": f"{sysconfig.get_path('scripts')}:{environment['PATH']}",
            "PYTHONUNBUFFERED": "1",
            "SPRAWL_URL": self.workspace.url(8080),
            "SPRAWL_HTTP_ADDR": "127.0.0.1",
            "SPRAWL_BIND_ADDR": "127.0.0.1",
            "XDG_CONFIG_HOME": str(folder / "config"),
            "XDG_STATE_HOME": str(folder / "state"),
        }

    def perform(self, step: File | Command) -> None:
        """Save a file, or run a command and check its output."""
        replace_ports = self.workspace.replace_ports
        if isinstance(step, File):
            path = self.workspace.directory / step.name
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a" if step.is_appended else "w") as file:
                file.write(replace_ports(step.text))
            return
        line = _PLACEHOLDER.sub(lambda name: self._captured[name[1]], replace_ports(step.line))
        output = replace_ports(step.output)
        if step.starts_node:
            self._start_node(line.removesuffix("&"), output)
            return
        self._wait_for_nodes()
        if line.endswith("&"):
            self._jobs.append(self._start(line.removesuffix("&")))
        elif job := re.fullmatch(r"kill -9 %(\d+)", line):
            self._jobs[int(job[1]) - 1].close()
        elif line.endswith("# Ctrl-C to stop"):
            running = self._start(line)
            running.until(lambda: match_output(output, running.stdout), repr(output))
            assert running.interrupted().status in {0, 130, -2}, running.output()
        else:
            self._run(line, output)
        if "secure init" in line:
            for pattern in ("*/admin.env", "*/node*/sprawl.toml"):
                for path in self.workspace.directory.glob(pattern):
                    path.write_text(replace_ports(path.read_text()))

    def close(self) -> None:
        """Kill the background jobs."""
        self.workspace.close()

    def _start(self, line: str, **environment: str) -> Running:
        return self.workspace.start_verbatim(f"set -a; . {self._state}\n{line}", **environment)

    def _run(self, line: str, output: str) -> None:
        save_state = f"{{ export -p; declare -f; }} > {self._state}"
        failure = ""

        def attempt() -> bool:
            nonlocal failure
            result = self._start(f"{line}\n(($? == 0)) || exit\n{save_state}").ended()
            match = match_output(output or "…", result.stdout)
            failure = f"$ {line}\nexpected:\n{output}\ngot: {result}"
            if result.status != 0 or match is None:
                return False
            self._captured |= match.groupdict()
            return True

        if _READ_ONLY.match(line):
            until(attempt, lambda: failure, timeout_s=self.timeout_s, interval_s=1)
        else:
            assert attempt(), failure

    def _start_node(self, line: str, output: str) -> None:
        """Start a node without waiting, because it may need the next ones to become ready."""
        ports = self.workspace.ports
        defaults = {}
        if settings := re.search(r"-settings=(\S+)", line):
            port = tomllib.loads((self.workspace.directory / settings[1]).read_text())["healthPort"]
        else:
            flag = re.search(r"-httpPort=(\d+)", line)
            port = flag[1] if flag else ports[8081]
            defaults = {
                "SPRAWL_HTTP_PORT": str(ports[8080]),
                "SPRAWL_BIND_PORT": str(ports[7946]),
                # A second node runs without the default health port, which is in use.
                "SPRAWL_HEALTH_PORT": "0" if flag else str(ports[8081]),
            }
        node = self._start(line, **defaults)
        if output:
            node.until(lambda: match_output(output, node.output()), repr(output))
        self._jobs.append(node)
        self._starting.append((node, f"http://127.0.0.1:{port}/ready"))

    def _wait_for_nodes(self) -> None:
        while self._starting:
            node, url = self._starting.pop()

            def is_ready(url: str = url) -> bool:
                try:
                    return httpx.get(url, timeout=60).is_success
                except httpx.TransportError:
                    return False

            node.until(is_ready, "a ready node")
