"""Provides a Raft test cluster in a temporary directory."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.cluster.control.cluster import Cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path)
    yield made
    made.close()
