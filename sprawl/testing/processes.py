"""Node processes on free loopback ports, alone or as a cluster."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, Self

from sprawl.testing.ports import HOST, reserve_port

_TIMEOUT_S: Final = 60
_POLL_S: Final = 0.02


class Node:
    """One ``sprawl`` process. A ``with`` block starts it and kills it at the end.

    It needs the node's package. It serves plain HTTP, ignores settings in the environment, and runs
    without the predictor unless you pass ``enableAi=True``. Use this class for a session-wide
    fixture or another test framework.

    Args:
        directory: Directory for its data and log.
        secure: Require authentication, and create an admin. The node still serves plain HTTP.
        **settings: Command-line flags without the dash, such as ``autoCreateTopics=False``.

    Attributes:
        url: Base URL of the HTTP API. It stays the same across restarts.
        cluster_address: The ``host:port`` that other nodes use as a seed.
        settings: The flags for the next start.
        token: The admin's token, or None unless the node is ``secure``.
    """

    def __init__(self, directory: str | Path, *, secure: bool = False, **settings: object) -> None:
        _require_node_package()
        if secure and "authFile" in settings:
            raise ValueError("secure=True writes its own auth file, so it takes no authFile")
        self._directory = Path(directory).resolve()
        self._directory.mkdir(parents=True, exist_ok=True)
        self._log_path = self._directory / "node.log"
        self._log_path.touch()
        self._ports = ExitStack()
        self._process: subprocess.Popen[bytes] | None = None
        self.settings: dict[str, object] = {
            "httpAddr": HOST,
            "httpPort": reserve_port(self._ports),
            "bindAddr": HOST,
            "bindPort": reserve_port(self._ports),
            "healthPort": 0,
            "dataDir": self._directory / "data",
            "enableAi": False,
            # A temporary directory is often on tmpfs.
            "assumeDurableDisk": True,
            **settings,
        }
        self.url: Final = f"http://{HOST}:{self.settings['httpPort']}"
        self.cluster_address: Final = f"{HOST}:{self.settings['bindPort']}"
        self.token: str | None = None
        if secure:
            self.token, flags = _create_admin(self._directory)
            self.settings |= flags

    def __enter__(self) -> Self:
        with ExitStack() as on_failure:
            on_failure.callback(self.close)
            self.start()
            on_failure.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def log(self) -> str:
        """Everything that the node has logged."""
        return self._log_path.read_text(encoding="utf-8", errors="replace")

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def start(self, *, wait: bool = True) -> None:
        """Start the node with its existing data, unless it is running.

        Args:
            wait: Return only when the node is ready.

        Raises:
            RuntimeError: The node exited or did not become ready. The error includes its log.
        """
        if not self.is_running:
            flags = [_flag(name, value) for name, value in self.settings.items()]
            with self._log_path.open("ab") as log:
                self._process = subprocess.Popen(  # noqa: S603 - runs this package, without a shell
                    [sys.executable, "-P", "-m", "sprawl.cli.node", *flags],
                    env=_environment(),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
        if wait:
            self.wait_until_ready()

    def wait_until_ready(self) -> None:
        """Wait for ``/ready`` to return 200. Raise ``RuntimeError`` on exit or timeout."""
        deadline_s = time.monotonic() + _TIMEOUT_S
        while self.is_running and time.monotonic() < deadline_s:
            if self._is_ready():
                return
            time.sleep(_POLL_S)
        problem = f"is not ready after {_TIMEOUT_S} s" if self.is_running else "has exited"
        raise RuntimeError(f"Sprawl node {self.url} {problem}:\n{self.log}")

    def create_user(self, name: str, **rights: object) -> str:
        """Create a user on a ``secure`` node, and return its token.

        Args:
            name: The user's name.
            **rights: Fields of ``POST /v1/users``, such as ``publish=["orders.>"]``.
        """
        if self.token is None:
            raise RuntimeError("create_user needs a node that was created with secure=True")
        from sprawl.client.sync import Client

        with Client(self.url, token=self.token) as client:
            user = client.post("/v1/users", {"name": name, **rights})
        assert isinstance(user, dict)
        return str(user["token"])

    def stop(self) -> None:
        """Shut the node down gracefully."""
        if self._process is not None:
            self._process.terminate()
            self._process.wait(_TIMEOUT_S)

    def kill(self) -> None:
        """Simulate a crash with SIGKILL."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def close(self) -> None:
        """Kill the node and release its ports."""
        self.kill()
        self._ports.close()

    def _is_ready(self) -> bool:
        with closing(HTTPConnection(self.url.removeprefix("http://"), timeout=5)) as connection:
            try:
                connection.request("GET", "/ready")
                with connection.getresponse() as response:
                    return response.status == 200
            except OSError, HTTPException:
                return False


