"""Fault test harness for a cluster with one network namespace per node.

Each node has its own clients, which can reach it during any partition. ``check_history`` audits the files
of a majority, then reads every partition through every node, and again without its leader. A
history fails if a slot changed leader but its publishes show only one epoch.
"""

import random
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import httpx

from sprawl._native import topic_id_parse
from tests.faults.administration import CHANGES
from tests.faults.administrators import Administrators
from tests.faults.checker import EPOCHS, Report, check
from tests.faults.faults import Partition, Shape
from tests.faults.harness import FORM, note_result
from tests.faults.history import History, Publish, now, read_records
from tests.faults.resumption import pauses_s
from tests.faults.workload import Plan, Workload
from tests.support.cloud.queries import moved_offsets, settings_of
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until
from tests.support.storage.files import Ranges, held_offsets
from tests.support.system.command import run
from tests.support.system.namespaces import Network, Space

LEVEL: Final = "quorum-disk"
# Allows for elections and restarts on a busy machine.
_PATIENCE_S: Final = 180
# Pace the clients to leave CPU for background work on a two-core machine.
_PACE_S: Final = 0.02
# Clients retry when a partitioned node does not respond.
_ANSWER_S: Final = 20
_NAMES: Final = ("one", "two", "three", "four", "five", "six", "seven")
_REPLICAS_COUNT: Final = 3
# Interval, concurrency and timeout for probing a node that should reject publishes.
_ASK_S: Final = 0.1
_ASKED_MAX: Final = 40
_TAKEN_S: Final = 3
# A rejection slower than this first waited for a connection or a leader.
_HELD_S: Final = 0.9
# Guaranteed bounds for rejecting after quorum loss and resuming after one fault (G11, G12).
REFUSES_S: Final = 2
RESUMES_S: Final = 5
ASIDE: Final = "aside"
_AGES: Final = ("SPRAWL_STORAGE_MEMORY_TO_DISK_AGE", "SPRAWL_STORAGE_DISK_TO_CLOUD_AGE")
_DEATHS: Final = ("was declared dead", "is connected but does not respond to gossip")
_TRANSFERRING: Final = ("transferring", "transferring-fast-janitor")
Cuts = Sequence[tuple[NodeProcess, Sequence[NodeProcess]]]


