"""Run Celery's programs as child processes, with the same settings as a client in the test."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

from celery import Celery
from kombu import pools

import sprawl.celery  # noqa: F401 - registers the URL schemes
from tests.support.polling import TIMEOUT_S, until
from tests.support.programs.shell import ROOT

PYTHON = os.environ.get("TESTS_CELERY_PYTHON", sys.executable)


def broker_url(cluster, namespace="celery"):
    return ";".join(f"{node.url.replace('http', 'sprawl')}/{namespace}" for node in cluster)


def kill_group(process):
    """Kill a process together with its pool."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


class Deployment(ExitStack):
    """The processes of one app. They find the transport through its entry point."""

    def __init__(self, folder, url, **settings):
        super().__init__()
        self.folder = folder
        (folder / "results").mkdir()
        settings = {
            "broker_url": url,
            "result_backend": f"file://{folder}/results",
            "task_acks_late": True,
            "task_reject_on_worker_lost": True,
        } | settings
        lines = (f"{name} = {value!r}\n" for name, value in settings.items())
        (folder / "celeryconfig.py").write_text("".join(lines))
        self.app = self.enter_context(Celery(set_as_current=False, changes=settings))
        self.callback(pools.reset)  # Closing the app leaves its connections open.
        self.environment = os.environ | {
            "PYTHONFAULTHANDLER": "1",
            "CELERY_CONFIG_MODULE": "celeryconfig",
            "PYTHONPATH": os.pathsep.join([str(ROOT), os.getenv("PYTHONPATH", "")]),
        }

    def spawn(self, name, *arguments):
        """Start Python with these arguments."""
        with (self.folder / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                [PYTHON, *arguments],
                cwd=self.folder,
                env=self.environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.callback(lambda: sys.stdout.write(self.log(name)[-5000:]))
        self.callback(kill_group, process)
        return process

    def celery(self, name, *arguments):
        return self.spawn(name, "-m", "celery", "-A", "tests.celery_transport.tasks", *arguments)

    def run_program(self, name):
        return self.spawn(name, "-m", "tests.celery_transport.programs", name)

    def start_worker(self, name="w1", *options):
        process = self.celery(name, "worker", "-n", f"{name}@test", "-c2", "-linfo", *options)
        return self._until_ready(name, process)

    def start_embedded_worker(self, name="w1"):
        return self._until_ready(name, self.spawn(name, "-m", "tests.celery_transport.embedded"))

    def _until_ready(self, name, process):
        until(lambda: " ready." in self.log(name) or process.poll() is not None, name)
        assert process.poll() is None
        return process

    def log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def send(self, task, *arguments, **options):
        return self.app.send_task(task, arguments, **options)

    def call(self, task, *arguments, **options):
        return result_of(self.send(task, *arguments, **options))

    def inspect(self, name="w1"):
        return self.app.control.inspect([f"{name}@test"], timeout=TIMEOUT_S)

    def runs(self):
        path = self.folder / "runs"
        return path.read_text().splitlines() if path.exists() else []

    def release(self, file="release"):
        (self.folder / file).touch()


def result_of(result):
    return result.get(timeout=TIMEOUT_S, interval=0.05)
