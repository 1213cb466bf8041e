"""Rows K2, P2, P3, N1, N4 and N5: crashes, partitions, pauses, removals and power failures.

Three real nodes run in separate network namespaces. Every test runs both with default leader
spreading and with continuous leadership transfers.
"""

import itertools
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import httpx
import pytest

from tests.faults.checker import check
from tests.faults.cluster import ASIDE, LEVEL, REFUSES_S, RESUMES_S, Cluster, assert_in_time
from tests.faults.faults import (
    DiskFull,
    HangingDisk,
    Kill9,
    Partition,
    Pause,
    PowerCut,
    Removal,
    Shape,
)
from tests.faults.harness import FORM, note_result, per_form
from tests.faults.history import Epochs, read_records
from tests.faults.planted import REPLICAS_BUGS
from tests.support.nodes.process import NodeProcess
from tests.support.system.volume import Volume

pytestmark = [pytest.mark.fault, pytest.mark.timeout(3_600), pytest.mark.needs("namespaces")]

_SHAPES: Final[tuple[Shape, ...]] = ("silence", "refusal", "mute", "deaf")
# Acks required from each available node between fault steps.
_ACKS: Final = 20
_STAGGER_S: Final = 0.2
_EPOCH_MAX: Final = (1 << 31) - 1


def misses_majority(node: NodeProcess) -> bool:
    """Return True if the node reports quorum loss rather than just a missing leader."""
    response = httpx.post(f"{node.url}/v1/topics/{ASIDE}/messages", timeout=60)
    return bool(response.json().get("code") == "no_quorum")


def cut_off(cluster: Cluster, nodes_count: int, rounds: int = 1) -> None:
    """Partition nodes one at a time, then check the history."""
    cluster.begin()
    cluster.administer()
    shapes = cluster.draw.sample(_SHAPES, len(_SHAPES))
    # Twelve rounds cover every node with every partition type.
    cuts = list(zip(cluster.nodes * len(shapes), shapes * len(cluster.nodes), strict=True))
    cuts = cuts[:nodes_count] * rounds
    for node, shape in cuts:
        cluster.wait_for(_ACKS)
        others = cluster.others(node)
        cut = Partition(cluster.history, shape, [cluster.spaces[other.name] for other in others])
        with cut.active(cluster.spaces[node.name]):
            cluster.time_refusals([node], is_alone=True)
            cluster.wait_for(_ACKS, others)
            # Its slots now have other leaders with a later epoch.
            cluster.wait_until_refused(node, is_alone=True)
            cluster.wait_until(partial(misses_majority, node))
            assert not node.is_ready()
            stale = httpx.get(f"{node.url}/v1/topics/faults-0/messages", timeout=60)
            assert stale.status_code == 503, f"{node.name} is alone: {stale.text[:200]}"
    cluster.wait_for(_ACKS)
    title = "one node of three cut off from the others"
    cluster.judge("N1", title, len(cuts))
    assert_in_time(cluster.refusals_s, REFUSES_S)
    assert_in_time(cluster.pauses_s(), RESUMES_S)


@pytest.mark.N1
def test_partitioning_any_one_node_keeps_the_cluster_available(cluster: Cluster) -> None:
    cut_off(cluster, per_form(1, 3, 12), per_form(1, 1, 10))


@pytest.mark.N1
@pytest.mark.skipif(FORM != "long", reason="make faults")
def test_a_deposed_leader_that_cannot_send_keeps_rejecting(
    cluster: Cluster,
) -> None:
    cluster.begin()
    count = 100
    for _ in range(count):
        cluster.wait_for(_ACKS)
        node = cluster.raft_leader()
        others = [cluster.spaces[other.name] for other in cluster.others(node)]
        with Partition(cluster.history, "mute", others).active(cluster.spaces[node.name]):
            after_s = cluster.wait_until_refused(node, is_alone=True, watched_s=REFUSES_S + 1)
            cluster.refusals_s.append(after_s)
    cluster.wait_for(_ACKS)
    cluster.judge("N1-mute", "the leader of three hears the others, and is not heard", count)
    assert_in_time(cluster.refusals_s, REFUSES_S)


