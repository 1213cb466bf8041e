"""Forked processes behave like spawned ones. Cluster tests rely on their exit statuses."""

import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.nodes import fork_server
from tests.support.nodes.fork_server import Forked


def forked(log: Path, code: str, *arguments: str, **env: str) -> Forked:
    with log.open("ab") as stderr:
        return fork_server.start(
            [sys.executable, "-c", code, *arguments], env, cwd=log.parent, stderr=stderr
        )


def test_a_child_has_its_own_arguments_environment_and_log(tmp_path: Path) -> None:
    code = "import os, sys; print(sys.argv, dict(os.environ), file=sys.stderr); sys.exit(3)"
    assert forked(tmp_path / "log", code, "-a", B="c").wait(60) == 3
    assert (tmp_path / "log").read_text() == "['-c', '-a'] {'B': 'c'}\n"


def test_a_child_runs_until_killed_and_is_reaped(tmp_path: Path) -> None:
    process = forked(tmp_path / "log", "import signal; signal.pause()")
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(0)
    process.kill()
    assert process.wait(60) == -signal.SIGKILL
    assert not psutil.pid_exists(process.pid)


def test_consecutive_children_have_different_parents(tmp_path: Path) -> None:
    code = "import psutil, sys; print(psutil.Process().parent().ppid(), file=sys.stderr)"
    for _ in range(2):
        assert forked(tmp_path / "log", code).wait(60) == 0
    assert len(set((tmp_path / "log").read_text().split())) == 2
