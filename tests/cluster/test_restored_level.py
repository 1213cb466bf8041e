"""A restored cluster is not a new one, even if it has no topics."""

import pytest

from sprawl.features import AUTOMATIC_LEVEL_MAX
from sprawl.node.data.identity import read_identity
from tests.support.api.backups import create_backup, restore_and_start


@pytest.mark.long
def test_a_restored_cluster_without_topics_keeps_its_levels(nodes, tmp_path):
    old = nodes.make("old")
    old.program = "unfinalized"
    old.start()
    create_backup(old, tmp_path / "backup")
    restored = restore_and_start(nodes.make("restored"), tmp_path / "backup", "--take-over")
    for node in (restored, nodes.start("second", restored)):
        identity = read_identity(node.directory)
        assert identity.feature_level == identity.created_level == AUTOMATIC_LEVEL_MAX
