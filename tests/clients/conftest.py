"""Fixtures for the tests of the JavaScript client."""

import subprocess

import pytest

from tests.support.ports import free_port
from tests.support.programs.shell import ROOT


@pytest.fixture(scope="module")
def page_port():
    return free_port()


@pytest.fixture(scope="session")
def compiled_client():
    """Return the directory of the JavaScript client, after compiling it if a source has changed."""
    client = ROOT / "clients/js"
    built = client / "dist/node.js"
    changed_ns = max(path.stat().st_mtime_ns for path in client.glob("src/*.ts"))
    if not built.exists() or built.stat().st_mtime_ns < changed_ns:
        subprocess.run([ROOT / "scripts/javascript.sh", "build"], check=True, timeout=240)
    return client
