"""An application in a temporary directory, and the worker commands that serve it."""

import re
import sys
import uuid
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from tests.support.polling import until
from tests.support.programs.child_process import Program
from tests.tasks.command.faulty_tasks import create_app


class Run(NamedTuple):
    job_id: str
    attempt: int
    pid: int


class Command(Program):
    def ready_pids(self):
        return [int(pid) for pid in re.findall(r"Process (\d+) is ready", self.log)]

    def until_log(self, text, count=1):
        until(lambda: self.log.count(text) >= count, lambda: f"{text!r} in {self.log}")

    def wait(self):
        return self.process.wait(60)


class Deployment(ExitStack):
    """Its attributes include the tasks. Workers import it from the module ``shop``."""

    def __init__(self, urls, folder):
        super().__init__()
        self.urls, self.folder = urls, folder
        self.app = create_app(f"a{uuid.uuid4().hex}", folder, urls=urls)
        self.callback(self.app.close)
        vars(self).update(self.app.tasks)
        self.module = folder / "shop.py"
        self.module.write_text(
            "from tests.tasks.command.faulty_tasks import create_app\n"
            f"app = create_app({self.app.name!r}, {str(folder)!r})\n"
        )
        (folder / "runs").touch()

    def start(self, *options, application="shop:app", **environment):
        command = [sys.executable, "-m", "sprawl.tasks", application, *options]
        environment = {"SPRAWL_URL": self.urls, "PYTHONPATH": str(self.folder)} | environment
        started = self.enter_context(Command(*command, **environment))
        self.callback(lambda: print(started.log))  # noqa: T201 - shown after a failure
        return started

    def set_lease(self, lease_s):
        """Create the queue, with another lease duration."""
        self.work.enqueue().cancel()
        subscriptions = self.app.connection.client.subscriptions()
        subscriptions.edit(self.app.subscription_of("default"), lease_s=lease_s)

    def runs(self, job=None):
        lines = map(str.split, (self.folder / "runs").read_text().splitlines())
        runs = [Run(job_id, int(attempt), int(pid)) for job_id, attempt, pid in lines]
        return [run for run in runs if job is None or run.job_id == job.id]

    def until_running(self, *jobs):
        """Wait for the first run of each job, and return the process of the last."""
        return [until(lambda job=job: self.runs(job)) for job in jobs][-1][0].pid

    def open(self, gate):
        (self.folder / gate).touch()


def is_alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False
