"""The cleanup of reader tables after a test run."""

import pytest

from sprawl.log.store.reader_table import MEMORY, TABLE_NAME
from tests.support.nodes.process import NodeProcess
from tests.support.system import shared_memory


@pytest.mark.medium
def test_table_is_removed_only_after_its_node_is_killed(tmp_path):
    with NodeProcess(tmp_path / "data", tmp_path / "log") as node:
        node.start()
        table = (node.directory / "log" / TABLE_NAME).resolve()
        assert (table in shared_memory.list_tables()) == MEMORY.is_dir()
        shared_memory.remove_unused([table])
        assert table.exists()
        node.kill()
        shared_memory.remove_unused([table])
        assert not table.exists()
