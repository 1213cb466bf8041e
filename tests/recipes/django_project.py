"""Build a Django project from the code blocks of one section of the Celery reference."""

import re
import socket
import sysconfig
import tomllib
from contextlib import ExitStack

from tests.support.programs.child_process import Program
from tests.support.programs.shell import ROOT, blocks_of

_MANAGE = """
import shop
from django.core.management import execute_from_command_line

execute_from_command_line()
"""
_INIT = """
import os

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
from shop.celery import app
"""
_SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["shop"]
DATABASES = {{
    "default": {{
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "127.0.0.1",
        "PORT": {database_port},
        "USER": "shop",
        "NAME": "shop",
    }}
}}
CELERY_WORKER_CONCURRENCY = 1
MONITORING_STATSD_HOST, MONITORING_STATSD_PORT = {statsd}
"""


def section_of(page: str, heading: str) -> str:
    return (ROOT / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]


class Project(ExitStack):
    """The project ``shop``. Leaving the ``with`` block kills its processes."""

    def __init__(self, directory, heading, node, database):
        super().__init__()
        self._directory = directory
        text = section_of("docs/reference/celery.md", heading)
        (pin,) = re.findall(r"`(\S+==\S+)`", text)
        assert f"\n{pin} " in (ROOT / "requirements/dev.lock").read_text()
        text = text.replace("localhost:8080", node.url.removeprefix("http://"))
        text = text.replace("localhost:5432", f"127.0.0.1:{database.port}")
        self.commands = "".join(blocks_of(text, "sh")).replace(" &\n", "\n").splitlines()
        # The first line of a block is a comment that names its file or command.
        self.blocks = dict(block[2:].split("\n", 1) for block in blocks_of(text, "python"))

        # The relay always sends metrics, by default to a port that the test does not own.
        statsd = self.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        statsd.bind(("127.0.0.1", 0))
        settings = _SETTINGS.format(database_port=database.port, statsd=statsd.getsockname())
        self.append("manage.py", _MANAGE)
        self.append("shop/__init__.py", _INIT)
        self.append("shop/settings.py", settings)
        for name, source in self.blocks.items():
            if name.endswith(".py"):
                self.append(name, source)
        self._register_client()

    def append(self, name, text):
        path = self._directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.write(text)

    def start(self, command) -> Program:
        script = f'cd "$PROJECT" && PATH="$PROGRAMS:$PATH" exec {command}'
        paths = {"PROJECT": str(self._directory), "PROGRAMS": sysconfig.get_path("scripts")}
        python_path = f"{self._directory}:{ROOT}"
        return self.enter_context(Program("bash", "-c", script, PYTHONPATH=python_path, **paths))

    def evaluate(self, source) -> list[str]:
        """Run Python code in a new process of the project, and return its lines of output."""
        source = f"import django, shop\ndjango.setup()\n{source}"
        return [line.decode() for line in self.start("python -").finish(source.encode())]

    def _register_client(self):
        """Declare the entry points of the client's wheel, whose code comes from this checkout."""
        project = tomllib.loads((ROOT / "clients/python/pyproject.toml").read_text())["project"]
        self.append("sprawl_client-0.dist-info/METADATA", "Name: sprawl-client\nVersion: 0\n")
        for group, entries in project["entry-points"].items():
            lines = [f"[{group}]", *map(" = ".join, entries.items()), ""]
            self.append("sprawl_client-0.dist-info/entry_points.txt", "\n".join(lines))
