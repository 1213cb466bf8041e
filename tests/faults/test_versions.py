"""Row N6: a rolling upgrade of an unfinalized cluster is refused, and a full stop completes it."""

from pathlib import Path

import pytest

from tests.compat.builds import release, with_release
from tests.compat.old_logs import file_contents
from tests.compat.versions import CURRENT, PREVIOUS
from tests.faults.cluster import Cluster
from tests.support.nodes.process import StartFailed

__all__ = ["release"]

pytestmark = [pytest.mark.fault, pytest.mark.timeout(3_600), pytest.mark.needs("namespaces")]

_ACKS = 20
_ADVICE = "stop all nodes and start them all with this version"


@pytest.mark.N6
@pytest.mark.long
@pytest.mark.needs("older-revision")
@with_release(PREVIOUS)
@pytest.mark.parametrize("program", ["sprawl"])
def test_mixed_versions_reject_each_other_and_keep_their_data(
    release: Path, cluster: Cluster
) -> None:
    for node in cluster.nodes:
        node.root, node.program = release, "unfinalized"
    cluster.begin(spreads_leaders=False, group="readers")
    cluster.wait_for(_ACKS)
    upgraded = cluster.draw.choice(cluster.nodes)
    released = cluster.others(upgraded)
    assert upgraded.stop() == 0
    before = file_contents(upgraded.directory)

    upgraded.root, upgraded.program = CURRENT, "sprawl"
    with pytest.raises(StartFailed, match=_ADVICE):
        upgraded.start()
    assert file_contents(upgraded.directory) == before
    cluster.wait_for(_ACKS, released)

    for node in released:
        assert node.stop() == 0
        node.root, node.program = CURRENT, "sprawl"
    cluster.start_all()
    cluster.wait_for(_ACKS)
    cluster.judge("N6", f"one of three unfinalized nodes of {PREVIOUS} is upgraded, then all", 1)
    assert not [node.name for node in cluster.nodes if "Traceback" in node.log.read_text()]
