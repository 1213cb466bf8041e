"""Run the checks of ``django_project`` in a process of that project, beside the worker command."""

import json
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from sprawl.testing import Node
from tests.support.programs.child_process import ROOT, Program
from tests.support.programs.postgresql import run_postgresql

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

PROJECT = Path(__file__).with_name("django_project")


@contextmanager
def sqlite(directory):
    path = directory / "shop.db"
    yield {"ENGINE": "django.db.backends.sqlite3", "NAME": str(path)}, f"sqlite:///{path}"


@contextmanager
def postgresql(_):
    with run_postgresql() as database:
        login = {"HOST": "127.0.0.1", "PORT": database.port, "USER": "shop", "NAME": "shop"}
        yield {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": 600} | login, database.url


@pytest.mark.parametrize(
    ("run_database", "checks"),
    [
        (sqlite, "checks"),
        pytest.param(postgresql, "checks.Database", marks=pytest.mark.needs("postgresql")),
    ],
)
def test_project_passes_its_checks(tmp_path, run_database, checks):
    with ExitStack() as stack:
        node = stack.enter_context(Node(tmp_path / "node"))
        settings, url = stack.enter_context(run_database(tmp_path))
        environment = {
            "DATABASE": json.dumps(settings),
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONPATH": f"{PROJECT}:{ROOT}",
            "SPRAWL_OUTBOX_DATABASE": url,
            "SPRAWL_URL": node.url,
        }

        def start(*arguments):
            command = ["env", "-C", tmp_path, sys.executable, "-m", *arguments]
            return stack.enter_context(Program(*command, **environment))

        start("django", "migrate").finish()
        # With one thread, each task gets the connection of the one before.
        options = ["--queues", "urgent,default", "--processes", "1", "--concurrency", "1"]
        start("sprawl.tasks", "worker:app", *options)
        tests = start("django", "test", checks)
        assert tests.process.wait(500) == 0, tests.log
        assert "Ran 0 tests" not in tests.log
