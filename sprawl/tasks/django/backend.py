"""The classes that ``django.tasks`` uses, and the entry point of a worker."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import django
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.tasks import (
    DEFAULT_TASK_BACKEND_ALIAS,
    DEFAULT_TASK_QUEUE_NAME,
    Task,
    TaskResult,
    signals,
    task_backends,
)
from django.tasks.backends.base import BaseTaskBackend

from sprawl.client.durations import Seconds
from sprawl.tasks.app import App
from sprawl.tasks.django.application import DjangoApp
from sprawl.tasks.django.discovery import declared_tasks, import_task_modules

# Django creates a backend for each thread and request. They share an application and its connection.
_APPS: Final[dict[str, DjangoApp]] = {}


@dataclass(frozen=True, slots=True, kw_only=True)
class SprawlTask(Task):
    """A task with the further options of ``@task``. None uses the value in the backend's options."""

    max_attempts: int | None = None
    retry: Sequence[Seconds] | None = None
    timeout_s: Seconds | None = None


class SprawlBackend(BaseTaskBackend):
    """Runs Django's tasks on Sprawl.

    Attributes:
        app: The application, for example for a ``TaskHarness`` or to cancel a job.
    """

    task_class = SprawlTask
    supports_async_task = True
    supports_defer = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        if alias not in _APPS:
            queues = list(params.get("QUEUES", [DEFAULT_TASK_QUEUE_NAME]))
            _APPS.setdefault(alias, DjangoApp(alias, queues, self.options))
        self.app: Final = _APPS[alias]

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Store a job. With an outbox, this is part of the current transaction."""
        self.validate_task(task)
        result = self.app.enqueue(task, args, kwargs)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Return the current state of a job."""
        return self.app.get_result(result_id)


def get_worker_application(alias: str = DEFAULT_TASK_BACKEND_ALIAS) -> App:
    """Set up Django, and return the application of a backend for ``sprawl-worker``.

    It has the tasks of the modules that are imported by then, which include each application's
    ``tasks`` and the URLconf.

    Args:
        alias: The backend's key in the setting ``TASKS``.

    Raises:
        ImproperlyConfigured: That backend is not a ``SprawlBackend``.
        InvalidTask: A task has an invalid option.
    """
    django.setup()
    if not isinstance(backend := task_backends[alias], SprawlBackend):
        raise ImproperlyConfigured(
            f'TASKS[{alias!r}] needs the BACKEND "sprawl.tasks.django.SprawlBackend" for a worker'
        )
    import_task_modules()
    for path, declared in declared_tasks().items():
        backend.app.tasks[path] = backend.app.adapt(declared)
    return backend.app


def _forget_apps(*, setting: str, **_: object) -> None:
    """Follow ``override_settings``."""
    while setting == "TASKS" and _APPS:
        _APPS.popitem()[1].close()


setting_changed.connect(_forget_apps)
