"""Row N6: an attempted rolling upgrade from the release, completed by restarting all nodes."""

import shutil
from pathlib import Path

import pytest

from sprawl.clock import SystemClock
from sprawl.upgrade.lmdb_log.importer import import_log
from tests.compat.builds import release, with_release
from tests.faults.cluster import Cluster
from tests.support.needs import OLDER
from tests.support.storage.files import held_offsets

__all__ = ["release"]

pytestmark = [pytest.mark.fault, pytest.mark.timeout(3_600), pytest.mark.needs("namespaces")]

_ACKS = 20
_ROOT = Path(__file__).resolve().parents[2]
_REJECTION = "no version of the link protocol in common"
_ADVICE = "stop all nodes, upgrade the older ones, then start them all"


@pytest.mark.N6
@pytest.mark.long
@pytest.mark.needs("older-revision")
@with_release("0.1.0")
@pytest.mark.parametrize("program", ["sprawl"])
def test_mixed_versions_reject_each_other_and_keep_their_data(
    release: Path, cluster: Cluster, tmp_path: Path
) -> None:
    for node in cluster.nodes:
        node.root = release
    cluster.begin(spreads_leaders=False, group="readers")
    cluster.wait_for(_ACKS)
    upgraded = cluster.draw.choice(cluster.nodes)
    released = cluster.others(upgraded)
    assert upgraded.stop() == 0
    copy = Path(shutil.copytree(upgraded.directory / "log", tmp_path / "copy" / "log"))
    import_log(copy, SystemClock())
    before = held_offsets(copy)

    upgraded.root = _ROOT
    upgraded.start("/metrics")
    cluster.wait_until(lambda: all(_REJECTION in node.log.read_text() for node in cluster.nodes))
    assert _ADVICE in upgraded.log.read_text()
    cluster.wait_for(_ACKS, released)
    cluster.wait_until_refused(upgraded, is_alone=True)
    assert not upgraded.is_ready()

    for node in (upgraded, *released):
        assert node.stop() == 0
        node.root = _ROOT
    assert before and held_offsets(upgraded.directory / "log") == before
    cluster.start_all()
    cluster.wait_for(_ACKS)
    cluster.judge("N6", f"one of three nodes of revision {OLDER} is upgraded, then all", 1)
    assert not [node.name for node in cluster.nodes if "Traceback" in node.log.read_text()]
