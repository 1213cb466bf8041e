"""Build scripts: prerequisite checks, generated files and the container build context."""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from fnmatch import fnmatch
from pathlib import Path

import psutil
import pytest

from tests.support import needs
from tests.support.polling import until

ROOT = Path(__file__).resolve().parents[2]
PYTHON_VERSION = (ROOT / ".python-version").read_text().strip()
PROJECT_PYTHON = f'exec {sys.executable} "$@"'
RUSTC = "echo 'rustc 1.100.0 (4d91de4e4 2026)'"


def _tools(folder: Path, **programs: str) -> str:
    """Return a PATH containing only basic tools and the given shell scripts."""
    folder.mkdir()
    for name in ("bash", "sh", "sed", "dirname", "cat"):
        (folder / name).symlink_to(str(shutil.which(name)))
    for name, body in programs.items():
        program = folder / name.replace("_", ".")
        program.write_text(f"#!/bin/sh\n{body}\n")
        program.chmod(0o755)
    return str(folder)


def _lib(path: str, function: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": path, "HOME": "/nonexistent"}
    command = ["bash", "-c", f'set -euo pipefail; . scripts/lib.sh; {function} "$@"', "-"]
    return subprocess.run(command, check=False, capture_output=True, text=True, env=env, cwd=ROOT)


@pytest.mark.parametrize(
    ("programs", "expected"),
    [
        ({}, "no working rustc and cargo on PATH"),
        ({"cargo": "exit 0", "rustc": "echo 'rustc 1.99.0 (4b91a6ea7 2026)'"}, "1.99.0"),
        ({"cargo": "exit 1", "rustc": RUSTC}, "no working rustc"),
    ],
)
def test_missing_or_old_rust_prints_install_instructions(
    tmp_path: Path, programs: dict[str, str], expected: str
) -> None:
    result = _lib(_tools(tmp_path / "bin", **programs), "require_rust")
    assert result.returncode == 1
    (line,) = result.stderr.splitlines()
    assert expected in line and "Rust 1.100 or later" in line and "https://rustup.rs" in line


def test_minimum_rust_version_is_accepted(tmp_path: Path) -> None:
    path = _tools(tmp_path / "bin", cargo="exit 0", rustc=RUSTC)
    assert _lib(path, "require_rust").returncode == 0


def test_compiler_without_c23_is_rejected(tmp_path: Path) -> None:
    path = _tools(tmp_path / "bin", cc='[ "$1" != -std=gnu23 ]')
    result = _lib(path, "require_compiler")
    assert result.returncode == 1
    assert "needs a C23 compiler" in result.stderr


def test_broken_python_on_path_is_skipped(tmp_path: Path) -> None:
    programs = {f"python{PYTHON_VERSION}": "exit 127", "python3": PROJECT_PYTHON}
    result = _lib(_tools(tmp_path / "bin", **programs), "find_python")
    assert (result.returncode, result.stdout) == (0, f"{sys.executable}\n")


def test_missing_python_prints_install_instructions(tmp_path: Path) -> None:
    result = _lib(_tools(tmp_path / "bin", python3="exit 127"), "find_python")
    assert result.returncode == 1
    assert f"uv python install {PYTHON_VERSION}" in result.stderr


@pytest.fixture
def newer_python() -> str:
    """Return the path of Python 3.15 itself, because a version manager's shim needs its PATH."""
    command = [needs.python315(), "-c", "import sys; print(sys.executable)"]
    return subprocess.check_output(command, text=True).strip()


@pytest.mark.needs("python3.15")
def test_newer_default_python_is_passed_over(tmp_path: Path, newer_python: str) -> None:
    programs = {"python3": f'exec {newer_python} "$@"'}
    result = _lib(_tools(tmp_path / "alone", **programs), "find_python")
    assert result.returncode == 1
    (line,) = result.stderr.splitlines()
    assert line.startswith(f"Sprawl needs Python {PYTHON_VERSION}, but python3 is Python 3.15")

    programs[f"python{PYTHON_VERSION}"] = PROJECT_PYTHON
    result = _lib(_tools(tmp_path / "both", **programs), "find_python")
    assert (result.returncode, result.stdout) == (0, f"{sys.executable}\n")


@pytest.mark.medium
@pytest.mark.needs("python3.15")
def test_environment_of_another_python_is_recreated(tmp_path: Path, newer_python: str) -> None:
    _copy_scripts(tmp_path, "setup.sh")
    environment = tmp_path / ".venv"
    subprocess.run([newer_python, "-m", "venv", "--without-pip", environment], check=True)
    (environment / "installed.stamp").touch()
    path = _tools(tmp_path / "bin", cc="exit 0", cargo="exit 0", rustc=RUSTC)
    env = {"PATH": f"{path}:{os.environ['PATH']}", "PYTHON": sys.executable}
    # The script fails at its next step, because the copy has nothing to install.
    subprocess.run([tmp_path / "scripts/setup.sh"], check=False, env=env)
    version = subprocess.check_output([environment / "bin/python", "--version"], text=True)
    assert version.startswith(f"Python {PYTHON_VERSION}.")
    assert not (environment / "installed.stamp").exists()


def _copy_scripts(checkout: Path, script: str) -> None:
    """Copy a script and the files that ``lib.sh`` reads."""
    for name in (f"scripts/{script}", "scripts/lib.sh", ".python-version", "native/Cargo.toml"):
        (checkout / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, checkout / name)


@pytest.mark.parametrize(("ending", "status"), [("exit 3", 3), ("kill $PPID", -15)])
def test_rust_tests_are_stopped_when_setup_fails_or_is_killed(
    tmp_path: Path, ending: str, status: int
) -> None:
    path = _tools(
        tmp_path / "bin",
        cc="exit 0",
        rustc=RUSTC,
        cargo='[ "$1" = test ] || exit 0; sleep 600 & echo $$ $! >../begun; wait',
    )
    _tools(tmp_path / "scripts", setup_sh=f"cat begun >pids; {ending}")
    _copy_scripts(tmp_path, "test.sh")
    os.mkfifo(tmp_path / "begun")
    env = {"PATH": f"{path}:{os.environ['PATH']}"}
    result = subprocess.run([tmp_path / "scripts/test.sh"], check=False, env=env)
    cargo, compiler = map(int, (tmp_path / "pids").read_text().split())
    try:
        until(lambda: not (_is_alive(cargo) or _is_alive(compiler)), timeout_s=10)
    finally:
        for pid in filter(_is_alive, (cargo, compiler)):
            os.kill(pid, signal.SIGKILL)
    assert result.returncode == status


def _is_alive(pid: int) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def _stamp(folder: Path) -> str:
    command = [sys.executable, "-I", "-S", str(ROOT / "scripts/stamp.py"), "native"]
    result = subprocess.run(command, check=True, capture_output=True, text=True, cwd=folder)
    return result.stdout


def test_stamp_follows_contents_and_names_but_not_times_or_build_output(tmp_path: Path) -> None:
    source = tmp_path / "native/src/lib.rs"
    source.parent.mkdir(parents=True)
    source.write_text("pub fn one() {}")
    first = _stamp(tmp_path)
    os.utime(source, (0, 0))
    (tmp_path / "native/target").mkdir()
    (tmp_path / "native/target/out.rs").write_text("built")
    assert _stamp(tmp_path) == first
    source.write_text("pub fn two() {}")
    second = _stamp(tmp_path)
    assert second != first
    source.rename(source.with_name("other.rs"))
    assert _stamp(tmp_path) not in {first, second}


@pytest.mark.parametrize(
    "script",
    [
        "native_limits",
        "client_settings",
        pytest.param("reference", marks=pytest.mark.medium),
        pytest.param(
            "client_reference", marks=[pytest.mark.medium, pytest.mark.needs("javascript-client")]
        ),
    ],
)
def test_generated_files_are_up_to_date(script: str) -> None:
    command = [sys.executable, f"scripts/{script}.py", "--check"]
    result = subprocess.run(command, check=False, capture_output=True, text=True, cwd=ROOT)
    assert result.returncode == 0, result.stderr


def _dockerfile_instructions() -> list[tuple[str, str]]:
    text = (ROOT / "Dockerfile").read_text().replace("\\\n", "")
    return re.findall(r"^([A-Z]+) (.*)", text, re.MULTILINE)


def _is_ignored(path: str) -> bool:
    """Return whether .dockerignore keeps a path out of the build context."""
    patterns, parts = (ROOT / ".dockerignore").read_text().splitlines(), path.split("/")
    anywhere = [pattern[3:] for pattern in patterns if pattern.startswith("**/")]
    return f"!{parts[0]}" not in patterns or any(fnmatch(a, b) for a in parts for b in anywhere)


def test_dockerfile_copy_sources_are_in_the_build_context() -> None:
    steps = _dockerfile_instructions()
    sources = [
        word
        for name, rest in steps
        if name == "COPY" and "--from=" not in rest
        for word in rest.split()[:-1]
    ]
    assert {"native", "sprawl", "requirements"} <= set(sources)
    for source in sources:
        assert (ROOT / source).exists(), source
        assert not _is_ignored(source), source


def test_build_output_is_not_in_the_image_context() -> None:
    for path in ("native/target/debug/x", "sprawl/_native.cpython-314-x86_64-linux-gnu.so", ".git"):
        assert _is_ignored(path), path


@pytest.mark.parametrize(
    ("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")]
)
def test_image_health_check_uses_the_http_port_without_a_health_port(family, host) -> None:
    steps = dict(_dockerfile_instructions())
    command = [sys.executable, *json.loads(steps["HEALTHCHECK"].partition("CMD ")[2])[1:]]
    with socket.socket(family) as server:
        server.bind((host, 0))
        variables = {"SPRAWL_HEALTH_PORT": "0", "SPRAWL_HTTP_PORT": str(server.getsockname()[1])}
        assert subprocess.run(command, check=False, capture_output=True, env=variables).returncode
        server.listen()
        subprocess.run(command, check=True, env=variables)


def test_image_serves_the_clients_of_a_published_port() -> None:
    assert ("ENV", "SPRAWL_HTTP_ADDR=0.0.0.0") in _dockerfile_instructions()


def test_image_runs_as_non_root() -> None:
    steps = _dockerfile_instructions()
    users = [rest for name, rest in steps if name == "USER"]
    assert users
    assert users[-1] not in {"0", "root", "0:0"}
