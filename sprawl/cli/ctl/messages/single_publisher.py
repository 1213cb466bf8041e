"""Publish single messages without ``Client``, which imports workers, producers and readers."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from sprawl.client import bounds
from sprawl.client.caller import Caller
from sprawl.client.encryption import Encryption
from sprawl.client.partitions import Partitions
from sprawl.client.publisher import Publisher
from sprawl.client.retry import DEFAULT_TRIES_MAX, Retry


@asynccontextmanager
async def single_publisher(
    nodes: tuple[str, ...], encryption: Encryption | None
) -> AsyncIterator[Publisher]:
    """Yield the implementation of ``Client.publish``, with the command's credentials."""
    caller = Caller(
        nodes,
        retry=Retry(tries_max=DEFAULT_TRIES_MAX.get(), timeout_s=bounds.CALL_TIMEOUT_S),
        answer_timeout_s=bounds.ANSWER_TIMEOUT_S,
        rng=random.SystemRandom(),
    )
    try:
        yield Publisher(caller, Partitions(caller), encryption)
    finally:
        await caller.aclose()
