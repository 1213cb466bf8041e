"""Runs the worker command on the tasks of ``faulty_tasks``."""

from contextlib import ExitStack

import pytest

from tests.contract.conftest import node
from tests.tasks.command.deployment import Deployment

__all__ = ["node"]  # fixtures


@pytest.fixture
def deploy(tmp_path):
    """Return a function that creates a new application on the nodes at some URLs."""
    with ExitStack() as stack:
        yield lambda urls: stack.enter_context(Deployment(urls, tmp_path))


@pytest.fixture
def shop(node, deploy):
    return deploy(node.url)
