"""The JavaScript client's tests that need Node.js's garbage collector or its mocks."""

import os
import subprocess
from pathlib import Path

import pytest

from sprawl.testing import Node


@pytest.mark.needs("javascript-client")
@pytest.mark.usefixtures("compiled_client")
@pytest.mark.parametrize(
    "suite",
    [
        "lifecycle",
        pytest.param("debounce", marks=pytest.mark.medium),
        pytest.param("failures", marks=pytest.mark.medium),
        pytest.param("final-failure", marks=pytest.mark.medium),
        pytest.param("stopping", marks=pytest.mark.medium),
        pytest.param("transport", marks=pytest.mark.medium),
        pytest.param("keys", marks=pytest.mark.medium),
        pytest.param("tasks", marks=pytest.mark.medium),
        pytest.param("steps", marks=pytest.mark.medium),
        pytest.param("job-batches", marks=pytest.mark.medium),
        pytest.param("partitions", marks=pytest.mark.long),
    ],
)
def test_node_js_suite_passes(tmp_path, suite):
    command = ["node", "--expose-gc", Path(__file__).with_name(f"{suite}.test.mjs")]
    with Node(tmp_path) as node:
        environment = os.environ | {"SPRAWL_URL": node.url}
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, check=False, timeout=120
        )
    assert done.returncode == 0, done.stdout + done.stderr
