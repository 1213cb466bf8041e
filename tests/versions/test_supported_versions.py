"""Install the project with the oldest versions that it declares, from the registries."""

import re
import sys
import tomllib

import pytest

from tests.support.programs.shell import ROOT
from tests.support.programs.wheel import write_wheel
from tests.versions.commands import run

pytestmark = [pytest.mark.long, pytest.mark.needs("curl"), pytest.mark.timeout(1_800)]

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
LOWEST = ("--resolution=lowest-direct", "--only-binary=:all:", "--no-binary=pysyncobj")
# The quick start imports neither the Kafka listener nor the modules of the worker process.
IMPORT_ALL = """
import importlib, pkgutil, sprawl
extras = "amqp celery kombu aiohttp httpx2 kopf lightkube duckdb fsspec"
extras += " confluent_kafka django gevent opentelemetry pytest"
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
    run(environment / "bin/python", "-Ic", IMPORT_ALL + FORECAST, ORT_DISABLE_TELEMETRY="1")
    run(ROOT / "scripts/smoke.sh", environment / "bin", cwd=environment)


def test_celery_transport_passes_with_the_clients_lower_bounds(uv, tmp_path):
    """Only Celery's bound is far below the locked version."""
    client = tomllib.loads((ROOT / "clients/python/pyproject.toml").read_text())["project"]
    extras = [line for lines in client["optional-dependencies"].values() for line in lines]
    oldest = tmp_path / "oldest"
    install = [uv, "pip", "install", "--python", sys.executable, "--target", oldest, *LOWEST]
    run(*install, *client["dependencies"], *extras)
    selection = "not (cluster or on-redis or test_failures or test_upgrade or flower or 4-prefork)"
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}/tests"]
    command += ["tests/celery_transport", "-k", selection]
    run(*command, PYTHONPATH=f"{oldest}:{ROOT}", SPRAWL_TESTS="all")
