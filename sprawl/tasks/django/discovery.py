"""Find the tasks that a project declares. The name in a message is only ever a key of this index."""

import importlib
import sys
from typing import Final

from django.conf import settings
from django.tasks import Task
from django.utils.module_loading import autodiscover_modules

_DECLARED: Final[dict[str, Task]] = {}


def import_task_modules() -> None:
    """Import each application's module ``tasks``, and whatever the views import."""
    autodiscover_modules("tasks")
    if urlconf := getattr(settings, "ROOT_URLCONF", None):
        importlib.import_module(urlconf)


def declared_tasks() -> dict[str, Task]:
    """Return the tasks that are global variables of the imported modules, by their function's path.

    Those of all backends count, because ``using`` can send any task to any backend.
    """
    found: dict[str, Task] = {}
    for module in list(sys.modules.values()):
        for value in list(getattr(module, "__dict__", {}).values()):
            # ``isinstance`` would evaluate Django's lazy objects.
            if issubclass(type(value), Task) and value.func.__module__ != "__main__":
                found.setdefault(value.module_path, value)
    _DECLARED.update(found)
    return found


def find_task(path: str) -> Task | None:
    """Return the declared task whose function has this path."""
    return _DECLARED.get(path) or declared_tasks().get(path)
