"""With a cloud tier, the maximum compaction lag uploads and compacts records without a request."""

from pathlib import Path

import pytest

from tests.support.api.calls import call, store
from tests.support.api.compaction import read, start, write
from tests.support.cloud.queries import settings_of
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import leader_first, until_settled
from tests.support.polling import until


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 3])
def test_overdue_records_are_uploaded_and_compacted(
    nodes: Nodes, tmp_path: Path, count: int
) -> None:
    settings = settings_of(tmp_path / "objects") | {"COMPACTION_INTERVAL_S": "0.2"}
    cluster: list[NodeProcess] = []
    for name in "abc"[:count]:
        cluster.append(start(nodes, name, *cluster[:1], **settings))
    if count > 1:
        until_settled(cluster)
    call(cluster[0], "PUT", "topics/plain", partitions=8)
    call(cluster[0], "PUT", "topics/t", compaction=True, kafka={"max_compaction_lag_s": 1})
    leader = leader_first(cluster, "t")[0] if count > 1 else cluster[0]
    for number in range(16):
        store(leader, "plain", str(number))
    write(leader, "t", "a=1", "b=1", "a=2")
    until(lambda: read(leader, "t") == [(1, "b", "1"), (2, "a", "2")])
