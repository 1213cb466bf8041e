"""Install the project with the oldest and newest versions that it declares, from the registries."""

import os
import re
import shutil
import subprocess
import sys
import tomllib

import pytest

from tests.support.programs.shell import ROOT
from tests.support.programs.wheel import write_wheel

pytestmark = [pytest.mark.long, pytest.mark.needs("curl"), pytest.mark.timeout(1_800)]

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
CARGO_MANIFEST = tomllib.loads((ROOT / "native/Cargo.toml").read_text())
OLDEST_RUST = CARGO_MANIFEST["workspace"]["package"]["rust-version"]
NEWEST_PYTHON = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))[-1]
LOWEST = ("--resolution=lowest-direct", "--only-binary=:all:", "--no-binary=pysyncobj")
CLI_TESTS = [
    *(f"tests/unit/cli_ctl/test_{name}.py" for name in ("arguments", "command_lookup", "values")),
    "tests/contract/test_sprawlctl_contexts.py",
]
# The quick start imports neither the Kafka listener nor the modules of the worker process.
IMPORT_ALL = """
import importlib, pkgutil, sprawl
extras = "amqp celery kombu aiohttp httpx2 kopf lightkube duckdb fsspec"
extras += " confluent_kafka gevent opentelemetry pytest"
for module in pkgutil.walk_packages(sprawl.__path__, "sprawl."):
    try:
        if not module.name.endswith("__main__") and ".client.pure." not in module.name:
            importlib.import_module(module.name)
    except ModuleNotFoundError as error:
        if error.name not in extras.split():
            raise
"""
FORECAST = """
import numpy
from sprawl.predictor import onnx_model, selection, serving
series = 10 + numpy.sin(numpy.arange(150))
model = onnx_model.serialize_model(selection.select_forecaster(series, 30), (0, 100), {})
serving.LoadedModel(model).forecast(series)
"""


def run(*command, cwd=ROOT, **variables):
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("SPRAWL_", "PYTHON", "PYTEST_"))
    }
    subprocess.run(command, check=True, cwd=cwd, env=inherited | variables)


def check_installation(environment):
    run(environment / "bin/python", "-Ic", IMPORT_ALL + FORECAST, ORT_DISABLE_TELEMETRY="1")
    run(ROOT / "scripts/smoke.sh", environment / "bin", cwd=environment)


@pytest.fixture(scope="module")
def uv(tmp_path_factory):
    folder = tmp_path_factory.mktemp("uv")
    (pin,) = re.findall(r"(?m)^uv==\S+", (ROOT / "requirements/dist.lock").read_text())
    run(sys.executable, "-m", "pip", "install", "--quiet", "--target", folder, pin)
    return folder / "bin/uv"


def test_quick_start_passes_with_the_lower_bounds(uv, tmp_path):
    built = {
        str(path.relative_to(ROOT)): path.read_bytes()
        for path in (ROOT / "sprawl").rglob("*")
        if path.is_file() and path.suffix != ".pyc"
    }
    wheel, environment = write_wheel(tmp_path, built), tmp_path / "venv"
    run(uv, "venv", "--python", sys.executable, environment)
    run(uv, "pip", "install", "--python", environment, *LOWEST, wheel, *PROJECT["dependencies"])
    check_installation(environment)


def test_client_and_celery_transport_pass_with_the_clients_lower_bounds(uv, tmp_path):
    """The nodes of these tests run with the same versions."""
    client = tomllib.loads((ROOT / "clients/python/pyproject.toml").read_text())["project"]
    extras = [line for lines in client["optional-dependencies"].values() for line in lines]
    oldest = tmp_path / "oldest"
    install = [uv, "pip", "install", "--python", sys.executable, "--target", oldest, *LOWEST]
    run(*install, *client["dependencies"], *extras, "opentelemetry-sdk>=1.27")
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}/tests"]
    path = f"{oldest}:{ROOT}"
    run(*command, "tests/unit/client", PYTHONPATH=path, SPRAWL_TESTS="short")
    selection = "not (cluster or on-redis or test_failures or test_upgrade or flower or 4-prefork)"
    command += ["tests/celery_transport", "-k", selection]
    run(*command, PYTHONPATH=path, SPRAWL_TESTS="short,medium,long")


@pytest.mark.parametrize("click", ["click==8.2.0", "click==8.3.0"])
def test_sprawlctl_works_with_an_older_click(uv, tmp_path, click):
    run(uv, "pip", "install", "--python", sys.executable, "--target", tmp_path / "click", click)
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}/tests", *CLI_TESTS]
    run(*command, PYTHONPATH=f"{tmp_path}/click:{ROOT}", SPRAWL_TESTS="short")


@pytest.mark.parametrize(
    ("cpu", "compiled"), [("aarch64", []), ("x86_64", ["argon2-cffi-bindings", "cryptography"])]
)
def test_locked_packages_have_wheels_for_macos_13(uv, tmp_path, cpu, compiled):
    command = [uv, "pip", "install", "--dry-run", "--no-deps", "-r", "requirements/run.lock"]
    command += ["--python", sys.executable, "--target", tmp_path, "--python-version=3.13"]
    command += [f"--python-platform={cpu}-apple-darwin", "--only-binary=:all:"]
    command += [f"--no-binary={name}" for name in ("pysyncobj", *compiled)]
    run(*command, MACOSX_DEPLOYMENT_TARGET="13.0")


@pytest.mark.needs("micromamba")
def test_oldest_rust_and_build_tools_build_for_the_newest_python(uv, tmp_path):
    """One unoptimized build covers both, because an extension is specific to a Python version."""
    cache = ROOT / f"build/rust-{OLDEST_RUST}-python-{NEWEST_PYTHON}"
    python, rust = cache / "python", cache / "rust"
    create = ("micromamba", "create", "-qy", "--override-channels", "--channel=conda-forge", "-p")
    if not (python / "bin/python").exists():
        run(*create, python, f"python={NEWEST_PYTHON}", "python-gil")
    if not (rust / "bin/rustc").exists():
        run(*create, rust, f"rust={OLDEST_RUST}")

    source, environment = tmp_path / "source", tmp_path / "venv"
    ignored = shutil.ignore_patterns("*.so", "__pycache__", "target")
    for name in ("sprawl", "native"):
        shutil.copytree(ROOT / name, source / name, ignore=ignored)
    for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    run(uv, "venv", "--python", python / "bin/python", environment)
    install = (uv, "pip", "install", "--python", environment)
    run(*install, *LOWEST, *PYPROJECT["build-system"]["requires"])
    run(*install, "-r", "requirements/run.lock")
    run(
        *install,
        "--no-build-isolation",
        "--no-cache",
        source,
        PATH=f"{environment}/bin:{rust}/bin:{os.environ['PATH']}",
        CARGO_TARGET_DIR=cache / "cargo",
        CARGO_INCREMENTAL="0",
        SPRAWL_BUILD_PROFILE="dev",
        CFLAGS="-O0",
    )
    (extension,) = environment.glob("lib/*/site-packages/sprawl/_native.*.so")
    assert f"rustc version {OLDEST_RUST}.".encode() in extension.read_bytes()
    check_installation(environment)
