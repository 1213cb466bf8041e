"""Store fixtures. Each test gets its own bucket; servers last for the whole run."""

import asyncio
import random
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from sprawl.cloud.store.client import WORK_MODULE
from sprawl.cloud.store.location import StoreLocation, parse_location
from sprawl.cloud.store.objects import Store
from sprawl.system.clock import SystemClock
from sprawl.worker.host import Worker
from tests.support.cloud import servers
from tests.support.cloud.behaviours import server_of
from tests.unit.cloud.stores import new_store, soon


@pytest.fixture(scope="session")
def minio_place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreLocation]:
    with servers.minio(tmp_path_factory.mktemp("minio")) as place:
        yield place


@pytest.fixture(scope="session")
def s3s_place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreLocation]:
    with servers.s3s(tmp_path_factory.mktemp("s3s") / "server") as place:
        yield place


@pytest.fixture(scope="session")
def moto_place() -> Iterator[StoreLocation]:
    with servers.moto() as place:
        yield place


@pytest.fixture(scope="session")
def seaweedfs_place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreLocation]:
    with servers.seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as place:
        yield place


@pytest.fixture
def place(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[StoreLocation]:
    if kind == "folder":
        endpoint = f"file://{tmp_path}/objects"
        yield parse_location(endpoint, bucket=servers.new_bucket(), region="us-east-1")
        return
    with server_of(kind, request) as found:
        yield replace(found, bucket=servers.new_bucket())


@pytest.fixture
def store(place: StoreLocation) -> Iterator[Store]:
    found = new_store(place)
    found.prepare(soon())
    yield found
    found.close()


@pytest.fixture
async def worker() -> AsyncIterator[Worker]:
    found = Worker(
        [WORK_MODULE],
        spawn=lambda name, work: asyncio.get_running_loop().create_task(work, name=name),
        clock=SystemClock(),
        rng=random.Random(7),
    )
    yield found
    await found.stop()
