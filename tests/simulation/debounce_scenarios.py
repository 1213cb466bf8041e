"""Scripted and random runs of publishes that replace a waiting job."""

import random
import time
from collections import defaultdict
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from typing import Any, Final

from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes

_TOPIC: Final = "/v1/topics/jobs"


class _Jobs:
    """A topic with the subscriptions ``a`` and ``b``."""

    def __init__(self, nodes: SimulatedNodes, node_count: int, **b_options: object) -> None:
        self.deployment: Final = Deployment(nodes, node_count, None, 0)
        self.call: Final = self.deployment.call
        self._request_ids: Final = count()
        self.call("PUT", _TOPIC, {})
        config = {"topics": ["jobs"], "from": "earliest", "lease_s": 600, "retry": [20]}
        self.call("PUT", "/v1/subscriptions/a", config)
        self.call("PUT", "/v1/subscriptions/b", config | b_options)

    def headers(self, job: str, delay_s: float, **more: str) -> dict[str, str]:
        return {
            "Idempotency-Key": job,
            "Sprawl-On-Duplicate": "replace",
            "Sprawl-Request-Id": str(next(self._request_ids)),
            "Sprawl-Delay": str(delay_s),
        } | {f"Sprawl-{name.replace('_', '-')}": value for name, value in more.items()}

    def send(self, payload: str, headers: dict[str, str]) -> dict[str, Any]:
        receipt: dict[str, Any] = self.call(
            "POST", f"{_TOPIC}/messages", content=payload, headers=headers
        )
        return receipt

    def replace(self, payload: str, delay_s: float, **more: str) -> dict[str, Any]:
        return self.send(payload, self.headers("doc", delay_s, **more))

    def pull(self, name: str, wait_s: float = 0) -> list[dict[str, Any]]:
        body = {"max": 100, "wait_s": wait_s}
        # With an id, a pull responds only once its leases are stored.
        path, headers = f"/v1/subscriptions/{name}:pull", {"Pull-Id": str(next(self._request_ids))}
        return list(self.call("POST", path, body, headers=headers)["messages"])

    def expect(self, name: str, payloads: list[str], wait_s: float = 5) -> list[dict[str, Any]]:
        leased = self.pull(name, wait_s)
        found = [one["payload"] for one in leased]
        assert found == payloads, f"subscription {name} gets {found} instead of {payloads}"
        return leased

    def respond(self, name: str, verb: str, leased: list[dict[str, Any]]) -> None:
        if leased:
            body = {"ack_ids": [one["ack_id"] for one in leased]}
            self.call("POST", f"/v1/subscriptions/{name}:{verb}", body)

    def leader(self) -> Any:
        if not self.deployment.is_cluster:
            return self.deployment.nodes[0]
        name = self.call("GET", _TOPIC)["partitions"][0]["leader"]
        return next(node for node in self.deployment.nodes if node.name == name)

    def crash_leader(self) -> None:
        """Kill the partition's leader. Another node takes over, or a lone node restarts."""
        self.deployment.start_stopped()
        self.deployment.stop(self.leader(), is_graceful=False)
        if not self.deployment.is_cluster:
            self.deployment.start_stopped()

    def check_drained(self) -> None:
        for name in "ab":
            self.expect(name, [], wait_s=2)
            stats = self.call("GET", f"/v1/subscriptions/{name}")
            assert (stats["backlog"], stats["lost"]) == (0, 0), stats


def replacement_survives_a_crash(nodes: SimulatedNodes, _: Path, node_count: int) -> None:
    """After a crash, a replaced job does not run, and the retry of its publish stores nothing."""
    jobs = _Jobs(nodes, node_count)
    first = jobs.headers("doc", 60)
    receipt = jobs.send("1", first)
    jobs.expect("a", [], wait_s=0)
    jobs.replace("2", 0)
    jobs.replace("3", 1)
    jobs.crash_leader()
    repeated = jobs.send("1", first)
    assert (repeated["id"], repeated["duplicate"]) == (receipt["id"], True)
    time.sleep(70)
    for name in "ab":
        jobs.respond(name, "ack", jobs.expect(name, ["3"]))
    jobs.check_drained()


def replacement_waits_for_a_started_job(nodes: SimulatedNodes, _: Path, node_count: int) -> None:
    """One job waits behind a started one, also after a crash. A failure is then not retried."""
    jobs = _Jobs(nodes, node_count)
    jobs.replace("1", 0)
    time.sleep(1)
    running = jobs.expect("a", ["1"])
    time.sleep(2)
    for payload in "234":
        jobs.replace(payload, 0.5)
    jobs.expect("a", [])
    jobs.respond("b", "ack", jobs.expect("b", ["4"]))
    jobs.crash_leader()
    jobs.send("other", jobs.headers("other", 0))
    jobs.respond("b", "ack", jobs.expect("b", ["other"]))
    jobs.respond("a", "ack", jobs.expect("a", ["other"]))
    jobs.expect("a", [])
    jobs.respond("a", "nack", running)
    jobs.respond("a", "ack", jobs.expect("a", ["4"], wait_s=2))
    jobs.check_drained()


