"""Helpers for an application's tests: real nodes, and jobs and tasks that need none.

This package is part of ``sprawl-client``. Only ``Node``, ``Cluster`` and the pytest fixtures of
``plugin`` need ``sprawl-node``.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

from sprawl.testing.processes import Cluster, Node
from sprawl.testing.workers import run_until_empty, run_until_empty_async

_LAZY_MODULES: Final = {"TaskHarness": "task_harness", "make_async_job": "jobs", "make_job": "jobs"}

if TYPE_CHECKING:
    from sprawl.testing.jobs import make_async_job, make_job
    from sprawl.testing.task_harness import TaskHarness
else:

    def __getattr__(name: str) -> object:
        # pytest imports this package in every run, and these need the client.
        if name not in _LAZY_MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_LAZY_MODULES[name]}"), name)


__all__ = [
    "Cluster",
    "Node",
    "TaskHarness",
    "make_async_job",
    "make_job",
    "run_until_empty",
    "run_until_empty_async",
]