class Cluster:
    """The cluster; use it as a context manager."""

    def __init__(
        self,
        folder: Path,
        directories: Sequence[Path],
        seed: int,
        program: str = "sprawl",
        planted: str = "",
    ) -> None:
        self.seed: Final = seed
        self.program: Final = program
        self.draw: Final = random.Random(seed)
        self.history: Final = History(folder / "history.jsonl")
        self._network: Final = Network(len(directories))
        names = _NAMES[: len(directories)]
        self.spaces: Final[dict[str, Space]] = dict(zip(names, self._network.spaces, strict=True))
        self.nodes: Final[list[NodeProcess]] = []
        for name, directory in zip(names, directories, strict=True):
            self.nodes.append(self._make(folder, name, directory, program, planted))
        # Members that are not expected to store slots.
        self.decommissioned: Final[set[NodeProcess]] = set()
        self._workloads: Final[dict[str, Workload]] = {}
        self._administrators: Administrators | None = None
        self._topic_ids: Final[dict[str, int]] = {}
        # Slots of the workload's partitions.
        self._places: Final[dict[tuple[str, int], int]] = {}
        # Each of those slots with the nodes that led it throughout a wait for acks.
        self._led: Final[set[tuple[int, str]]] = set()
        # Creating a client costs more than a request. Keep-alive is off because nodes get killed.
        self._http: Final = httpx.Client(timeout=60, headers={"Connection": "close"})
        # Seconds until rejection for each node passed to ``time_refusals``.
        self.refusals_s: Final[list[float]] = []
        self._objects: Path | None = None
        # Messages in the bucket after the nodes were killed.
        self.moved_count = 0

    def _make(
        self, folder: Path, name: str, directory: Path, program: str, planted: str
    ) -> NodeProcess:
        settings = {"SPRAWL_NODE_ID": name, "SPRAWL_CLUSTER_SECRET": "of the tests of faults"}
        if self.nodes:
            first = self.nodes[0]
            settings["SPRAWL_CLUSTER_SEEDS"] = f"{first.address}:{first.bind_port}"
        space = self.spaces[name]
        node = NodeProcess(
            directory, folder / f"{name}.log", settings, program, planted, space.address
        )
        node.run_by = space.command
        return node

    def add_bucket(self, objects: Path) -> None:
        """Make the nodes upload to this folder as early as possible. Call before ``begin``."""
        self._objects = objects
        at_once = dict.fromkeys(_AGES, "0")
        for node in self.nodes:
            node.settings.update(settings_of(objects) | at_once)

    def begin(
        self, nodes: Sequence[NodeProcess] = (), *, spreads_leaders: bool = True, **plan: Any
    ) -> None:
        """Start these nodes or all, wait until leadership is spread, and start all clients."""
        self.start_all(nodes)
        if spreads_leaders and self.program not in _TRANSFERRING:
            until_settled(nodes or self.nodes)
        chosen = Plan(
            **{"level": LEVEL, "producers": 2, "pace_s": _PACE_S, "answer_s": _ANSWER_S, **plan},
            repeats=True,
        )
        for number, node in enumerate(self.nodes):
            # The checker supports only single-member groups.
            own = replace(chosen, group=chosen.group and f"{chosen.group}-{node.name}")
            self._workloads[node.name] = Workload(
                node.port, self.history, own, number, node.address
            )
        self._make_topics(chosen)
        for workload in self._workloads.values():
            workload.start()

    def administer(self) -> None:
        """Start admin clients on all nodes and include their operations in the check."""
        nodes = [(self.spaces[node.name], node.port) for node in self.nodes]
        slots = sorted(self._places.values())
        self._administrators = Administrators(nodes, self.history, self.seed, ASIDE, slots)

    def others(self, node: NodeProcess) -> list[NodeProcess]:
        """Return all nodes except this one."""
        return [other for other in self.nodes if other is not node]

    def coordinator(self) -> NodeProcess:
        """Wait for a live leader of slot 0 and return it."""
        found: list[NodeProcess] = []

        def is_led() -> bool:
            alive = [node for node in self.nodes if node.is_running()]
            leaders = {rows[0]["leader"] for node in alive if (rows := self._slots(node))}
            found[:] = [node for node in alive if node.node_id in leaders]
            return bool(found)

        self.wait_until(is_led)
        return found[0]

    def raft_leader(self) -> NodeProcess:
        """Return the Raft leader once all nodes agree on it."""
        named: set[str | None] = set()

        def is_agreed() -> bool:
            named.clear()
            named.update(self._http.get(f"{n.url}/v1/cluster").json()["leader"] for n in self.nodes)
            return len(named) == 1 and None not in named

        self.wait_until(is_agreed)
        return next(node for node in self.nodes if node.node_id in named)

    def leader(self) -> NodeProcess:
        """Wait for a leader of one of the workload's slots and return it."""
        found: set[tuple[int, str]] = set()

        def is_led() -> bool:
            found.update(self._leaders(self.coordinator()))
            return bool(found)

        self.wait_until(is_led)
        return next(node for node in self.nodes if node.node_id == min(found)[1])

    def leaders(self, observer: NodeProcess | None = None) -> list[NodeProcess]:
        """Wait until all of the workload's slots have leaders, and return those nodes."""
        found: dict[int, str] = {}

        def are_led() -> bool:
            found.update(self._leaders(observer or self.coordinator()))
            return found.keys() == set(self._places.values())

        self.wait_until(are_led)
        return [node for node in self.nodes if node.node_id in found.values()]

    def can_publish(self, nodes: Sequence[NodeProcess]) -> bool:
        """Return True if these nodes have a Raft quorum and a majority of a workload slot."""
        names = {node.node_id for node in nodes}
        members = httpx.get(f"{nodes[0].url}/v1/cluster", timeout=60).json()["members"]
        voters = {member["node_id"] for member in members if member["voter"]}
        return 2 * len(voters & names) > len(voters) and any(
            len(names.intersection(row["replicas"])) > _REPLICAS_COUNT // 2
            for row in self._slots(nodes[0])
            if any(row["start"] <= slot < row["end"] for slot in self._places.values())
        )

    def wait_for(self, count: int, nodes: Iterable[NodeProcess] | None = None) -> None:
        """Wait until each node has acknowledged ``count`` more publishes."""
        chosen = list(nodes or self.nodes)
        led = self._leaders(chosen[0])
        workloads = [self._workloads[node.name] for node in chosen]
        goals = [workload.acked_count + count for workload in workloads]
        for workload, goal in zip(workloads, goals, strict=True):
            workload.wait_until(lambda: workload.acked_count >= goal, _PATIENCE_S)  # noqa: B023 # it has run before the next
        self._led.update(led & self._leaders(chosen[0]))

    def wait_until_refused(
        self, node: NodeProcess, *, is_alone: bool = False, watched_s: float = 0
    ) -> float:
        """Return the seconds until the node rejects publishes to a topic outside the history.

        With ``is_alone``, the node has no majority for any slot and must acknowledge nothing.
        Probing lasts at least ``watched_s``. A rejection does not count if the node accepts or
        stalls a later publish within that period.
        """
        url = f"{node.url}/v1/topics/{ASIDE}/messages"
        began_s = time.monotonic()
        asked_s = 0.0
        asked: list[tuple[float, Future[float | None]]] = []
        with ThreadPoolExecutor(_ASKED_MAX) as threads:

            def refused_s() -> float | None:
                try:
                    answer = self._http.post(url, content=b"", timeout=_TAKEN_S)
                except httpx.TimeoutException:
                    # The publish was accepted and is waiting for replicas.
                    return None
                assert not (is_alone and answer.is_success), f"{node.name} is alone: {answer.text}"
                return time.monotonic() - began_s if answer.status_code == 503 else None

            def ask() -> bool:
                nonlocal asked_s
                if time.monotonic() - asked_s > _ASK_S:
                    asked_s = time.monotonic()
                    asked.append((asked_s - began_s, threads.submit(refused_s)))
                return any(
                    at_s >= watched_s and answer.done() and answer.result()
                    for at_s, answer in asked
                )

            self.wait_until(ask)
        responses = [(at_s, answer.result()) for at_s, answer in asked]
        taken = [at_s for at_s, after_s in responses if not after_s or after_s - at_s > _HELD_S]
        taken_s = max((at_s for at_s in taken if at_s < watched_s), default=-1)
        return min(after_s for at_s, after_s in responses if after_s and at_s > taken_s)

    def time_refusals(
        self, nodes: Sequence[NodeProcess], *, is_alone: bool = False, watched_s: float = 0
    ) -> None:
        """Record how long each node takes to reject publishes after losing its majority."""
        with ThreadPoolExecutor(len(nodes)) as threads:
            wait = partial(self.wait_until_refused, is_alone=is_alone, watched_s=watched_s)
            self.refusals_s.extend(threads.map(wait, nodes))

    def pauses_s(self) -> list[float]:
        """Return the longest pause of any partition for each fault so far."""
        return pauses_s(read_records(self.history.path))

    def start_all(self, nodes: Sequence[NodeProcess] = ()) -> None:
        """Start all stopped nodes, then wait until all are ready replicas, which needs a majority."""
        chosen = nodes or self.nodes
        for node in chosen:
            if not node.is_running():
                node.spawn()
        self.wait_until(lambda: all(node.is_ready() for node in chosen))
        storing = [node for node in chosen if node not in self.decommissioned]
        self.wait_until(lambda: all(self._is_replica(node) for node in storing))

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition holds."""
        until(condition, timeout_s=_PATIENCE_S)

    def deaths(self) -> list[str]:
        """Return the log lines in which a node declared a peer dead."""
        written = "".join(node.log.read_text() for node in self.nodes)
        return [line for line in written.splitlines() if any(death in line for death in _DEATHS)]

    def judge(self, row: str, title: str, count: int, **more: object) -> Report:
        """Assert that the history is valid and record its stats."""
        report = self.check_history()
        assert report.is_good, report.lines()
        self.note(row, title, report, times=count, **more, lost=0)
        return report

    def note(self, row: str, title: str, report: Report, **figures: object) -> None:
        """Record the stats for a row of the fault matrix."""
        if self.program in _TRANSFERRING:
            row, title = f"{row}-slots", f"{title}, while slots change their leaders"
        named = {name.replace("_", " "): figure for name, figure in figures.items()}
        named["acknowledged"] = report.figures[f"acknowledged at {LEVEL}"]
        for name in ("acknowledged when sent again", "of these stored before", EPOCHS):
            named[name] = report.figures[name]
        if self._administrators is not None:
            named[CHANGES] = report.figures[CHANGES]
        if self.refusals_s:
            named["refuses after s"] = round(max(self.refusals_s), 2)
        named["longest gap s"] = round(report.longest_gap_s, 1)
        note_result(row, title, self.seed, named)

    def rest(self) -> None:
        """Stop the clients."""
        if self._administrators is not None:
            self._administrators.stop()
        for workload in self._workloads.values():
            workload.stop()

    def check_history(
        self,
        corrupt: Callable[[], None] | None = None,
        copies: int = 2,
        *,
        kills_leaders: bool = True,
    ) -> Report:
        """Stop the clients, restart the nodes, read everything and check the history.

        ``corrupt`` modifies files while the nodes are down. Reported corruption gaps are then
        allowed. Every acknowledged message must be on at least ``copies`` disks. With
        ``kills_leaders``, everything is read again without each leader.
        """
        self.rest()
        for node in self.nodes:
            node.kill()
        self._audit(copies)
        if corrupt is not None:
            corrupt()
        self.start_all()
        acked = {
            (record.topic, record.partition, record.offset)
            for record in read_records(self.history.path)
            if isinstance(record, Publish) and record.outcome == "ok" and not record.ttl_s
        }
        for node in self.nodes:
            self._final_read(node, acked)
        for (topic, partition), slot in self._places.items():
            self._workloads[_NAMES[0]].read_epochs(topic, partition, slot, _PATIENCE_S)
        # Reading from the next leader checks a second replica.
        for leader in self.leaders() if kills_leaders else ():
            self.start_all()
            leader.kill()
            for node in self.others(leader):
                self._final_read(node, acked)
        if self._administrators is not None:
            self._administrators.final_read(self.others(leader)[0].url, _PATIENCE_S)
        report = check(read_records(self.history.path), allows_corruption=corrupt is not None)
        assert self._administrators is None or report.figures[CHANGES], "nothing was changed"
        has_failed_over = len(self._led) > len({slot for slot, _ in self._led})
        if has_failed_over and report.figures[EPOCHS] < 2:
            report.add("no-epoch", "all slots", f"one epoch each, and led by {sorted(self._led)}")
        print("\n".join(report.lines()))  # noqa: T201
        return report

    def _final_read(self, node: NodeProcess, acked: set[tuple[str, int, int]]) -> None:
        # A slot can be briefly leaderless.
        missing = sorted(self._workloads[node.name].final_read(_PATIENCE_S, acked))
        # The checker merges all final reads, so one complete replica would hide the others.
        assert not missing, f"lost-write: {node.name} omits {len(missing)}, such as {missing[:5]}"

    def _make_topics(self, plan: Plan) -> None:
        made = {"partitions": plan.partitions, "durability": LEVEL}
        for topic in {ASIDE, *(topic for topic, _ in plan.all_partitions())}:
            url = f"{self.nodes[0].url}/v1/topics/{topic}"
            # A slot can be briefly leaderless.
            self.wait_until(lambda: httpx.put(url, json=made, timeout=60).status_code != 503)  # noqa: B023 # it has run before the next
            self.wait_until(lambda: self._knows(topic, httpx.get(url, timeout=60)))  # noqa: B023 # as above
        group = {"topics": sorted({topic for topic, _ in plan.all_partitions()})}
        for name in filter(None, (workload.plan.group for workload in self._workloads.values())):
            url = f"{self.nodes[0].url}/consumer-groups/{name}"
            self.wait_until(lambda: httpx.put(url, json=group, timeout=60).is_success)  # noqa: B023 # as above

    def _knows(self, topic: str, answer: httpx.Response) -> bool:
        if answer.status_code == 503:
            return False
        found = answer.json()
        self._topic_ids[topic] = topic_id_parse(found["topic_id"]) or 0
        if topic != ASIDE:
            for partition in found["partitions"]:
                self._places[topic, partition["partition"]] = partition["slot"]
        return True

    def _audit(self, copies: int) -> None:
        """Record the offsets held by ``copies`` disks or by the bucket."""
        held = [held_offsets(node.directory / "log") for node in self.nodes]
        if self._objects is not None:
            moved = moved_offsets(self._objects)
            self.moved_count = sum(end - first for of in moved.values() for first, end in of)
            # The bucket counts as two replicas.
            held += [moved, moved]
        ended = now()
        audit = {"op": "audit", "t_inv": ended, "t_ret": ended, "level": LEVEL}
        for topic, number in self._workloads[_NAMES[0]].plan.all_partitions():
            place = self._topic_ids[topic], number
            ranges = held_by(copies, [one.get(place, []) for one in held])
            self.history.write(audit | {"topic": topic, "partition": number, "ranges": ranges})

    def _is_replica(self, node: NodeProcess) -> bool:
        """Return True if the node sees every slot fully replicated and has assignments itself."""
        rows = [row["replicas"] for row in self._slots(node)]
        is_whole = all(len(replicas) == min(_REPLICAS_COUNT, len(self.nodes)) for replicas in rows)
        return is_whole and any(node.node_id in replicas for replicas in rows)

    def _leaders(self, node: NodeProcess) -> set[tuple[int, str]]:
        """Return the workload's slots with their leaders, as this node sees them."""
        return {
            (slot, row["leader"])
            for row in self._slots(node)
            for slot in self._places.values()
            if row["start"] <= slot < row["end"] and row["leader"]
        }

    def _slots(self, node: NodeProcess) -> list[dict[str, Any]]:
        """Return the node's slot table, or nothing while it restarts."""
        try:
            answer = self._http.get(f"{node.url}/v1/slots")
        except httpx.TransportError:
            return []
        if answer.status_code == 503 and answer.json()["code"] == "draining":
            return []
        rows: list[dict[str, Any]] = answer.raise_for_status().json()["slots"]
        return rows

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if self._administrators is not None:
                self._administrators.abandon()
            for workload in self._workloads.values():
                workload.abandon()
        finally:
            for node in self.nodes:
                node.close()
            self._http.close()
            self._network.close()
            self.history.close()


