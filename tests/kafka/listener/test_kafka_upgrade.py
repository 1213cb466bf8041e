"""The API versions of a cluster that is being upgraded."""

import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from tests.compat.cases import RELEASES
from tests.support.kafka.nodes import KafkaNodes, connect
from tests.support.kafka.wire import FETCH, PRODUCE
from tests.support.polling import until
from tests.support.programs.child_process import ROOT


def max_versions(node):
    with connect(node) as wire:
        found = {one.api_key: one.max_version for one in wire.call(18, 3, {}).api_keys}
    return found[PRODUCE], found[FETCH]


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.needs("older-revision")
def test_topic_ids_are_not_required_while_a_member_runs_0_2_0(tmp_path):
    command = [str(ROOT / "scripts/older.sh"), RELEASES["0.2.0"]]
    with closing(KafkaNodes(tmp_path, None)) as nodes:
        old = nodes.make("old")
        old.root = Path(subprocess.check_output(command, text=True).strip())
        old.start()
        new = nodes.make("new", old)
        new.start()
        until(lambda: max_versions(new) == (12, 12))
        old.stop()
        old.root = ROOT
        old.start()
        until(lambda: max_versions(new) == (13, 18))
