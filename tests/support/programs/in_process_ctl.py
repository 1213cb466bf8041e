"""Run ``sprawlctl`` in the test's process, which saves its startup time."""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from sprawl.cli.ctl import main


class Output(NamedTuple):
    status: int
    out: str
    err: str


@pytest.fixture
def sprawlctl(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Callable[..., Output]:
    """Return a function that runs a command, isolated from the user's variables and contexts."""
    for name in [name for name in os.environ if name.startswith("SPRAWL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    def run(*arguments: str, stdin: bytes | Path = b"") -> Output:
        if isinstance(stdin, bytes):
            (tmp_path / "stdin").write_bytes(stdin)
            stdin = tmp_path / "stdin"
        with stdin.open() as file, monkeypatch.context() as patch:
            patch.setattr(sys, "stdin", file)
            return Output(main(arguments), *capsys.readouterr())

    return run
