"""``python -m bench.auth [name …]``: compare publish throughput with and without token checks.

Each benchmark loads two memory-only nodes at the same time on the same CPU, so that a noisy machine
slows both alike, and reports the median ratio of their rates. One node has ``-authFile``. The token
is not an admin's, and its last pattern is the one that matches. The target is 0.95 or more.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

from bench.peers.measure import Missing, load_command, run_load
from bench.peers.process import Server
from bench.peers.systems import sprawl, sprawl_binary
from bench.runner import Benchmark, run_benchmarks
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.ports import free_port

PUBLISHER = Principal("bench", publish=("audit.>", "billing.*", "orders.*"))
PATH = ("--path", "/v1/topics/orders.eu/messages")
LOADS = {
    "single": ("--connections", "64", *PATH),
    "legacy": ("--connections", "64", "--body", "json-publish", "--topic", "orders.eu"),
    "batch": ("--connections", "4", "--form", "binary", "--batch", "100", "--pipeline", "4", *PATH),
}


def start(
    stack: ExitStack, folder: Path, settings: dict[str, str], binary: str | None = None
) -> str:
    """Start a node and return its address."""
    binary, port = binary or sprawl_binary(), free_port()
    if binary is None:
        raise Missing("no sprawl; make build first")
    folder.mkdir()
    launch = sprawl(binary, folder, port)
    env = {**launch.env, "SPRAWL_STORAGE_MEMORY_MAX_SIZE": "256MiB", **settings}
    stack.enter_context(Server(replace(launch, env=env), folder, 0))
    return f"127.0.0.1:{port}"


def compare(folder: Path, load: tuple[str, ...], pairs: int = 9) -> dict[str, float]:
    """Measure both nodes ``pairs`` times for one second."""
    token = create_token(folder / "auth.conf", PUBLISHER)
    with ExitStack() as stack:
        plain = start(stack, folder / "plain", {})
        secured = start(stack, folder / "token", {"SPRAWL_AUTH_FILE": str(folder / "auth.conf")})
        commands = {
            "plain": load_command(["http-post", *load], plain, 1),
            "token": load_command(["http-post", *load, "--token", token], secured, 1),
        }
        return side_by_side(commands, pairs)


def side_by_side(commands: dict[str, list[str]], pairs: int) -> dict[str, float]:
    """Run two loads at the same time. ``value`` is the second's rate divided by the first's."""
    rates: dict[str, list[float]] = {name: [] for name in commands}
    for _ in range(pairs):
        with ThreadPoolExecutor() as pool:
            reports = pool.map(run_load, commands.values())
        for name, report in zip(commands, reports, strict=True):
            assert not report["errors"], report
            rates[name].append(report["rate"])
    ratios = [second / first for first, second in zip(*rates.values(), strict=True)]
    return {"value": median(ratios)} | {f"{name}_per_s": median(rates[name]) for name in rates}


FIGURES: dict[str, Benchmark] = {
    f"token-{name}": (
        f"{name} publishes with a token",
        "of the plain rate",
        partial(compare, load=load),
    )
    for name, load in LOADS.items()
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.auth", __doc__ or "", FIGURES))
