"""Fixtures for the compatibility tests."""

import pytest

from tests.clients.conftest import compiled_client
from tests.compat.builds import release
from tests.support.programs.in_process_ctl import sprawlctl

__all__ = ["compiled_client", "release", "sprawlctl"]

pytest.register_assert_rewrite(
    "tests.compat.history",
    "tests.compat.job_batches",
    "tests.compat.job_controls",
    "tests.compat.jobs",
    "tests.compat.mirrors",
    "tests.compat.queues",
    "tests.compat.sqs_queues",
    "tests.compat.time_index",
    "tests.compat.transactions",
    "tests.compat.users",
)
