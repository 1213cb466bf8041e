"""Object store clients for the tests in this directory."""

import random

import pytest

from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import Deadline, Store
from sprawl.system.clock import SystemClock
from tests.support.cloud.behaviours import OTHER_STORES

KINDS = [
    pytest.param("folder"),
    pytest.param("moto"),
    pytest.param("minio", marks=pytest.mark.needs("minio")),
    pytest.param("s3s", marks=pytest.mark.needs("s3s-fs")),
    *OTHER_STORES,
]


def new_store(place: StoreLocation) -> Store:
    """Create a store client that uses the system clock."""
    if place.folder:
        return FolderStore(place)
    from sprawl.cloud.store.s3 import S3Store

    return S3Store(place, clock=SystemClock(), rng=random.Random(7))


def soon(timeout_s: float = 20) -> Deadline:
    """Return a deadline for one call."""
    return Deadline(SystemClock(), timeout_s)
