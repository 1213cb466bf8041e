"""On a merged bucket, the tools of this release and the previous one return all messages."""

import json
import secrets
import shutil
from contextlib import closing

import pytest

from tests.cluster.backup_workload import bucket_options
from tests.compat.builds import with_release
from tests.compat.versions import CURRENT, PREVIOUS, run_ctl_of
from tests.support.api.backups import create_backup, move_to, restore_and_start, sprawlctl
from tests.support.api.calls import payloads, store
from tests.support.cloud.merging import merge_segments
from tests.support.cloud.queries import settings_of
from tests.support.nodes.cluster import Nodes

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1_800),
    pytest.mark.needs("duckdb"),
]

# The points at which a merge is interrupted: before its commit, after it, and with part of its inputs.
STEPS = "copy manifest", "copy topics", "trash segment"
QUERY = "select count(*) as total, count(distinct value) as different from messages"


class Source:
    """A node with a merged history, and copies of its bucket with their message counts, by step.

    If ``release`` creates the node, it stays at that release's feature level.
    """

    def __init__(self, nodes, folder, release=None):
        self.objects = folder / "objects"
        self.node = nodes.make("source", **settings_of(self.objects))
        if release is not None:
            self.node.root = release
            self.node.start()
            assert self.node.stop() == 0
            self.node.root = CURRENT
        self.node.program = "compacting"
        self.node.start()
        self.expected, self.copies = {topic: [] for topic in "abc"}, {}
        self._upload()
        for step in (*STEPS, ""):
            self._upload()
            merge_segments([self.node], step)
            if step:
                assert f"killed after {step}" in self.node.log.read_text()
            else:
                assert self.node.stop() == 0
            copy = shutil.copytree(self.objects, folder / f"copy-{len(self.copies)}")
            self.copies[step] = copy, sum(map(len, self.expected.values()))
            self.node.start()
        assert {path.name[:12] for path in copy.rglob("*.parquet")} == {"f" * 12}

    def _upload(self):
        for topic, values in self.expected.items():
            values.append(secrets.token_hex(1_000))
            store(self.node, topic, values[-1])
        move_to("cloud", self.node, "a")

    def assert_restored(self, node):
        assert {topic: payloads(node, topic) for topic in self.expected} == self.expected


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    folder = tmp_path_factory.mktemp("source")
    with closing(Nodes(folder)) as nodes:
        yield Source(nodes, folder)


@pytest.fixture
def unfinalized(release, tmp_path_factory):
    folder = tmp_path_factory.mktemp("unfinalized")
    with closing(Nodes(folder)) as nodes:
        yield Source(nodes, folder, release)


@pytest.fixture
def target(tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        yield nodes.make("restored", **settings_of(tmp_path / "objects"))


def run_release(release, *words):
    return json.loads(run_ctl_of(release, *words, "-o", "json").stdout or "null")


@pytest.mark.needs("older-revision")
@with_release(PREVIOUS)
def test_released_tools_read_a_merged_bucket(release, unfinalized, target, tmp_path):
    copy, count = unfinalized.copies[""]
    options = bucket_options(shutil.copytree(copy, tmp_path / "objects"))
    assert run_release(release, "tier", "verify", *options)["records"] == count
    rows = run_release(release, "tier", "query", QUERY, *options)
    assert rows == [{"total": count, "different": count}]
    run_release(
        release,
        "tier",
        "restore",
        "--path",
        target.directory,
        "--bindPort",
        target.bind_port,
        "--node-id",
        target.name,
        *options,
    )
    target.start()
    unfinalized.assert_restored(target)


@pytest.mark.needs("older-revision")
@with_release(PREVIOUS)
def test_a_released_backup_has_the_merged_history_and_serves_as_a_base(
    release, source, target, tmp_path
):
    old, new = tmp_path / "old", tmp_path / "new"
    run_release(release, "backup", "create", old, "-n", source.node.url)
    source.assert_restored(restore_and_start(target, old, *bucket_options(tmp_path / "objects")))
    create_backup(source.node, new, "--base", old)
    assert {path.stat().st_nlink for path in new.rglob("*.parquet")} == {2}


def test_current_tools_count_each_message_once(source, tmp_path):
    def run(copy, *words):
        return json.loads(sprawlctl("tier", *words, *bucket_options(copy), "-o", "json").stdout)

    for copy, count in source.copies.values():
        verified = run(copy, "verify")
        assert (verified["records"], verified["removed_segments"]) == (count, 0)
        assert run(copy, "query", QUERY) == [{"total": count, "different": count}]
        assert (
            run(copy, "restore", "--take-over", "--path", tmp_path / copy.name)["records"] == count
        )