def max_delay_bounds_the_wait(nodes: SimulatedNodes, _: Path, node_count: int) -> None:
    """Steady replacements run once per bound, also in a slower subscription and after a crash."""
    jobs = _Jobs(nodes, node_count)
    started_s = time.monotonic()
    runs_s = {"a": [started_s], "b": [started_s]}
    for number in range(140):
        jobs.replace(str(number), 25, Max_Delay="30")
        if number == 4:
            jobs.crash_leader()
        # This consumer pulls only just after a publish, and `a` has started each due job by then.
        for name, wait_s in ("b", 0), ("a", 1):
            if leased := jobs.pull(name, wait_s):
                runs_s[name].append(time.monotonic())
                jobs.respond(name, "ack", leased)
    for name, times_s in runs_s.items():
        waits_s = [later - earlier for earlier, later in pairwise(times_s)]
        assert len(waits_s) >= 4, f"subscription {name} ran after {waits_s}"
        assert all(28 < wait_s < 33 for wait_s in waits_s), f"{name} ran after {waits_s}"


def truncated_replacement_keeps_its_job(
    nodes: SimulatedNodes, _: Path, is_replacement: bool = True
) -> None:
    """A replacement that only a deposed leader had neither removes the job nor changes its id."""
    jobs = _Jobs(nodes, 3)
    deployment = jobs.deployment
    first = jobs.headers("doc", 3_600)
    if not is_replacement:
        first = {name: first[name] for name in ("Idempotency-Key", "Sprawl-Delay")}
    receipt = jobs.send("1", first)
    leader = jobs.leader()
    deployment.isolate(leader)
    deployment.try_once(
        "POST", f"{_TOPIC}/messages", leader, 3, content="lost", headers=jobs.headers("doc", 1)
    )
    jobs.expect("a", [], wait_s=8)
    deployment.start_stopped()
    assert jobs.call("GET", "/v1/subscriptions/a")["backlog"] == 1
    for _attempt in range(20):
        if jobs.leader() is leader:
            break
        deployment.start_stopped()
        deployment.stop(jobs.leader(), is_graceful=True)
    assert jobs.leader() is leader
    if not is_replacement:
        assert jobs.send("1", first)["id"] == receipt["id"]
    jobs.replace("2", 1)
    for name in "ab":
        jobs.respond(name, "ack", jobs.expect(name, ["2"]))
    jobs.check_drained()


def random_replacements_keep_their_order(
    nodes: SimulatedNodes, _: Path, node_count: int, seed: int = 0
) -> None:
    """Under crashes and retries, a job's payloads run in order and alone, and the last one runs."""
    chance = random.Random(seed)
    jobs = _Jobs(nodes, node_count, fair=True, order="none", max_attempts=0, lease_s=40)
    sent: list[tuple[str, dict[str, str]]] = []
    newest: dict[str, int] = {}
    ran: dict[tuple[str, str], int] = defaultdict(int)
    acked: dict[tuple[str, str], int] = {}
    running: dict[tuple[str, str], dict[str, Any]] = {}

    def pull(name: str, wait_s: float) -> int:
        leased = jobs.pull(name, wait_s)
        for message in leased:
            job, number = message["original_idempotency_key"], int(message["payload"])
            assert number >= ran[name, job], f"{name} ran {number} after {ran[name, job]}"
            # The leases of `b` are short enough to expire.
            assert name == "b" or (name, job) not in running, f"{job} runs twice at once"
            ran[name, job], running[name, job] = number, message
        return len(leased)

    def finish(name: str, job: str, verb: str) -> None:
        message = running.pop((name, job))
        jobs.respond(name, verb, [message])
        if verb == "ack":
            acked[name, job] = int(message["payload"])

    for number in range(1, 600 if node_count == 1 else 200):
        step = chance.random()
        if step < 0.45:
            job = chance.choice(["plain", "keyed", "bounded"])
            more = {"keyed": {"Key": "k"}, "bounded": {"Max_Delay": "4"}}.get(job, {})
            sent.append((str(number), jobs.headers(job, chance.choice([0, 0, 1, 3, 10]), **more)))
            jobs.send(*sent[-1])
            newest[job] = number
        elif step < 0.5 and sent:
            assert jobs.send(*chance.choice(sent[-10:]))["duplicate"]
        elif step < 0.72:
            pull(chance.choice("ab"), chance.choice([0, 1]))
        elif step < 0.92 and running:
            finish(*chance.choice(sorted(running)), chance.choice(["ack", "ack", "nack"]))
        elif step < 0.98:
            time.sleep(chance.choice([0.1, 2, 5]))
        elif node_count > 1 and chance.random() < 0.5:
            jobs.deployment.start_stopped()
            jobs.deployment.kill_later(jobs.leader(), chance.randrange(1, 60))
        else:
            jobs.crash_leader()
    jobs.deployment.start_stopped()
    while running or pull("a", 22) + pull("b", 22):
        finish(*next(iter(running)), "ack")
    assert acked == {(name, job): number for name in "ab" for job, number in newest.items()}
    jobs.check_drained()


DEBOUNCE_SCENARIOS: Final = {
    "truncated_replacement_keeps_its_job": truncated_replacement_keeps_its_job,
    "truncated_replacement_keeps_an_ordinary_job": partial(
        truncated_replacement_keeps_its_job, is_replacement=False
    ),
} | {
    f"{scenario.__name__}_on_{node_count}": partial(scenario, node_count=node_count)
    for scenario in (
        replacement_survives_a_crash,
        replacement_waits_for_a_started_job,
        max_delay_bounds_the_wait,
        random_replacements_keep_their_order,
    )
    for node_count in (1, 4)
}
