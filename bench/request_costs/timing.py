"""Time the requests of one interface against its synced publish."""

import time
from collections.abc import Callable, Mapping
from statistics import median
from typing import Final, NamedTuple

from bench.api_node import ApiNode
from bench.request_costs.objects import Objects

Send = Callable[[], float | None]
"""Sends a request, and raises unless it succeeds. It may return a more exact latency in seconds."""

Case = Callable[[Objects], Send]
"""Prepares one request, which is not timed."""

NEEDS_CLUSTER: Final = "needs a cluster"
NEEDS_BUCKET: Final = "needs a cloud tier"
NEEDS_MIRROR: Final = "needs a mirrored cluster"
NEEDS_WORKER: Final = "needs a worker; see bench.job_cost"
NEEDS_REDRIVE: Final = "needs a running redrive"

# Work that follows a response within this time counts for its request.
_SETTLE_S: Final = 0.002


class Interface(NamedTuple):
    """A case for each request, or the reason why it is not timed. ``publish`` names the unit."""

    publish: str
    cases: Mapping[str, Case | str]


class Cost(NamedTuple):
    """The latency of a request, and the node's CPU time."""

    latency_s: float
    cpu_s: float


def select_cases(
    requests: list[str], cases: Mapping[str, Case | str], what: str
) -> dict[str, Case | str]:
    """Return the case of each of the product's ``requests``. Raises LookupError if they differ."""
    if different := cases.keys() ^ set(requests):
        names = ", ".join(sorted(different))
        raise LookupError(f"add or remove these {what} in bench/request_costs: {names}")
    return {name: cases[name] for name in requests}


def compare(node: ApiNode, case: Case, publish: Case, repeats: int) -> tuple[Cost, Cost]:
    """Return the median costs of a case, and of the publishes between its requests."""
    # The first pair warms up the connection, the imports and the caches.
    pairs = [(_measure(node, case), _measure(node, publish)) for _ in range(repeats + 1)][1:]
    own, unit = (Cost(*map(median, zip(*side, strict=True))) for side in zip(*pairs, strict=True))
    return own, unit


def _measure(node: ApiNode, case: Case) -> Cost:
    send = case(Objects(node))
    time.sleep(_SETTLE_S)
    before_s, started_s = node.cpu_s(), time.perf_counter()
    latency_s = send() or time.perf_counter() - started_s
    time.sleep(_SETTLE_S)
    return Cost(latency_s, node.cpu_s() - before_s)
