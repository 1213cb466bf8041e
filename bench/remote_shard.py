"""Measure pull overhead when a subscription's owner does not lead the partition.

Run with ``python -m bench.cluster subscription-part``. Two subscriptions to one topic are drained
alternately, each on its owner. One owner leads the partition (``own``); the other uses RPC
(``asked``). Both keys are in messages/s. ``own_ms`` and ``asked_ms`` time a single-message pull
that also acks the previous message. All nodes and the client share two cores. A lost message
invalidates the run.
"""

import http.client
import json
import time
from contextlib import closing
from itertools import count
from pathlib import Path
from statistics import median

from bench.failover import FAILOVER_TIMEOUT_S, send_request, slots, three
from sprawl._native import slot_of

TOPIC = "jobs"
ROUNDS = 5
PAGE = 100
# Pulls per round for each page size.
PULLS = 200
LINE = json.dumps({"payload": "x" * 100}) + "\n"


def cost(folder: Path) -> dict[str, float]:
    """Compare pull throughput from a remote and from a local shard."""
    with three(folder) as nodes:
        fill(nodes["one"].port, ROUNDS * PULLS * (PAGE + 1))
        table = slots(nodes["one"])
        leaders = [row["leader"] for row in table for _ in range(row["start"], row["end"])]
        own = leaders[slot_of(TOPIC, 0)]
        names = map("work{}".format, count())
        remote_name = next(name for name in names if leaders[slot_of(name, 0)] != own)
        ports = {name: nodes[leaders[slot_of(name, 0)]].port for name in (TOPIC, remote_name)}
        config = json.dumps({"topics": [TOPIC], "from": "earliest", "order": "none"})
        for name, port in ports.items():
            status, response_body = send_request(
                port, "PUT", f"/v1/subscriptions/{name}", config, timeout_s=FAILOVER_TIMEOUT_S
            )
            assert status == 201, response_body
        took_s: dict[tuple[str, int], list[float]] = {}
        for at in range(ROUNDS):
            for name in ports if at % 2 else reversed(ports):
                for page in (PAGE, 1):
                    took_s.setdefault((name, page), []).append(drain(ports[name], name, page))
        assert slots(nodes["one"]) == table, "the slot table changed during the run"
    pull_s = {key: median(found) / PULLS for key, found in took_s.items()}
    return {
        "value": pull_s[TOPIC, PAGE] / pull_s[remote_name, PAGE],
        "own": PAGE / pull_s[TOPIC, PAGE],
        "asked": PAGE / pull_s[remote_name, PAGE],
        "own_ms": pull_s[TOPIC, 1] * 1e3,
        "asked_ms": pull_s[remote_name, 1] * 1e3,
    }


def fill(port: int, messages: int) -> None:
    """Publish ``messages`` messages in batches of 1,000."""
    headers = {"Content-Type": "application/x-ndjson"}
    with closing(
        http.client.HTTPConnection("127.0.0.1", port, timeout=FAILOVER_TIMEOUT_S)
    ) as connection:
        for _ in range(messages // 1_000):
            connection.request("POST", f"/v1/topics/{TOPIC}/messages", LINE * 1_000, headers)
            response = connection.getresponse()
            response_body = response.read()
            assert response.status in {200, 201}, response_body


def drain(port: int, name: str, page: int) -> float:
    """Return the seconds needed to pull ``PULLS`` pages, acking each with the next pull."""
    with closing(
        http.client.HTTPConnection("127.0.0.1", port, timeout=FAILOVER_TIMEOUT_S)
    ) as connection:

        def call(verb: str, **body: object) -> list[str]:
            connection.request("POST", f"/v1/subscriptions/{name}:{verb}", json.dumps(body))
            response = json.load(connection.getresponse())
            assert set(response["results"]) <= {"ok"}, response
            return [message["ack_id"] for message in response.get("messages", ())]

        ack_ids: list[str] = []
        left = PULLS * page
        began_s = time.perf_counter()
        while left:
            ack_ids = call(
                "pull", max=min(page, left), ack_ids=ack_ids, wait_s=FAILOVER_TIMEOUT_S / 2
            )
            assert ack_ids, f"{left} messages are missing"
            left -= len(ack_ids)
        call("ack", ack_ids=ack_ids)
        return time.perf_counter() - began_s
