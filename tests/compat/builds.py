"""Build earlier releases for the tests that run them."""

import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.compat.cases import RELEASES

_SCRIPT = Path(__file__).resolve().parents[2] / "scripts/older.sh"


def with_release(*versions):
    """Return a mark that runs a test once per version, and puts the version in its id."""
    return pytest.mark.parametrize("release", versions, indirect=True)


@pytest.fixture(scope="session")
def release(request):
    """Return the built source tree of the release that ``with_release`` selects."""
    return Path(subprocess.check_output([_SCRIPT, RELEASES[request.param]], text=True).strip())


@contextmanager
def upgraded_from_level_11(nodes, release, **settings):
    """Yield a node that runs an unfinalized 0.6.0, then restart it with this version."""
    node = nodes.make("upgraded", **settings)
    current = node.root, node.program
    # The variant comes from the release's own source tree.
    node.root, node.program = release, "unfinalized"
    node.start()
    yield node
    node.stop()
    node.root, node.program = current
    node.start()
