"""Helpers for an application's tests: real nodes, and jobs that need none.

``plugin`` provides the pytest fixtures.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from sprawl.testing.processes import Cluster, Node
from sprawl.testing.workers import run_until_empty, run_until_empty_async

if TYPE_CHECKING:
    from sprawl.testing.jobs import make_async_job, make_job
else:

    def __getattr__(name: str) -> object:
        # pytest imports this package in every run, and these need the client.
        if name not in {"make_async_job", "make_job"}:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module("sprawl.testing.jobs"), name)


__all__ = [
    "Cluster",
    "Node",
    "make_async_job",
    "make_job",
    "run_until_empty",
    "run_until_empty_async",
]
