"""Run ``sprawlctl`` in a process of its own, forked where possible to skip its imports."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryFile

from tests.support.nodes import fork_server
from tests.support.nodes.process import NodeProcess

Completed = subprocess.CompletedProcess[str]
_TIMEOUT_S = 180


def run_ctl(
    *arguments: object,
    stdin: bytes = b"",
    env: Mapping[str, str] = os.environ,
    cwd: Path | None = None,
) -> Completed:
    """Run ``sprawlctl`` to its end, and return its exit status and output."""
    command = [fork_server.NODE_PYTHON, "-m", "sprawl.cli.ctl", *map(str, arguments)]
    start = fork_server.start if fork_server.supports(env) else subprocess.Popen
    with TemporaryFile() as source, TemporaryFile() as out, TemporaryFile() as err:
        source.write(stdin)
        source.seek(0)
        process = start(
            command, env=env, cwd=cwd or Path.cwd(), stdin=source, stdout=out, stderr=err
        )
        try:
            status = process.wait(_TIMEOUT_S)
        finally:
            process.kill()
            process.wait(_TIMEOUT_S)
        out.seek(0)
        err.seek(0)
        return Completed(command, status, out.read().decode(), err.read().decode())


def ctl(node: NodeProcess, *arguments: str) -> Completed:
    """Run ``sprawlctl`` against the node."""
    return ctl_at(node.url, *arguments)


def ctl_at(url: str, *arguments: str, stdin: str = "") -> Completed:
    return run_ctl("-n", url, *arguments, stdin=stdin.encode())


def ctl_offline(cloud: dict[str, str], *arguments: str) -> Completed:
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("SPRAWL_", "MINIO_"))}
    return run_ctl(*arguments, env=kept | cloud)


def ctl_tier(cloud: dict[str, str], *arguments: str) -> Completed:
    return ctl_offline(cloud, "tier", *arguments, "-o", "json")
