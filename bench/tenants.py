"""Measure fair delivery and rate limits per tenant: ``python -m bench.tenants``.

- ``first-task``: one tenant has 20,000 Celery tasks queued for a worker with two processes. ``value``
  is the time until another tenant's task starts, and ``tasks_ahead`` the tasks that start before it.
- ``rate``: three workers serve 20 tenants at two tasks a second. ``value`` is the fewest calls of a
  tenant in ten seconds while it has a backlog, and ``most`` the most.
- ``throttled-keys``: the node's CPU time per delivery while 50,000 other keys are throttled, relative
  to that without them. ``idle_cpu_percent`` is its load while a pull waits for those keys.
- ``overrides``: the node's CPU time per delivery with a limit per key and 10,000 overrides, relative to
  that with only ``fair``. ``change_us`` is its CPU time to change one override.
"""

import io
import json
import time
from contextlib import ExitStack, closing, redirect_stdout
from functools import partial
from pathlib import Path

import httpx
import psutil

from bench.runner import Benchmark, Comparison, run_benchmarks
from sprawl.client.sync import Client
from tests.celery_transport.brokers import RedisBroker
from tests.celery_transport.deployment import Deployment, broker_url
from tests.celery_transport.tenants import SETTINGS, run_limited_tenants, window_counts
from tests.support.nodes.cluster import Nodes
from tests.support.polling import until

QUEUE = "celery.queue.celery"
BACKLOG = 20_000
THROTTLED_KEYS = 50_000
OVERRIDES = 10_000
ROUNDS = 10
PAGE = 500


def first_task(folder: Path, *, is_sprawl: bool) -> dict[str, float]:
    """Time a tenant's first task behind the backlog of another."""
    with ExitStack() as stack:
        stack.enter_context(redirect_stdout(io.StringIO()))  # The workers' logs.
        if is_sprawl:
            node = stack.enter_context(closing(Nodes(folder))).start("n0")
            url = broker_url([node])
        else:
            stack.callback((redis := RedisBroker(folder)).kill)
            redis.raise_limit()
            url = redis.url
        deployment = stack.enter_context(Deployment(folder, url, result_backend=None))
        for _ in range(BACKLOG):
            deployment.send("record", "large", MessageGroupId="large")
        if is_sprawl:
            stack.enter_context(Client(node.url)).subscriptions().edit(QUEUE, fair=True)
        deployment.start_worker()
        until(deployment.runs)
        count, began_s = len(deployment.runs()), time.monotonic()
        deployment.send("record", "small", MessageGroupId="small")
        until(lambda: "small" in deployment.runs(), timeout_s=900, interval_s=0.02)
        elapsed_s = time.monotonic() - began_s
        return {"value": elapsed_s, "tasks_ahead": deployment.runs().index("small") - count}


def rate(folder: Path) -> dict[str, float]:
    """Count the calls of each tenant in every period of ten seconds."""
    with redirect_stdout(io.StringIO()), closing(Nodes(folder)) as nodes:
        node = nodes.start("n0")
        with Deployment(folder, broker_url([node]), **SETTINGS) as app, Client(node.url) as client:
            calls = run_limited_tenants(app, client, QUEUE)
    # A tenant's last calls are retries, which it has to wait for.
    counts = [count for one in calls.values() for count in window_counts(sorted(one)[:-2])]
    return {"value": min(counts), "most": max(counts)}


def _publish(http: httpx.Client, topic: str, keys: list[str]) -> None:
    lines = "".join(json.dumps({"key": key, "payload": "x"}) + "\n" for key in keys)
    headers = {"Content-Type": "application/x-ndjson"}
    http.post(f"/v1/topics/{topic}/messages", content=lines, headers=headers).raise_for_status()


def _consume(http: httpx.Client, name: str, count: int, pull_size: int) -> None:
    while count:
        body = {"max": min(count, pull_size), "wait_s": 10}
        messages = http.post(f"/v1/subscriptions/{name}:pull", json=body).json()["messages"]
        assert messages, f"{count} messages are missing"
        ack_ids = [message["ack_id"] for message in messages]
        http.post(f"/v1/subscriptions/{name}:ack", json={"ack_ids": ack_ids}).raise_for_status()
        count -= len(messages)


