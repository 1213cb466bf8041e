"""Test selection and shared fixtures for the fault suite.

``SPRAWL_FAULTS`` selects the mode: ``test`` (default), ``short`` or ``long``.
``SPRAWL_FAULTS_LEVEL`` sets the durability level. ``SPRAWL_FAULTS_PROGRAM`` is ``sprawl``, or
``model`` to validate the tests against the model node. ``SPRAWL_FAULTS_SEED`` reproduces a run.

``SPRAWL_FAULTS_RESULTS`` names a directory for the measurements, which need the ``release``
profile.

Each row of the matrix is a marker. Some need loop devices, strace, cgroup v1 or time namespaces.

| Row | Fault |
|---|---|
| K1, K2 | SIGKILL of one node; of a leader, then of all nodes |
| K3 | SIGKILL at the n-th write, fsync, rename or send |
| K4, N7 | SIGKILL or partition of a source, a receiver or the Raft leader during a join or decommission |
| P1, P2, P3 | Power loss on ext4 or XFS: one node, also with torn sectors; three within 200 ms; three with pauses |
| P4 | A node loses its disk |
| P5, P6 | EIO and ENOSPC; the order of syncs, responses and file reuse in a system call trace |
| D1, D2, D3 | A full disk; a slow or hanging disk; log files released under readers, and their space |
| B1, B2, B3 | Flipped bits and lost writes; truncated, zeroed, swapped, deleted or outdated files; corruption on several replicas |
| N1, N2, N3 | Partitions; connection resets; gossip under faults, compared with the foca library |
| N4, N5, N6 | Membership changes; a paused or starved node; a rejected rolling upgrade, then a full stop |
| N8 | A wrong MTU on a follower, a slot leader, the coordinator or the Raft leader; a slow network |
| M1, M2, M4 | The object store is down; returns wrong responses; denies access |
| M3, M5, M6 | An interrupted upload; corrupt objects; failover during uploads |
| T1, T2, T3 | A jumping or corrected clock; a clock years ahead; a reset monotonic clock |
| X1 | Random faults during uploads, for ``SPRAWL_FAULTS_S`` seconds (1,800) |

Every row tests the guarantees G2 and G14 of docs/reference/guarantees.md, and the benchmarks test
G13.

| Guarantee | Rows |
|---|---|
| G1, G5, G7 | K1 |
| G3 | K1-K4, N7, P1-P3, D1, D2 |
| G4 | P5, P6 |
| G6 | K2, N1 |
| G8 | T1-T3 |
| G9 | K1, M1-M6 |
| G10 | B1-B3, D3 |
| G11 | N1-N5, P4 |
| G12 | K2, N1, N4, N5, N8, P4, D1, D2 |
| G15 | T1, T2 |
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
