"""Apply a change to one message in several subscriptions."""

import asyncio
from collections.abc import Mapping
from typing import Final

from sprawl.broker.operations.requests.base import Operation
from sprawl.broker.operations.router import OperationRouter
from sprawl.errors import SprawlError, Timeout

_REQUESTS_AT_ONCE: Final = 16


async def run_in_subscriptions[Result](
    router: OperationRouter, operations: Mapping[str, Operation[Result]], success: str
) -> dict[str, Result]:
    """Run each subscription's operation, and return the results of those that still exist.

    ``success`` is the result that means a change. Raises Timeout if it was made in only some.
    """
    limiter = asyncio.Semaphore(_REQUESTS_AT_ONCE)
    results: dict[str, Result] = {}
    errors: list[SprawlError] = []

    async def run_in(name: str) -> None:
        try:
            async with limiter:
                results[name] = await router.run(operations[name])
        except SprawlError as error:
            if error.code != "subscription_not_found":
                errors.append(error)

    await asyncio.gather(*map(run_in, operations))
    if not errors:
        return dict(sorted(results.items()))
    if errors[0].retryable and success in results.values():
        detail = f"the message is {success} in only some subscriptions: {errors[0].detail}"
        raise Timeout(f"{detail}; retry the request", code="leader_lost")
    raise errors[0]
