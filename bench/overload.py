"""``python -m bench.overload [--seconds 60]``: measure recovery from a fivefold overload.

Publishes are acknowledged after fsync. Capacity is the rate of 64 connections with four batches of
100 in flight on each. An open loop then offers five times that rate on five times as many
connections. The sample is invalid if it offers too little or the node rejects nothing. ``value`` is
the best rate within 10 s afterwards over the earlier capacity; ``back_s`` is the time to regain
95%. A message is *withheld* if it is due while its connection still buffers 64 KiB, and *unknown*
if the node closed its connection.

Any loss invalidates the sample. The generator only counts acknowledgments, and some unknown
messages are stored, so counts could hide a loss. The whole log is therefore read to check every
assigned offset, and ``bench.witness`` publishes extra messages that are verified individually.

The baseline ``memory_before`` is taken after a short warm-up overload, because the node keeps some
buffers once allocated. ``memory_cold`` is taken before that, with a full memory tier.
"""

import argparse
import http.client
import json
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from bench.disk import batches, read_count
from bench.nodes import node
from bench.peers.measure import Invalid, check, load_command, run_load
from bench.peers.process import Server
from bench.runner import Benchmark, run_benchmarks
from bench.witness import witness
from sprawl.limits import HEAP_IDLE_COUNT

TOPIC = "/v1/topics/t"
PATH = f"{TOPIC}/messages"
CONNECTIONS = 64
TIMES = 5
BATCH = 100
SAMPLE_S = 1.5
FIRST_S = 5.0
RECOVERY_S = 10.0
# Seconds until the node releases the memory used by a load.
CALM_S = HEAP_IDLE_COUNT + 3
# Response timeout.
RESPONSE_TIMEOUT_S = 60


class Load:
    """Runs loads against one node and counts the acknowledged messages."""

    def __init__(self, port: int) -> None:
        self.addr = f"127.0.0.1:{port}"
        self.acknowledged = 0

    def run(self, seconds: float, *words: str) -> dict[str, float]:
        """Run one load and wait for all responses."""
        # With atomic batches, the status applies to every message.
        form = [
            "http-post",
            "--path",
            f"{PATH}?atomic=true",
            "--form",
            "json",
            "--batch",
            str(BATCH),
            "--deadline",
            str(RESPONSE_TIMEOUT_S),
        ]
        report = run_load(load_command([*form, *words], self.addr, seconds))
        self.acknowledged += report["total"]
        return report

    def normal(self) -> float:
        """Measure the node's capacity in messages/s."""
        report = self.run(SAMPLE_S, "--connections", str(CONNECTIONS), "--pipeline", "4")
        check(report)
        return report["rate"]

    def heavy(self, seconds: float, rate: float) -> dict[str, float]:
        """Offer ``rate`` messages/s in an open loop."""
        requests = f"{rate / BATCH:.0f}"
        report = self.run(seconds, "--connections", str(TIMES * CONNECTIONS), "--rate", requests)
        if report["offered"] < 0.9 * rate:
            raise Invalid(f"{report['offered']:.0f} messages/s were offered, not {rate:.0f}")
        if not report["refused"]:
            raise Invalid("the node rejected no requests, so it was not overloaded")
        return report


@contextmanager
def peak_memory(server: Server) -> Iterator[list[int]]:
    """Yield a one-element list that tracks peak memory, sampled ten times per second."""
    seen, is_over = [server.first_bytes()], threading.Event()

    def watch() -> None:
        while not is_over.wait(0.1):
            seen[0] = max(seen[0], server.first_bytes())

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield seen
    finally:
        is_over.set()
        watcher.join()


def stored_count(port: int) -> int:
    """Return the number of offsets assigned in the topic."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=RESPONSE_TIMEOUT_S)
    connection.request("GET", TOPIC)
    (partition,) = json.loads(connection.getresponse().read())["partitions"]
    connection.close()
    return int(partition["high_offset"])


def overload(folder: Path, seconds: float) -> dict[str, float]:
    """Take one sample: baseline, overload, recovery."""
    with node(folder) as (server, port):
        batches(port, 1_000_000, topic="before")
        memory_cold = server.first_bytes()
        load = Load(port)
        load.heavy(FIRST_S, TIMES * load.normal())
        time.sleep(CALM_S)
        memory_before = server.first_bytes()
        before = median(load.normal() for _ in range(3))
        with witness(port, PATH) as seen:
            with peak_memory(server) as memory:
                ended = time.perf_counter() + seconds
                heavy = load.heavy(seconds, TIMES * before)
            # Start the next load without waiting for the witness's last response.
            seen.is_over.set()
            after, back_s = 0.0, time.perf_counter() - ended
            while after < 0.95 * before and back_s < RECOVERY_S - SAMPLE_S:
                after = max(after, load.normal())
                back_s = time.perf_counter() - ended
        time.sleep(CALM_S)
        memory_after = server.first_bytes()
        stored = stored_count(port)
        holes, lost = stored - read_count(port, "t", stored), seen.lost()
    acknowledged = load.acknowledged + seen.acknowledged
    assert not lost, f"{lost} of {seen.acknowledged} messages are missing from their offsets"
    assert not holes, f"{holes} of {stored} offsets are not in the log"
    assert acknowledged <= stored, f"{acknowledged} were acknowledged, {stored} offsets assigned"
    return {
        "value": after / before,
        "back_s": back_s,
        "before": before,
        "offered": heavy["offered"],
        "during": heavy["rate"],
        "during_p99_us": heavy["p99_us"],
        "during_refused": heavy["refused"],
        "during_withheld": heavy["withheld"],
        "during_cut": heavy["cut"],
        "during_unknown": heavy["unknown"],
        "after": after,
        "memory_cold": memory_cold,
        "memory_before": memory_before,
        "memory_during": memory[0],
        "memory_after": memory_after,
        "memory_ratio": memory_after / memory_before,
        "acknowledged": acknowledged,
        "stored": stored,
        "witnessed": seen.acknowledged,
        "lost": lost + holes,
    }


def figures(seconds: float) -> dict[str, Benchmark]:
    """Return the benchmark table for an overload of ``seconds``."""
    title = f"rate within {RECOVERY_S:g} s after an overload of {seconds:g} s, of the rate before"
    return {"overload": (title, "× before", partial(overload, seconds=seconds))}


FIGURES = figures(60.0)


def main() -> int:
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--seconds", type=float, default=60.0, help="how long the overload is")
    options, words = parser.parse_known_args()
    program = f"bench.overload --seconds {options.seconds:g}"
    return run_benchmarks(program, __doc__ or "", figures(options.seconds), words)


if __name__ == "__main__":
    sys.exit(main())