class Cluster:
    """Nodes that form one cluster. A ``with`` block starts them and kills them at the end.

    Args:
        directory: Parent of the nodes' directories.
        nodes: Number of nodes.
        secure: Require authentication, as in ``Node``.
        **settings: Flags for every node, as in ``Node``.

    Attributes:
        nodes: The nodes.
        urls: Their URLs, to be passed to ``Client``.
        token: The admin's token, or None unless the cluster is ``secure``.
    """

    def __init__(
        self, directory: str | Path, nodes: int = 3, *, secure: bool = False, **settings: Any
    ) -> None:
        if nodes < 1:
            raise ValueError(f"nodes must be at least 1, not {nodes}")
        _require_node_package()
        if secure and "authFile" in settings:
            raise ValueError("secure=True writes its own auth file, so it takes no authFile")
        self.token: str | None = None
        if secure:
            self.token, flags = _create_admin(Path(directory).resolve())
            settings |= flags
        self.nodes: Final = [Node(Path(directory, f"node{n}"), **settings) for n in range(nodes)]
        self.urls: Final = [node.url for node in self.nodes]
        for node in self.nodes:
            node.settings["seeds"] = [seed.cluster_address for seed in self.nodes]
            node.token = self.token

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self) -> None:
        """Start every node that is not running, and wait until all are ready."""
        for node in self.nodes:
            node.start(wait=False)
        for node in self.nodes:
            node.wait_until_ready()

    def create_user(self, name: str, **rights: object) -> str:
        """Create a user and return its token. See ``Node.create_user``."""
        running = (node for node in self.nodes if node.is_running)
        return next(running, self.nodes[0]).create_user(name, **rights)

    def close(self) -> None:
        """Kill the nodes and release their ports."""
        for node in self.nodes:
            node.close()


def _require_node_package() -> None:
    if find_spec("sprawl.node") is None:
        raise RuntimeError("starting a node needs the package sprawl-node; install it")


def _create_admin(directory: Path) -> tuple[str, dict[str, object]]:
    """Write an auth file and a cluster secret. Return the admin's token and the files' flags."""
    from sprawl.security.rules import generate_token, hash_token

    directory.mkdir(parents=True, exist_ok=True)
    token, auth_file, secret_file = generate_token(), directory / "auth.conf", directory / "secret"
    for path, text in (
        (auth_file, f"token admin admin sha256={hash_token(token)}"),
        (secret_file, generate_token()),
    ):
        path.touch(0o600)
        path.write_text(f"{text}\n", encoding="ascii")
    return token, {"authFile": auth_file, "clusterSecretFile": secret_file}


def _flag(name: str, value: object) -> str:
    if isinstance(value, bool):
        value = str(value).lower()
    elif isinstance(value, list | tuple):
        value = ",".join(map(str, value))
    return f"-{name}={value}"


def _environment() -> dict[str, str]:
    """Return the environment without node settings, which could name a real cluster or bucket."""
    from sprawl.settings.table import TABLE

    settings = {name for row in TABLE.values() for name in row.variables}
    return {
        name: value
        for name, value in os.environ.items()
        if name not in settings and not name.startswith("SPRAWL_")
    }
