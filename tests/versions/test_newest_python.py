"""Test the client and its Celery transport on Python 3.15, against nodes on the project's Python."""

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support import needs
from tests.support.nodes.process import NodeProcess
from tests.support.programs.shell import ROOT
from tests.versions.commands import run

pytestmark = [pytest.mark.needs("python3.15"), pytest.mark.timeout(1_800)]

CLIENT = tomllib.loads((ROOT / "clients/python/pyproject.toml").read_text())["project"]
TEST_PACKAGES = """pytest-asyncio pytest-timeout hypothesis httpx psutil lmdb pyhpke gevent gunicorn
django opentelemetry-sdk pydantic""".split()
# The other files of these directories import the node's extensions, which 3.15 cannot load.
SUITES = {
    "unit/client/test_": """client credentials encryption gap header_names prefetch_window producer
        publish_encoder reader routing sync sync_signatures""",
    "contract/test_client_": """dry_runs handler_outcomes integrity json lifecycle publish queue
        schedules subscription_changes values""",
    "tasks/test_": "behaviour definitions harness",
    "celery_transport/test_": "full_reserve kombu",
}


def install(python, *requirements):
    """Install into the environment of ``python``, at the versions of the development lock."""
    constraints = python.parents[1] / "constraints.txt"
    pins = re.findall(r"(?m)^\w[^\\\n]*", (ROOT / "requirements/dev.lock").read_text())
    # The locked release of Pydantic has no wheel for Python 3.15.
    constraints.write_text("\n".join(pin for pin in pins if not pin.startswith("pydantic")))
    options = ["--quiet", "--no-compile", "--only-binary=:all:", "--constraint", constraints]
    run(sys.executable, "-m", "pip", "--python", python, "install", *options, *requirements)


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """Return the interpreter of an environment with the client's wheel, its extras and pytest."""
    folder = tmp_path_factory.mktemp("newest-python")
    ignored = shutil.ignore_patterns("__pycache__", "*.so", "*.egg-info", "build", "dist")
    for name in ("clients/python", "sprawl"):
        shutil.copytree(ROOT / name, folder / name, ignore=ignored)
    (folder / "native").mkdir()
    shutil.copy(ROOT / "native/Cargo.toml", folder / "native")
    run(sys.executable, "-m", "build", "--wheel", "--no-isolation", cwd=folder / "clients/python")
    (wheel,) = folder.glob("clients/python/dist/*.whl")
    run(needs.python315(), "-m", "venv", "--without-pip", folder / "venv")
    python = folder / "venv/bin/python"
    install(python, f"{wheel}[{','.join(CLIENT['optional-dependencies'])}]", "pytest")
    return python


def test_installed_client_and_celery_worker(python, tmp_path):
    application = shutil.copy(Path(__file__).with_name("application.py"), tmp_path)
    with NodeProcess(tmp_path / "data", tmp_path / "node.log") as node:
        node.start()
        run(python, "-m", "pytest", "-q", "-Werror", application, cwd=tmp_path, NODE_URL=node.url)


def test_installed_tasks_and_test_helpers(python, tmp_path):
    program = shutil.copy(ROOT / "tests/tasks/standalone.py", tmp_path)
    with NodeProcess(tmp_path / "data", tmp_path / "node.log") as node:
        node.start()
        run(python, "-Werror", program, cwd=tmp_path, SPRAWL_URL=node.url)


@pytest.mark.long
def test_client_suites(python, tmp_path):
    install(python, *TEST_PACKAGES)
    files = [f"tests/{start}{name}.py" for start in SUITES for name in SUITES[start].split()]
    command = [python, "-m", "pytest", "-q", f"--basetemp={tmp_path}", "-k", "not cluster"]
    run(*command, *files, TESTS_NODE_PYTHON=sys.executable, SPRAWL_TESTS="all")


@pytest.mark.long
def test_celery_workers(python, tmp_path):
    """Run the workers, beat, Flower and the Django example on 3.15, and pytest on this Python."""
    install(python, "gevent", "eventlet", "flower", "django")
    files = [f"tests/celery_transport/test_{name}.py" for name in ("workers", "revoke")]
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}"]
    command += ["-k", "not (cluster or 4-prefork)"]
    run(*command, *files, TESTS_CELERY_PYTHON=python, SPRAWL_TESTS="all")


@pytest.mark.long
def test_installing_the_node_names_the_python_to_use(python, tmp_path):
    ignored = shutil.ignore_patterns("*.so", "__pycache__", "target")
    for name in ("sprawl", "native"):
        shutil.copytree(ROOT / name, tmp_path / name, ignore=ignored)
    for name in (".python-version", "setup.py", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    command = [sys.executable, "-m", "pip", "--python", python, "install", tmp_path]
    result = subprocess.run(command, check=False, capture_output=True, text=True)
    assert result.returncode == 1
    assert "sprawl-node needs Python 3.14, not 3.15." in result.stderr
