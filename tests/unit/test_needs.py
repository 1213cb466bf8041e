"""The ``needs`` marker skips a test whose dependency is missing, or fails it if required."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
CONFTEST = """
from tests.support.needs import FINDERS
FINDERS["unicorn"] = (lambda: None, "no unicorn on PATH")
FINDERS["python"] = (lambda: "/python", "no python")
from tests.conftest import *
"""


def _run(
    folder: Path, name: str, require: str = "", *options: str
) -> subprocess.CompletedProcess[str]:
    (folder / "conftest.py").write_text(CONFTEST)
    (folder / "test_it.py").write_text(
        f"import pytest\n@pytest.mark.needs({name!r})\ndef test_it(): pass\n"
    )
    (folder / "pytest.ini").write_text("[pytest]\naddopts = --strict-markers\n")
    command = [sys.executable, "-m", "pytest", "-c", str(folder / "pytest.ini"), str(folder)]
    command += ["-p", "no:cacheprovider", *options]
    env = {name: value for name, value in os.environ.items() if name != "PYTEST_ADDOPTS"} | {
        "PYTHONPATH": str(ROOT),
        "SPRAWL_REQUIRE": require,
        "SPRAWL_TESTS": "all",
        "SPRAWL_TESTS_PART": "1/1",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    return subprocess.run(command, check=False, capture_output=True, text=True, env=env, cwd=folder)


@pytest.mark.long
@pytest.mark.parametrize(
    "options", [(), ("-p", "xdist.plugin", "-n", "1")], ids=["serial", "xdist"]
)
def test_missing_requirement_is_skipped_and_listed_in_the_summary(tmp_path, options) -> None:
    result = _run(tmp_path, "unicorn", "", *options)
    assert result.returncode == 0, result.stdout
    assert "not run, because …" in result.stdout
    assert "unicorn: no unicorn on PATH (1 test)" in result.stdout


@pytest.mark.parametrize("require", ["all", "go,unicorn"])
def test_missing_required_dependency_fails(tmp_path: Path, require: str) -> None:
    result = _run(tmp_path, "unicorn", require)
    assert result.returncode == 1, result.stdout
    assert "SPRAWL_REQUIRE asks for unicorn: no unicorn on PATH" in result.stdout


def test_available_dependency_runs_without_a_skip_summary(tmp_path: Path) -> None:
    result = _run(tmp_path, "python", "all")
    assert result.returncode == 0, result.stdout
    assert "1 passed" in result.stdout
    assert "not run" not in result.stdout


def test_unknown_dependency_name_is_a_usage_error(tmp_path: Path) -> None:
    result = _run(tmp_path, "dragon", "all")
    assert result.returncode == pytest.ExitCode.USAGE_ERROR, result.stdout
    assert "dragon" in result.stderr