@pytest.mark.N1
@pytest.mark.skipif(FORM != "long", reason="make faults")
@pytest.mark.parametrize("bug", REPLICAS_BUGS)
def test_an_injected_replication_bug_is_detected(tmp_path: Path, seed: int, bug: str) -> None:
    directories = [tmp_path / name for name in ("one", "two", "three")]
    # Either messages are lost, or acks stop once the replicas diverge.
    says = r"lost-|inconsistent|not-linearizable|overstated|is alone|not in \d+ s"
    with (
        Cluster(tmp_path, directories, seed, "planted", bug) as cluster,
        pytest.raises(AssertionError, match=says),
    ):
        cut_off(cluster, 12)


@pytest.mark.N1
@pytest.mark.skipif(FORM == "test", reason="a longer form")
def test_the_cluster_survives_a_partition_between_two_of_three_nodes(cluster: Cluster) -> None:
    cluster.begin()
    count = per_form(0, 1, 60)
    for _ in range(count):
        cluster.wait_for(_ACKS)
        one, other, third = cluster.draw.sample(cluster.nodes, 3)
        cut = Partition(cluster.history, "silence", [cluster.spaces[other.name]])
        with cut.active(cluster.spaces[one.name]):
            cluster.wait_for(_ACKS, [third])
        for _ in range(3):
            with cut.active(cluster.spaces[one.name]):
                # Flap the link once a second.
                time.sleep(1)
            time.sleep(1)
    cluster.wait_for(_ACKS)
    cluster.judge("N1-pairs", "two nodes of three cut off from each other", count)


@pytest.mark.N1
def test_both_nodes_of_a_partitioned_pair_reject_publishes(tmp_path: Path, seed: int) -> None:
    with Cluster(tmp_path, [tmp_path / "one", tmp_path / "two"], seed) as pair:
        pair.start_all()
        one, other = pair.nodes
        count = per_form(1, 2, 40)
        for shape in itertools.islice(itertools.cycle(_SHAPES), count):
            pair.wait_until(lambda: all(map(is_taken_by_both, pair.nodes)))
            cut = Partition(pair.history, shape, [pair.spaces[other.name]])
            with cut.active(pair.spaces[one.name]):
                pair.time_refusals(pair.nodes, is_alone=True)
    figures = {"times": count, "refuses after s": round(max(pair.refusals_s), 2)}
    note_result("N1-two", "a cluster of two cut apart", seed, figures)
    assert_in_time(pair.refusals_s, REFUSES_S)


def is_taken_by_both(node: NodeProcess) -> bool:
    """Return True if a publish is acknowledged after reaching both nodes."""
    response = httpx.post(f"{node.url}/v1/topics/{ASIDE}/messages", content=b"", timeout=60)
    return response.headers.get("Sprawl-Durability") == LEVEL


@pytest.mark.K2
def test_leaders_and_whole_clusters_are_killed(cluster: Cluster) -> None:
    cluster.begin()
    cluster.administer()
    count = per_form(1, 3, 50)
    for number in range(count):
        cluster.wait_for(cluster.draw.randint(1, 2 * _ACKS))
        leader = cluster.coordinator() if number % 2 else cluster.leader()
        with Kill9(cluster.history).active(leader):
            cluster.wait_for(_ACKS, cluster.others(leader))
            cluster.start_all()
        cluster.wait_for(cluster.draw.randint(1, 2 * _ACKS))
        at_once(cluster, lambda node: Kill9(cluster.history).start(node))
        cluster.start_all()
    cluster.wait_for(_ACKS)
    cluster.judge("K2", "kill -9 of the leader, then of all three nodes", 2 * count)
    # Killing all nodes does not count as a single fault.
    assert_in_time(cluster.pauses_s()[:: 1 + len(cluster.nodes)], RESUMES_S)


def at_once(cluster: Cluster, do: Callable[[NodeProcess], None]) -> None:
    """Apply an action to all nodes concurrently."""
    with ThreadPoolExecutor(len(cluster.nodes)) as threads:
        list(threads.map(do, cluster.nodes))


