"""The public names have the types that users rely on."""

import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

HERE = Path(__file__).parent


@pytest.mark.skipif(
    find_spec("mypy") is None, reason="mypy is not installed: pip install -e '.[lint]'"
)
@pytest.mark.timeout(300)
def test_the_client_is_typed() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--no-error-summary", "--config-file", "",
         str(HERE / "client.py")],
        capture_output=True, text=True, check=False, cwd=HERE.parents[1],
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    "checker",
    [
        pytest.param(["mypy", "--strict", "--config-file", ""], id="mypy"),
        pytest.param(
            ["pyright", "--pythonpath", sys.executable],
            id="pyright",
            marks=pytest.mark.needs("pyright"),
        ),
    ],
)
def test_wrong_arguments_of_tasks_are_rejected(checker: list[str]) -> None:
    program = HERE / "tasks.py"
    done = subprocess.run(
        [sys.executable, "-m", *checker, str(program)],
        capture_output=True, text=True, check=False, cwd=HERE.parents[1],
        env=os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"},  # No check for a newer release.
    )  # fmt: skip
    errors = re.findall(r"(\w+\.py):(\d+):(?:\d+ -)? error", done.stdout)
    lines = enumerate(program.read_text().splitlines(), 1)
    expected = {("tasks.py", str(at)) for at, line in lines if line.endswith("  # rejected")}
    assert set(errors) == expected, done.stdout + done.stderr
