"""A bucket records its cluster's feature level, which tools and nodes enforce and restores keep."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import closing

import pytest

from sprawl.features import AUTOMATIC_LEVEL_MAX, SUPPORTED_FEATURE_LEVEL
from sprawl.node.data.identity import read_identity
from tests.cluster.backup_workload import bucket_options
from tests.compat.builds import with_release
from tests.compat.old_logs import file_contents
from tests.support.api.backups import create_backup, move_to, sprawlctl
from tests.support.api.calls import ask, store
from tests.support.api.upgrades import finalize, until_level
from tests.support.cloud.queries import settings_of
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import StartFailed
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

pytestmark = pytest.mark.long

FIELD = "required_feature_level"


@pytest.fixture
def nodes(tmp_path):
    with closing(Nodes(tmp_path, no_failover=True)) as made:
        yield made


@pytest.fixture
def objects(tmp_path):
    return tmp_path / "objects"


def marker_path(objects):
    (path,) = objects.glob("*/sprawl/*/_sprawl/history")
    return path


def marker(objects):
    return json.loads(marker_path(objects).read_text())


def start_and_upload(nodes, objects, program="sprawl"):
    node = nodes.make("first", **settings_of(objects))
    node.program = program
    node.start()
    store(node, "orders", "paid")
    move_to("cloud", node, "orders")
    return node


def target(node):
    return "--path", node.directory, "--bindPort", node.bind_port, "--node-id", node.name


def run_release(release, *words):
    command = [sys.executable, "-m", "sprawl.cli.ctl", *map(str, words)]
    variables = os.environ | {"PYTHONPATH": str(release)}
    return subprocess.run(
        command, cwd=release, env=variables, check=False, capture_output=True, text=True
    )


@pytest.mark.timeout(1_800)
@pytest.mark.needs("older-revision", "duckdb")
@with_release("0.5.0")
@pytest.mark.parametrize("count", [1, 4])
def test_the_previous_release_restores_only_until_finalization(release, nodes, objects, count):
    cluster = start_sharded(nodes, count, "unfinalized", **settings_of(objects))
    store(cluster[0], "orders", "paid")
    sprawlctl("tier", "move", "orders", "--to", "cloud", "-n", cluster[0].url)
    until(lambda: any(objects.glob("*/sprawl/*/_sprawl/inventory/*")))
    before, after = nodes.make("before"), nodes.make("after")
    for words in (("verify",), ("restore", *target(before))):
        done = run_release(release, "tier", *words, *bucket_options(objects))
        assert done.returncode == 0, done.stderr

    # An idle cluster marks its bucket too.
    finalize(cluster[-1])
    until(lambda: marker(objects).get(FIELD) == SUPPORTED_FEATURE_LEVEL)
    for words in (("verify",), ("restore", "--skip-damaged", *target(after))):
        done = run_release(release, "tier", *words, *bucket_options(objects))
        assert (done.returncode, FIELD in done.stderr) == (1, True), done.stderr
    assert not after.directory.exists()
    query = "select count(*) from messages"
    done = run_release(release, "tier", "query", query, *bucket_options(objects), "-o", "json")
    assert [list(row.values()) for row in json.loads(done.stdout)] == [[1]]


@pytest.mark.timeout(1_800)
@pytest.mark.needs("older-revision")
@with_release("0.5.0")
@pytest.mark.parametrize(
    ("program", "level"),
    [("unfinalized", AUTOMATIC_LEVEL_MAX), ("sprawl", SUPPORTED_FEATURE_LEVEL)],
)
def test_a_backup_by_the_previous_release_keeps_the_created_level(
    release, nodes, tmp_path, program, level
):
    first, restored = nodes.make("first"), nodes.make("restored")
    first.program = program
    first.start()
    store(first, "orders", "paid")
    finalize(first)
    done = run_release(release, "backup", "create", tmp_path / "backup", "-n", first.url)
    assert done.returncode == 0, done.stderr
    sprawlctl("backup", "restore", tmp_path / "backup", *target(restored))
    identity = read_identity(restored.directory)
    assert (identity.feature_level, identity.created_level) == (SUPPORTED_FEATURE_LEVEL, level)


@pytest.mark.parametrize(
    ("program", "level"),
    [("unfinalized", AUTOMATIC_LEVEL_MAX), ("sprawl", SUPPORTED_FEATURE_LEVEL)],
)
def test_restores_keep_the_level(nodes, objects, tmp_path, program, level):
    first = start_and_upload(nodes, objects, program)
    create_backup(first, tmp_path / "backup")
    assert first.stop() == 0
    original = marker(objects)
    assert original.get(FIELD) == (None if level == AUTOMATIC_LEVEL_MAX else level)

    node = nodes.make("from-bucket", **settings_of(objects))
    sprawlctl("tier", "restore", *target(node), *bucket_options(objects))
    node.start()
    until_level([node], level)
    until(lambda: marker(objects)["history"] != original["history"], "the node takes over")
    assert marker(objects).get(FIELD) == original.get(FIELD)

    other = tmp_path / "other"
    node = nodes.make("from-backup", **settings_of(other))
    sprawlctl("backup", "restore", tmp_path / "backup", *target(node), *bucket_options(other))
    assert marker(other).get(FIELD) == original.get(FIELD)


@pytest.mark.needs("duckdb")
def test_a_bucket_of_a_later_level_stops_every_tool_and_node(nodes, objects, tmp_path):
    node = start_and_upload(nodes, objects)
    assert node.stop() == 0
    later = SUPPORTED_FEATURE_LEVEL + 1
    marker_path(objects).write_text(json.dumps(marker(objects) | {FIELD: later}))
    before, message = (file_contents(objects), file_contents(node.directory)), f"level {later}"

    for words in (
        ("verify",),
        ("query", "select count(*) from messages"),
        ("restore", "--skip-damaged", "--path", tmp_path / "new"),
    ):
        done = sprawlctl("tier", *words, *bucket_options(objects), status=1)
        assert (done.stdout, message in done.stderr) == ("", True), done.stderr
    assert not (tmp_path / "new").exists()
    with pytest.raises(StartFailed, match=message):
        node.start()
    assert (file_contents(objects), file_contents(node.directory)) == before


def test_a_fenced_copy_marks_only_its_fork(nodes, objects):
    first = start_and_upload(nodes, objects, "unfinalized")
    assert first.stop() == 0
    stale = first.directory.with_name("stale")
    shutil.copytree(first.directory, stale, symlinks=True)
    first.start()
    store(first, "orders", "shipped")
    move_to("cloud", first, "orders")
    assert first.stop() == 0
    original = marker_path(objects)

    shutil.rmtree(first.directory)
    stale.rename(first.directory)
    first.start()
    finalize(first)
    until(lambda: "fenced" in json.dumps(ask(first, "/v1/tiers")))
    sprawlctl("tier", "fork", "-n", first.url)

    def levels():
        paths = objects.glob("*/sprawl/*/_sprawl/history")
        return {path == original: json.loads(path.read_text()).get(FIELD) for path in paths}

    until(lambda: len(levels()) == 2)
    assert levels() == {True: None, False: SUPPORTED_FEATURE_LEVEL}
