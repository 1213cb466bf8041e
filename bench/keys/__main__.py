"""The rows of ``bench.keys``."""

import argparse
import json
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

import httpx
import uvloop

import bench.keys
from bench.nodes import node
from bench.peers.measure import Missing, load_command, run_load
from bench.peers.producer import PAYLOAD, repeat
from bench.runner import Benchmark, run_benchmarks
from sprawl.client import Client
from sprawl.limits import MEMORY_BYTES_DEFAULT

JS_PRODUCER = Path(__file__).with_name("producer.mjs")
SINGLE = ("http-post", "--connections", "64", "--path", "/v1/topics/t/messages")
INTERVALS = 12
SLACK_S = 120


def metric(port: int, name: str) -> float:
    """Return a metric that has no labels."""
    headers = {"Accept": "text/plain"}
    text = httpx.get(f"http://127.0.0.1:{port}/metrics", headers=headers, timeout=SLACK_S).text
    return next(float(line.split()[1]) for line in text.splitlines() if line.startswith(f"{name} "))


def publish_singly(folder: Path, seconds: float, *options: str) -> dict[str, float]:
    """Load a new node, and return its rate and the peaks of its memory and keys."""
    folder.mkdir()
    with node(folder, MEMORY_BYTES_DEFAULT) as (server, port), ThreadPoolExecutor() as pool:
        command = load_command([*SINGLE, "--backoff", "1", *options], f"127.0.0.1:{port}", seconds)
        before, load = server.cpu(), pool.submit(run_load, command, seconds + SLACK_S)
        memory_bytes, keys = 0, 0.0
        while wait([load], timeout=1).not_done:
            memory_bytes = max(memory_bytes, server.first_bytes())
            keys = max(keys, metric(port, "sprawl_dedup_keys"))
        report, used = load.result(), server.cpu().since(before)
        assert metric(port, "sprawl_duplicates_total") == 0, "the keys are not distinct"
        return {
            "per_s": report["rate"],
            "rejections": report["refused"],
            "cpu_us_each": (used.user_s + used.system_s) / report["total"] * 1e6,
            "memory_bytes": memory_bytes,
            "keys": keys,
            "published": report["total"],
            "lookups": metric(port, "sprawl_dedup_lookups_total"),
        }


def compare_keys(folder: Path, seconds: float) -> dict[str, float]:
    """Measure single publishes without keys and with them."""
    plain = publish_singly(folder / "plain", seconds / 6)
    keyed = publish_singly(folder / "keyed", seconds, "--key", "order-")
    extra_bytes = keyed["memory_bytes"] - plain["memory_bytes"]
    return keyed | {
        "value": keyed["per_s"] / plain["per_s"],
        "bytes_per_key": extra_bytes / keyed["published"],
        "bytes_per_live_key": extra_bytes / keyed["keys"],
        "plain_per_s": plain["per_s"],
        "plain_cpu_us_each": plain["cpu_us_each"],
        "seconds": seconds,
    }


def python_rates(port: int, interval_s: float) -> list[float]:
    """Return the rate of one Python producer in each interval."""

    async def run() -> list[float]:
        rates = []
        async with Client([f"http://127.0.0.1:{port}"]) as client, client.producer() as producer:
            publish = partial(producer.publish_nowait, "t", PAYLOAD)
            for _ in range(INTERVALS):
                began_s = time.perf_counter()
                count = await repeat(interval_s, publish, producer.flush)
                rates.append(count / (time.perf_counter() - began_s))
        return rates

    return uvloop.run(run())


def js_rates(port: int, interval_s: float) -> list[float]:
    """Return the rate of one JavaScript producer in each interval."""
    command = ["node", *map(str, (JS_PRODUCER, port, INTERVALS, interval_s))]
    timeout_s = INTERVALS * interval_s + SLACK_S
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, check=False)
    if done.returncode:
        raise Missing(f"the producer failed; is clients/js built?\n{done.stderr[-2000:]}")
    rates: list[float] = json.loads(done.stdout)
    return rates


def sustain(
    folder: Path, seconds: float, produce: Callable[[int, float], list[float]]
) -> dict[str, float]:
    """Run a producer, and compare its last interval with its first."""
    with node(folder, MEMORY_BYTES_DEFAULT) as (_, port):
        config = {"retention": {"bytes": 1 << 30}}
        httpx.put(f"http://127.0.0.1:{port}/v1/topics/t", json=config).raise_for_status()
        rates = produce(port, seconds / INTERVALS)
        return {
            "value": rates[-1] / rates[0],
            "first_per_s": rates[0],
            "last_per_s": rates[-1],
            "lowest_per_s": min(rates),
            "rejections": metric(port, "sprawl_dedup_rejections_total"),
            "seconds": seconds,
        }


def figures(seconds: float) -> dict[str, Benchmark]:
    """Return the rows, each of which runs for ``seconds``."""
    title = "producer, last minute relative to the first"
    produce = partial(sustain, seconds=seconds)
    return {
        "keys": (
            "single publishes with idempotency keys, relative to those without",
            "ratio",
            partial(compare_keys, seconds=seconds),
        ),
        "producer-python": (f"Python {title}", "ratio", partial(produce, produce=python_rates)),
        "producer-js": (f"JavaScript {title}", "ratio", partial(produce, produce=js_rates)),
    }


def main() -> int:
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--minutes", type=float, default=12)
    options, words = parser.parse_known_args()
    return run_benchmarks(
        "bench.keys", bench.keys.__doc__ or "", figures(options.minutes * 60), words
    )


if __name__ == "__main__":
    raise SystemExit(main())
