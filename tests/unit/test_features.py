"""The feature check, in Python and in the engine."""

import re
from pathlib import Path

import pytest

from sprawl.cluster.view import ClusterView, MemberView
from sprawl.errors import NotAvailable
from sprawl.features import SUPPORTED_FEATURE_LEVEL, Feature, require_feature

ENGINE_TABLE = Path(__file__).parents[2] / "native/core/src/log/replication/cluster_features.rs"


def cluster_at(**levels):
    members = tuple(
        MemberView(node_id=name, host="", port=1, http_port=2, feature_level=level)
        for name, level in levels.items()
    )
    return ClusterView(members=members, leader_id=None)


def test_the_oldest_member_decides_and_the_error_names_the_release():
    cluster = cluster_at(a=SUPPORTED_FEATURE_LEVEL, b=9)
    assert cluster.supports(Feature.TRANSACTIONS)
    assert cluster.members_without(Feature.QUEUES) == ["b"]
    with pytest.raises(NotAvailable, match=r"fair requires version 0\.4\.0 or later"):
        require_feature(cluster, Feature.QUEUES, "fair")


def test_this_version_supports_every_feature():
    assert all(map(cluster_at(a=SUPPORTED_FEATURE_LEVEL).supports, Feature))


def test_the_engine_has_the_same_levels():
    levels = re.findall(r"const (\w+): Self = Self\((\d+)\)", ENGINE_TABLE.read_text())
    assert [(name, str(Feature[name].value)) for name, _ in levels] == levels


def test_the_error_names_the_command_that_finalizes_an_upgrade():
    with pytest.raises(NotAvailable, match="`sprawlctl cluster upgrade`"):
        require_feature(cluster_at(a=12, b=11), Feature.JOB_STATE, "a start")
