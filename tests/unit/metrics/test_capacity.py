"""CPU and memory metrics follow cgroup limits, tested with fake cgroup directory trees."""

import psutil
import pytest

from sprawl.metrics import capacity
from sprawl.metrics.capacity import Capacity
from sprawl.metrics.cgroups import Cgroups

MIB = 1 << 20
# The process's cgroup, the root of the mount, and the limited directory below the mount point.
LAYOUTS = {
    "cgroup namespace": ("/", "/", "."),
    "mounted subtree": (r"/docker/a\x2db", r"/docker/a\134x2db", "."),
    "systemd service": ("/system.slice/sprawl.service", "/", "system.slice/sprawl.service"),
    "limit on the pod": ("/pod/container", "/", "pod"),
}


@pytest.fixture(autouse=True)
def two_of_four_cpus(monkeypatch):
    monkeypatch.setattr(capacity, "_allowed_cpus", lambda: {2, 3})
    monkeypatch.setattr(psutil, "cpu_percent", lambda *_, **__: [0.0, 0.0, 20.0, 40.0])


class Tree:
    def __init__(self, path, version):
        self.path, self.version = path, version

    def mount(self, group, root="/"):
        groups = [f"0::{group}"]
        mounts = [f"30 1 0:9 {root} {self.path}/unified rw shared:4 - cgroup2 cgroup2 rw"]
        for name in ("cpuset", "cpu,cpuacct", "memory") if self.version == 1 else ():
            groups.append(f"3:{name}:{group}")
            mounts.append(f"31 1 0:9 {root} {self.path}/{name} rw - cgroup cgroup rw,{name}")
        (self.path / "cgroup").write_text("\n".join(groups))
        (self.path / "mountinfo").write_text("\n".join(mounts))
        return Capacity(Cgroups(self.path))

    def limit(self, group, quota_us=None, memory=None, used_s=0):
        stats = "{0}inactive_file 20971520\n{0}active_file 10485760"
        v1 = [
            ("cpu,cpuacct", "cpu.cfs_quota_us", quota_us or -1),
            ("cpu,cpuacct", "cpu.cfs_period_us", 100_000),
            ("cpu,cpuacct", "cpuacct.usage", used_s * 10**9),
            ("memory", "memory.limit_in_bytes", memory or 9223372036854771712),
            ("memory", "memory.usage_in_bytes", 90 * MIB),
            ("memory", "memory.stat", stats.format("total_")),
        ]
        v2 = [
            ("unified", "cpu.max", f"{quota_us or 'max'} 100000"),
            ("unified", "cpu.stat", f"usage_usec {used_s * 10**6}\nnr_periods 3"),
            ("unified", "memory.max", memory or "max"),
            ("unified", "memory.current", 90 * MIB),
            ("unified", "memory.stat", stats.format("")),
        ]
        for mount, name, value in v1 if self.version == 1 else v2:
            directory = self.path / mount / group
            directory.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(f"{value}\n")


@pytest.fixture(params=[1, 2], ids=["v1", "v2"])
def tree(request, tmp_path):
    return Tree(tmp_path, request.param)


@pytest.mark.parametrize(("group", "root", "limited"), LAYOUTS.values(), ids=LAYOUTS)
def test_usage_is_relative_to_the_limits(tree, group, root, limited):
    tree.limit(limited, 50_000, 100 * MIB, used_s=100)
    found = tree.mount(group, root)
    tree.limit(limited, 50_000, 100 * MIB, used_s=104)
    assert (found.cpu_cores(), found.memory_bytes()) == (0.5, 100 * MIB)
    assert (found.cpu_percent(10), found.memory_ratio()) == (80, 0.6)


def test_the_tightest_limit_applies_and_may_change(tree):
    tree.limit("pod", 150_000, 100 * MIB)
    tree.limit("pod/container", 50_000, 200 * MIB)
    found = tree.mount("/pod/container")
    assert (found.cpu_cores(), found.memory_bytes()) == (0.5, 100 * MIB)
    tree.limit("pod/container", memory=95 * MIB)
    assert (found.cpu_cores(), found.memory_bytes()) == (1.5, 95 * MIB)


@pytest.mark.parametrize("limits", [(), (6_400_000, 1 << 60), ("garbage", "garbage")])
def test_host_values_apply_without_an_effective_limit(tree, limits):
    tree.limit(".", *limits)
    found = tree.mount("/")
    assert (found.cpu_cores(), found.cpu_percent(1)) == (2, 30)
    assert found.memory_bytes() == psutil.virtual_memory().total


def test_host_values_apply_without_procfs(tmp_path):
    found = Capacity(Cgroups(tmp_path))
    assert (found.cpu_cores(), found.memory_bytes()) == (2, psutil.virtual_memory().total)


def test_a_move_to_another_group_is_followed(tree):
    tree.limit("limited", 50_000)
    found = tree.mount("/")
    tree.mount("/limited")
    assert found.cpu_cores() == 0.5


def test_a_v1_memory_limit_on_a_hidden_parent_applies(tmp_path):
    tree = Tree(tmp_path, 1)
    tree.limit(".")
    with (tmp_path / "memory/memory.stat").open("a") as file:
        file.write(f"hierarchical_memory_limit {100 * MIB}\n")
    found = tree.mount("/ecs/task/container", "/ecs/task/container")
    assert (found.memory_bytes(), found.memory_ratio()) == (100 * MIB, 0.6)