@contextmanager
def on_volumes(
    folder: Path, seed: int, program: str = "sprawl"
) -> Iterator[tuple[Cluster, dict[str, Volume]]]:
    """Three nodes with a file system each."""
    with ExitStack() as stack:
        volumes = {
            name: stack.enter_context(Volume(folder / f"disk-{name}", 64 << 20))
            for name in ("one", "two", "three")
        }
        directories = [volume.path / "data" for volume in volumes.values()]
        yield stack.enter_context(Cluster(folder, directories, seed, program)), volumes


def cut_all_power(cluster: Cluster, volumes: Mapping[str, Volume]) -> None:
    """Cut power to all nodes in quick succession."""

    def cut_power(node: NodeProcess) -> None:
        # Randomize when this node loses power.
        time.sleep(cluster.draw.uniform(0, _STAGGER_S))
        PowerCut(cluster.history, volumes[node.name]).start(node)

    at_once(cluster, cut_power)


def publish_at_quorum(node: NodeProcess, name: str, answered: list[str]) -> None:
    """Publish to a topic outside the history until the node dies."""
    url, asked = f"{node.url}/v1/topics/{ASIDE}/messages", {"Sprawl-Durability": "quorum"}
    with httpx.Client(headers=asked, timeout=60) as http, suppress(httpx.TransportError):
        for payload in (f"{name}-{number}" for number in itertools.count()):
            response = http.post(url, content=payload)
            if response.headers.get("Sprawl-Durability") == "quorum":
                answered.append(payload)


def read_aside(cluster: Cluster) -> set[str]:
    """Return the payloads of the topic outside the history."""
    found, place = set[str](), "earliest"

    def is_read() -> bool:
        nonlocal place
        url = f"{cluster.coordinator().url}/v1/topics/{ASIDE}/messages?from={place}&limit=1000"
        if (response := httpx.get(url, timeout=60)).status_code == 503:
            return False
        page = response.json()
        found.update(message["payload"] for message in page["messages"])
        place = f"cursor:{page['cursor']}"
        return bool(page["up_to_date"])

    cluster.wait_until(is_read)
    return found


@pytest.mark.P2
@pytest.mark.needs("power-cut")
def test_all_nodes_lose_their_power(tmp_path: Path, seed: int, program: str) -> None:
    """Messages acknowledged at `quorum` may be lost here, and are counted."""
    with on_volumes(tmp_path, seed, program) as (cluster, volumes), ThreadPoolExecutor() as threads:
        cluster.begin()
        count, hasty = per_form(1, 1, 50), list[str]()
        for number in range(count):
            goal = len(hasty) + _ACKS
            client = threads.submit(publish_at_quorum, cluster.coordinator(), str(number), hasty)
            try:
                cluster.wait_until(lambda goal=goal: len(hasty) >= goal)
                cluster.wait_for(cluster.draw.randint(1, 2 * _ACKS))
            finally:
                cut_all_power(cluster, volumes)
            client.result()
            # Two nodes resume before the third reports its log position.
            last = cluster.draw.choice(cluster.nodes)
            cluster.start_all(cluster.others(last))
            cluster.wait_for(_ACKS, cluster.others(last))
            cluster.start_all()
        cluster.wait_for(_ACKS)
        figures = {"at quorum": len(hasty), "of these gone": len(set(hasty) - read_aside(cluster))}
        cluster.judge("P2", "power failure of three nodes within 200 ms", count, **figures)


@pytest.mark.P3
@pytest.mark.needs("power-cut")
@pytest.mark.skipif(FORM != "long", reason="make faults")
def test_pauses_during_recovery_from_a_power_failure_lose_nothing(
    tmp_path: Path, seed: int, program: str
) -> None:
    """Pause the former leader as it restarts, then one of the nodes that continued without it."""
    with on_volumes(tmp_path, seed, program) as (cluster, volumes):
        cluster.begin()
        count = 25
        for _ in range(count):
            cluster.wait_for(cluster.draw.randint(1, 2 * _ACKS))
            leader = cluster.leader()
            others = cluster.others(leader)
            cut_all_power(cluster, volumes)
            for node in others:
                node.spawn()
            leader.start("/metrics")
            # Randomize the pause to fall before or during the first election.
            time.sleep(cluster.draw.uniform(0, 1))
            first, second = Pause(cluster.history), Pause(cluster.history)
            with first.active(leader):
                cluster.wait_for(_ACKS, others)
                late = cluster.draw.choice(others)
                with second.active(late):
                    first.stop()
                    cluster.wait_for(_ACKS, cluster.others(late))
        cluster.wait_for(_ACKS)
        cluster.judge("P3", "power failure of three nodes, and pauses during recovery", count)