def decommission(node: NodeProcess, option: str) -> None:
    """Run ``sprawlctl cluster decommission`` on the node, because only local clients may."""
    command = [*node.run_by, sys.executable, "-m", "sprawl.cli.ctl", "cluster", "decommission"]
    run(*command, option, f"--nodes=http://127.0.0.1:{node.port}", node.node_id)


def assert_in_time(times_s: Sequence[float], bound_s: float) -> None:
    """Bound every sample in long mode, which runs alone.

    Short mode shares the CPUs with other tests, so it allows the median three times as long.
    """
    assert times_s, "nothing was timed"
    print(f"within {bound_s} s: {[round(time_s, 2) for time_s in times_s]}")  # noqa: T201
    judged_s = max(times_s) if FORM == "long" else statistics.median_low(times_s) / 3
    # The ``test`` mode takes a single sample, which is not meaningful.
    assert FORM == "test" or judged_s <= bound_s, times_s


def held_by(copies: int, replicas: Iterable[Ranges]) -> Ranges:
    """Return the offset ranges held by at least ``copies`` distinct replicas."""
    counts: Counter[int] = Counter()
    for ranges in replicas:
        counts.update({offset for first, end in ranges for offset in range(first, end)})
    found: Ranges = []
    for offset in sorted(offset for offset, count in counts.items() if count >= copies):
        if found and found[-1][1] == offset:
            found[-1] = (found[-1][0], offset + 1)
        else:
            found.append((offset, offset + 1))
    return found


@contextmanager
def partitioned(cluster: Cluster, cuts: Cuts, shape: Shape = "silence") -> Iterator[None]:
    """Partition each node from the peers listed with it."""
    with ExitStack() as stack:
        for node, others in cuts:
            spaces = [cluster.spaces[other.name] for other in others]
            fault = Partition(cluster.history, shape, spaces)
            stack.enter_context(fault.active(cluster.spaces[node.name]))
        yield
