"""A request that waits does not keep its body in memory."""

import json
from contextlib import ExitStack

import psutil
import pytest

from sprawl.limits import FORWARDED_BYTES_MAX, REPLY_WAIT_S_MAX
from tests.support.api.calls import call
from tests.support.api.raw_http import Wire, exchange, next_response, request
from tests.support.nodes.sharded import leader_first, start_sharded

COUNT, BODY_BYTES = 100, 1_000_000
PULL = "/v1/subscriptions/jobs:pull"
ACKS = {"ack_ids": ["x" * 128] * 7_000}
# This header keeps a pull off the fast path.
SLOW = {"Connection": "close"}
WAITS = {
    "pull": (PULL, {}, {}),
    "pull-with-acks": (PULL, ACKS, {}),
    "slow-pull": (PULL, {}, SLOW),
    "slow-pull-with-acks": (PULL, ACKS, SLOW),
    "stream": (PULL, {}, {"Accept": "application/x-ndjson"}),
    "reply": ("/v1/topics/jobs/replies:receive", {"secret": "s" * 16}, {}),
}


@pytest.mark.long
@pytest.mark.no_failover
@pytest.mark.parametrize(
    ("size", "kind"), [*((1, kind) for kind in WAITS), (4, "pull"), (4, "reply")]
)
def test_padded_requests_wait_without_their_bodies(nodes, size, kind):
    path, fields, headers = WAITS[kind]
    body = json.dumps(fields | {"wait_s": REPLY_WAIT_S_MAX}).encode().ljust(BODY_BYTES)
    for number in range(size):
        node = nodes.make(f"n{number}", *nodes.all[:1])
        node.may_fork = False
        node.start()
    cluster = leader_first(nodes.all, "jobs") if size > 1 else nodes.all
    leader, entry = psutil.Process(cluster[0].pid), cluster[-1]
    call(entry, "PUT", "subscriptions/jobs", topics=["jobs"])
    before = leader.memory_info().rss
    with ExitStack() as stack:
        probe, wires = stack.enter_context(Wire(entry.port)), []
        for _ in range(COUNT):
            wires.append(wire := stack.enter_context(Wire(entry.port)))
            # A shutdown closes a connection that the node has not started to read.
            assert exchange(wire, request("POST", PULL, b"{}")).status == 200
            assert wire.send(request("POST", path, body, **headers))
            # An equally large request paces the client, so that few bodies are incomplete at once.
            assert exchange(probe, request("POST", PULL, b"{}".ljust(BODY_BYTES))).status == 200
        assert leader.memory_info().rss - before < COUNT * BODY_BYTES / 2
        if size == 1:
            # A shutdown ends the waits early.
            assert entry.stop() == 0
        assert {next_response(wire).status for wire in wires} == {200}


@pytest.mark.long
@pytest.mark.no_failover
@pytest.mark.parametrize(("fields", "statuses"), [({}, {200}), (ACKS, {200, 429})])
def test_forwarded_pulls_do_not_exhaust_the_forwarding_budget(nodes, fields, statuses):
    entry = leader_first(start_sharded(nodes, 4), "jobs")[-1]
    call(entry, "PUT", "subscriptions/jobs", topics=["jobs"])
    body = json.dumps(fields | {"wait_s": 60, "max": 1}).encode().ljust(BODY_BYTES)
    count = FORWARDED_BYTES_MAX // BODY_BYTES + 20
    with ExitStack() as stack:
        probe, wires = stack.enter_context(Wire(entry.port)), []
        for _ in range(count):
            wires.append(wire := stack.enter_context(Wire(entry.port)))
            assert wire.send(request("POST", PULL.replace(":", "%3A"), body))
            assert exchange(probe, request("POST", PULL, b"{}".ljust(BODY_BYTES))).status == 200
        for _ in wires:
            assert exchange(probe, request("POST", "/v1/topics/jobs/messages", b"x")).status == 201
        assert {next_response(wire).status for wire in wires} == statuses
