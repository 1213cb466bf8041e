"""Build earlier releases for the tests that run them."""

import subprocess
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
