"""Test selection and shared fixtures for the fault suite.

``SPRAWL_FAULTS`` selects the mode: ``test`` (default), ``short`` or ``long``.
``SPRAWL_FAULTS_LEVEL`` sets the durability level. ``SPRAWL_FAULTS_PROGRAM`` is ``sprawl``, or
``model`` to validate the tests against the model node. ``SPRAWL_FAULTS_SEED`` reproduces a run.
"""

import os
import random
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.faults.cluster import Cluster
from tests.faults.harness import FORM, PROGRAM, Harness, per_form
from tests.support.system.volume import Volume

_ROWS = "K1 K2 K3 K4 P1 P2 P3 P4 P5 P6 D1 D2 D3 B1 B2 B3 N1 N2 N3 N4 N5 N6 N7 N8 M1 M2 M3 M4 M5 M6 T1 T2 T3 X1"
# The ``test`` mode runs three kills, one power failure and the fast rows.
_ROWS_OF_TEST = ("K1", "P1", "M3")


def pytest_configure(config: pytest.Config) -> None:
    """Register a marker for each row of the fault matrix and one for all rows."""
    config.addinivalue_line("markers", "fault: breaks a node; its row is a marker of its own")
    for row in _ROWS.split():
        config.addinivalue_line("markers", f"{row}: row {row} of the fault matrix")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect tests outside the current mode, unless ``-m`` selects them."""
    if config.option.markexpr:
        return
    if FORM != "test":
        return
    left = [
        item
        for item in items
        if _has_marker(item, ("fault",)) and not _has_marker(item, _ROWS_OF_TEST)
    ]
    config.hook.pytest_deselected(items=left)
    items[:] = [item for item in items if item not in left]


def _has_marker(item: pytest.Item, names: Iterable[str]) -> bool:
    return any(item.get_closest_marker(name) for name in names)


@pytest.fixture
def seed() -> int:
    """Derive the test's seed from the run's seed. It is printed on failure."""
    chosen = int(os.environ.get("SPRAWL_FAULTS_SEED", random.getrandbits(32)))
    print(f"SPRAWL_FAULTS_SEED={chosen} SPRAWL_FAULTS={FORM} program {PROGRAM}")  # noqa: T201
    return chosen


@pytest.fixture
def harness(tmp_path: Path, seed: int) -> Iterator[Harness]:
    """A node on the host filesystem."""
    with Harness(tmp_path, tmp_path / "data", seed) as harness:
        yield harness


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[Volume]:
    """A small dedicated filesystem, larger in long mode."""
    with Volume(tmp_path / "volume", per_form(64, 64, 1_024) << 20) as volume:
        yield volume


@pytest.fixture
def volume_harness(tmp_path: Path, volume: Volume, seed: int) -> Iterator[Harness]:
    """A node on a small dedicated filesystem."""
    with Harness(tmp_path, volume.path / "data", seed) as harness:
        yield harness


@pytest.fixture(params=["sprawl", "transferring"])
def program(request: pytest.FixtureRequest) -> str:
    """The program that cluster nodes run."""
    name: str = request.param
    return name


@pytest.fixture
def cluster(tmp_path: Path, seed: int, program: str) -> Iterator[Cluster]:
    """Three nodes on the host filesystem."""
    directories = [tmp_path / name for name in ("one", "two", "three")]
    with Cluster(tmp_path, directories, seed, program) as cluster:
        yield cluster
