"""The scaling benchmark finds the place for its cgroups in both hierarchy versions."""

import pytest

from bench.peers.measure import Missing
from bench.scaling.quota import locate


def test_v1_nests_in_the_current_group(tmp_path):
    memberships = "3:cpuset:/other\n2:cpu,cpuacct:/jobs/a\n0::/\n"
    assert locate(memberships, tmp_path) == (tmp_path / "cpu/jobs/a",) * 2


def test_v2_uses_the_nearest_group_that_delegates_cpu(tmp_path):
    current = tmp_path / "user/shell"
    current.mkdir(parents=True)
    (current / "cgroup.subtree_control").write_text("\n")
    (tmp_path / "user/cgroup.subtree_control").write_text("cpuset memory\n")
    with pytest.raises(Missing, match="subtree_control"):
        locate("0::/user/shell\n", tmp_path)
    (tmp_path / "user/cgroup.subtree_control").write_text("cpu memory\n")
    assert locate("0::/user/shell\n", tmp_path) == (current, tmp_path / "user")
