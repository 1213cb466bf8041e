"""Row N6: rolling upgrade and rollback under load."""

import subprocess
from collections.abc import Callable
from pathlib import Path

import httpx
import pytest

from tests.faults.cluster import ASIDE, Cluster
from tests.faults.harness import FORM, per_form
from tests.faults.node import NodeProcess
from tests.needs import OLDER

pytestmark = [pytest.mark.fault, pytest.mark.timeout(3_600), pytest.mark.needs("namespaces")]

_ACKS = 20
_ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.N6
def test_rolling_upgrade_to_a_future_version_and_back(tmp_path: Path, seed: int) -> None:
    def change(node: NodeProcess, is_new: bool) -> None:
        node.program = "following" if is_new else "sprawl"

    with _cluster(tmp_path, seed, "sprawl") as cluster:
        cluster.begin()
        rounds = per_form(1, 1, 20)
        _go_and_come_back(cluster, change, rounds)
        title = "three nodes get another version one after another, and go back"
        report = cluster.judge("N6-sprawl", title, 6 * rounds)
    # The shorter modes share the machine with other runs.
    assert FORM != "long" or report.longest_gap_s <= 1


@pytest.mark.N6
@pytest.mark.skipif(FORM != "long", reason="make faults")
@pytest.mark.needs("older-revision")
def test_upgrade_from_an_older_revision_and_roll_back(tmp_path: Path, seed: int) -> None:
    command = [str(_ROOT / "scripts/older.sh"), OLDER]
    built = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True)
    roots = Path(built.stdout.strip()), _ROOT

    def change(node: NodeProcess, is_new: bool) -> None:
        node.root = roots[is_new]

    with _cluster(tmp_path, seed, "sprawl") as cluster:
        for node in cluster.nodes:
            change(node, False)
        cluster.begin(group="readers")
        _go_and_come_back(cluster, change, rounds=2, kills=True)
        title = f"three nodes of revision {OLDER} get this one, one after another, and go back"
        cluster.judge("N6-older", title, 12)


@pytest.mark.N6
def test_a_version_below_the_cluster_feature_level_is_rejected(tmp_path: Path, seed: int) -> None:
    """Using `quorum` prevents rollback: the old version exits with an error and changes nothing."""
    with _cluster(tmp_path, seed, "sprawl") as cluster:
        cluster.begin()
        cluster.wait_until(lambda: _reached(cluster.nodes[0]) == "quorum")
        node = cluster.nodes[2]
        assert node.stop() == 0
        node.program = "former"
        node.spawn()
        assert node.wait(60) == 1
        assert "feature level 3, but the node supports only 2" in node.log.read_text()
        node.program = "sprawl"
        cluster.start_all()
        cluster.wait_for(_ACKS)
        title = "a node of the version before, once the cluster does what that cannot: refused"
        cluster.judge("N6-refused", title, 1)


def _reached(node: NodeProcess) -> str:
    """Publish at `quorum` outside the history and return the level reached."""
    url, asked = f"{node.url}/v1/topics/{ASIDE}/messages", {"Sprawl-Durability": "quorum"}
    return httpx.post(url, content=b"", headers=asked, timeout=60).headers["Sprawl-Durability"]


def _cluster(folder: Path, seed: int, program: str) -> Cluster:
    return Cluster(folder, [folder / name for name in ("one", "two", "three")], seed, program)


def _go_and_come_back(
    cluster: Cluster,
    change: Callable[[NodeProcess, bool], None],
    rounds: int,
    *,
    kills: bool = False,
) -> None:
    """Change versions and roll back. With ``kills``, also kill the leader after each change."""
    for is_new in (True, False) * rounds:
        for node in cluster.nodes:
            cluster.wait_for(_ACKS)
            assert node.stop() == 0
            change(node, is_new)
            cluster.start_all([node])
            if kills:
                coordinator = cluster.coordinator()
                coordinator.kill()
                cluster.wait_for(_ACKS, cluster.others(coordinator))
                cluster.start_all([coordinator])
            cluster.wait_until_agreed()
    cluster.wait_for(_ACKS)
    refusals = (
        "message between replicas",
        "invalid replication message",
        "request type",
        "no version",
        "Traceback",
    )
    for node in cluster.nodes:
        lines = node.log.read_text().splitlines()
        assert not [line for line in lines if any(refusal in line for refusal in refusals)]