def throttled_keys(folder: Path) -> dict[str, float]:
    """Compare two subscriptions of one node, of which one has many throttled keys."""
    config = {"from": "earliest", "order": "none", "fair": True, "max_rate_per_key": 0.001}
    with closing(Nodes(folder)) as nodes:
        node = nodes.start("n0")
        process = psutil.Process(node.pid)

        def cpu_s() -> float:
            return sum(process.cpu_times()[:2])

        with httpx.Client(base_url=node.url, timeout=60) as http:
            used_s = dict.fromkeys(("plain", "throttled"), 0.0)
            for name in used_s:
                http.put(f"/v1/subscriptions/{name}", json={"topics": [name], **config})
            for first in range(0, THROTTLED_KEYS, PAGE):
                _publish(http, "throttled", [f"old-{first + at}" for at in range(PAGE)] * 2)
            _consume(http, "throttled", THROTTLED_KEYS, 1_000)
            http.post("/v1/subscriptions/throttled:pull", json={"wait_s": 2})
            began_s = cpu_s()
            http.post("/v1/subscriptions/throttled:pull", json={"wait_s": 5})
            idle_s = cpu_s() - began_s
            for number in range(ROUNDS):
                for name in used_s:
                    _publish(http, name, [f"new-{number}-{at}" for at in range(PAGE)])
                    began_s = cpu_s()
                    _consume(http, name, PAGE, 5)
                    used_s[name] += cpu_s() - began_s
    return {
        "value": used_s["throttled"] / used_s["plain"],
        "cpu_us": used_s["throttled"] / (ROUNDS * PAGE) * 1e6,
        "idle_cpu_percent": idle_s / 5 * 100,
    }


def overrides(folder: Path) -> dict[str, float]:
    """Compare two fair subscriptions of one node, of which one has a limit and many overrides."""
    with closing(Nodes(folder)) as nodes:
        node = nodes.start("n0")
        process = psutil.Process(node.pid)

        def cpu_s() -> float:
            return sum(process.cpu_times()[:2])

        with httpx.Client(base_url=node.url, timeout=60) as http:
            used_s = dict.fromkeys(("plain", "limited"), 0.0)
            for limit, name in enumerate(used_s):
                config = {"order": "none", "fair": True, "max_in_flight_per_key": limit}
                http.put(f"/v1/subscriptions/{name}", json={"topics": [name], **config})
            began_s = cpu_s()
            for number in range(OVERRIDES):
                body = {"key": f"tenant-{number}", "max_in_flight": 2}
                http.patch("/v1/subscriptions/limited/keys", json=body).raise_for_status()
            change_s = (cpu_s() - began_s) / OVERRIDES
            for number in range(ROUNDS):
                keys = [f"tenant-{(number * PAGE + at) // 5}" for at in range(PAGE)]
                for name in used_s:
                    _publish(http, name, keys)
                    began_s = cpu_s()
                    _consume(http, name, PAGE, 5)
                    used_s[name] += cpu_s() - began_s
    return {"value": used_s["limited"] / used_s["plain"], "change_us": change_s * 1e6}


FIGURES: dict[str, Benchmark | Comparison] = {
    "first-task": (
        "a tenant's first task behind 20,000 of another",
        "s",
        {
            "sprawl": partial(first_task, is_sprawl=True),
            "redis": partial(first_task, is_sprawl=False),
        },
    ),
    "rate": ("a tenant's calls in ten seconds at a rate of 2", "calls", rate),
    "throttled-keys": ("CPU time per delivery with 50,000 throttled keys", "ratio", throttled_keys),
    "overrides": ("CPU time per delivery with 10,000 overrides", "ratio", overrides),
}

if __name__ == "__main__":
    TITLE = "Measure fair delivery and rate limits per tenant."
    raise SystemExit(run_benchmarks("bench.tenants", TITLE, FIGURES, uses_load_generator=False))
