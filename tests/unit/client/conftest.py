"""Client test fixtures: a fault-injecting server and a client with short retry delays."""

import random
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from sprawl.client import Client
from tests.support.fakes.flaky_server import FlakyServer


@pytest.fixture
async def node() -> AsyncIterator[FlakyServer]:
    async with FlakyServer().serve() as server:
        yield server


@pytest.fixture
def failure() -> object:
    """Provide the default fault for tests that do not parametrize it."""
    return None


@pytest.fixture
async def client(node: FlakyServer, failure: object) -> AsyncIterator[Client]:
    """Yield a client. It uses a 1 s timeout only for faults that never produce a response."""
    wait_s = 1 if failure == "hang" else 60
    async with Client(
        node.url, timeout_s=120, answer_timeout_s=wait_s, rng=random.Random(1)
    ) as opened:
        opened._caller.retry = replace(opened._caller.retry, backoff_ms=1, backoff_ms_max=8)
        yield opened
