"""The API versions of a cluster that is being upgraded."""

from contextlib import closing

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.compat.builds import release, with_release
from tests.support.kafka.nodes import KafkaNodes, connect, kafka_port
from tests.support.kafka.transactions import Transactor
from tests.support.kafka.wire import FETCH, PRODUCE
from tests.support.polling import until
from tests.support.programs.child_process import ROOT

__all__ = ["release"]


def max_versions(node):
    with connect(node) as wire:
        found = {one.api_key: one.max_version for one in wire.call(18, 3, {}).api_keys}
    return found[PRODUCE], found[FETCH]


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.needs("older-revision")
@with_release("0.2.0")
def test_topic_ids_and_transactions_are_off_while_a_member_runs_0_2_0(release, tmp_path):
    with closing(KafkaNodes(tmp_path)) as nodes:
        old = nodes.make("old")
        old.root = release
        old.start()
        new = nodes.make("new", old)
        new.start()
        until(lambda: max_versions(new) == (12, 12))
        with connect(new) as wire:
            found = wire.call(10, 3, {"key": "txn", "key_type": 1})
            assert found.error_code == ErrorCode.unsupported_version
            assert "every node of the cluster is upgraded" in found.error_message
            assert wire.call(22, 4, {"transactional_id": "txn"}).error_code == found.error_code
            assert not wire.call(18, 3, {}).finalized_features
        old.stop()
        old.root = ROOT
        old.start()
        until(lambda: max_versions(new) == (13, 18))
        Transactor(map(kafka_port, (old, new))).started()