@pytest.mark.D1
@pytest.mark.D2
@pytest.mark.needs("power-cut")
@pytest.mark.parametrize("kind", [DiskFull, HangingDisk], ids=["full", "hangs"])
def test_leadership_moves_when_the_leader_cannot_write(
    tmp_path: Path, seed: int, kind: type[DiskFull | HangingDisk]
) -> None:
    with on_volumes(tmp_path, seed) as (cluster, volumes):
        # Requests blocked on the disk time out after 15 s. Waiting that long would hide the
        # failover.
        cluster.begin(answer_s=1)
        count = per_form(1, 2, 20)
        for _ in range(count):
            cluster.wait_for(_ACKS)
            leader = cluster.leader()
            with kind(cluster.history).active(volumes[leader.name]):
                cluster.wait_for(_ACKS, cluster.others(leader))
        cluster.wait_for(_ACKS)
        row, what = ("D1", "is full") if kind is DiskFull else ("D2", "hangs")
        cluster.judge(f"{row}-leader", f"the disk of the leader {what}", count)
        assert_in_time(cluster.pauses_s(), RESUMES_S)


@pytest.mark.D1
@pytest.mark.needs("power-cut")
def test_leadership_moves_when_the_leader_disk_fills_gradually(tmp_path: Path, seed: int) -> None:
    """The leader rejects publishes at 95% usage, so no write ever fails."""
    with Volume(tmp_path / "disk-one", 64 << 20) as volume:
        directories = [volume.path / "data", tmp_path / "two", tmp_path / "three"]
        with Cluster(tmp_path, directories, seed) as cluster:
            cluster.begin(body_bytes=8_192)
            leader = cluster.nodes[0]
            with DiskFull(cluster.history, leave_bytes=12 << 20).active(volume):
                cluster.wait_until(
                    lambda: leader not in {cluster.coordinator(), *cluster.leaders()}
                )
                cluster.wait_for(_ACKS)
            cluster.judge("D1-filling", "the disk of the leader fills gradually", 1)


@pytest.mark.N5
def test_a_paused_leader_truncates_unreplicated_entries(cluster: Cluster) -> None:
    cluster.begin()
    count = per_form(1, 2, 50)
    for _ in range(count):
        cluster.wait_for(_ACKS)
        leader = cluster.leader()
        with Pause(cluster.history).active(leader):
            cluster.wait_for(_ACKS, cluster.others(leader))
        # Its clients send requests immediately, while it may still consider itself leader.
    cluster.wait_for(_ACKS)
    cluster.judge("N5", "the leader is paused until failover", count)
    assert_in_time(cluster.pauses_s(), RESUMES_S)
    assert "stale-epoch" in findings_with_epochs_reversed(cluster)


def findings_with_epochs_reversed(cluster: Cluster) -> set[str]:
    """Check the history as if each leader had responded after its successor."""
    records = list(read_records(cluster.history.path))
    for record in records:
        if isinstance(record, Epochs):
            record.runs = [(first, end, _EPOCH_MAX - epoch) for first, end, epoch in record.runs]
    return set(check(records).counts)


@pytest.mark.N4
def test_members_are_removed_and_rejoin_empty(cluster: Cluster) -> None:
    cluster.begin()
    count = per_form(1, 2, 30)
    for number in range(count):
        cluster.wait_for(_ACKS)
        # Alternate between the leader and a follower.
        gone = (
            cluster.coordinator() if number % 2 == 0 else cluster.others(cluster.coordinator())[0]
        )
        others = cluster.others(gone)
        Removal(cluster.history, by=others[0]).start(gone)
        cluster.wait_for(_ACKS, others)
        shutil.rmtree(gone.directory)
        gone.settings["SPRAWL_CLUSTER_SEEDS"] = f"{others[0].address}:{others[0].bind_port}"
        cluster.start_all()
    cluster.wait_for(_ACKS)
    cluster.judge("N4", "a node removed, and added with an empty disk", count)
    assert_in_time(cluster.pauses_s(), RESUMES_S)
