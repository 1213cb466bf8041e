"""A bucket records its cluster's feature level, which tools and nodes enforce and restores keep."""

import json
import shutil
from contextlib import closing
from dataclasses import replace

import pytest

from sprawl.common.features import BASE_FEATURE_LEVEL, SUPPORTED_FEATURE_LEVEL
from sprawl.node.data.identity import read_identity, write_identity
from tests.cluster.backup_workload import bucket_options
from tests.compat.builds import with_release
from tests.compat.cases import CASES, read
from tests.compat.deployment import start, unpack
from tests.compat.old_logs import file_contents
from tests.compat.versions import PREVIOUS, run_ctl_of
from tests.support.api.backups import create_backup, move_to, sprawlctl
from tests.support.api.calls import ask, store
from tests.support.cloud.queries import settings_of
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import StartFailed
from tests.support.polling import until

pytestmark = pytest.mark.long

FIELD = "required_feature_level"
CASE_BY_ID = {case.id: case for case in CASES}
# The first of these buckets has no fencing generations.
with_old_bucket = pytest.mark.parametrize("case_id", ["0.1.0/1-cloud", "0.4.0/1-clean-cloud"])


@pytest.fixture
def nodes(tmp_path):
    with closing(Nodes(tmp_path)) as made:
        yield made


@pytest.fixture
def objects(tmp_path):
    return tmp_path / "objects"


def marker_path(objects):
    (path,) = objects.glob("*/sprawl/*/_sprawl/history")
    return path


def marker(objects):
    return json.loads(marker_path(objects).read_text())


def start_and_upload(nodes, objects):
    node = nodes.make("first", **settings_of(objects))
    node.start()
    store(node, "orders", "paid")
    move_to("cloud", node, "orders")
    return node


def target(node):
    return "--path", node.directory, "--bindPort", node.bind_port, "--node-id", node.name


def unpack_old(nodes, folder, case_id, name):
    """Unpack a frozen deployment whose bucket has no level, and make a node with its settings."""
    case = CASE_BY_ID[case_id]
    unpack(case.archive, folder)
    assert FIELD not in marker(folder / "objects")
    node = nodes.make(name, **case.settings(folder))
    node.program = "isolated"
    return node


@with_old_bucket
def test_the_first_start_marks_an_old_bucket(nodes, objects, tmp_path, case_id):
    node = unpack_old(nodes, tmp_path, case_id, "n0")
    original = marker(objects)
    start([node])
    until(lambda: marker(objects) == original | {FIELD: BASE_FEATURE_LEVEL})


@with_old_bucket
def test_an_old_bucket_is_marked_by_the_takeover(nodes, objects, tmp_path, case_id):
    node = unpack_old(nodes, tmp_path, case_id, "restored")
    original = marker(objects)
    sprawlctl(
        "tier",
        "restore",
        "--take-over",
        "--hide-partial-transactions",
        *target(node),
        *bucket_options(objects),
    )
    identity = read_identity(node.directory)
    assert (identity.feature_level, identity.created_level) == (BASE_FEATURE_LEVEL, 11)
    assert marker(objects) == original
    node.start()
    until(lambda: marker(objects)["history"] != original["history"], "the node takes over")
    assert marker(objects)[FIELD] == BASE_FEATURE_LEVEL


@with_old_bucket
def test_a_rehearsal_leaves_an_old_bucket_unchanged(nodes, objects, tmp_path, case_id):
    node = unpack_old(nodes, tmp_path, case_id, "restored")
    before = file_contents(objects)
    sprawlctl(
        "tier",
        "restore",
        "--rehearse",
        "--hide-partial-transactions",
        *target(node),
        *bucket_options(objects),
    )
    node.start()
    assert read(node, "orders", allow_gaps=True)[0]
    store(node, "orders", "paid")
    assert node.stop() == 0
    assert file_contents(objects) == before


@pytest.mark.parametrize("case_id", ["0.2.0/4-cloud", "0.4.0/4-clean-cloud"])
def test_an_old_backup_is_restored_at_the_base_level(nodes, tmp_path, case_id):
    node, other = unpack_old(nodes, tmp_path, case_id, "restored"), tmp_path / "other"
    sprawlctl(
        "backup",
        "restore",
        tmp_path / "backup",
        "--take-over",
        *target(node),
        *bucket_options(other),
    )
    level = read_identity(node.directory).feature_level
    assert level == marker(other)[FIELD] == BASE_FEATURE_LEVEL
    assert read_identity(node.directory).created_level == 11


@pytest.mark.parametrize("created_level", [11, SUPPORTED_FEATURE_LEVEL])
def test_restores_keep_the_levels(nodes, objects, tmp_path, created_level):
    first = start_and_upload(nodes, objects)
    assert first.stop() == 0
    stored = read_identity(first.directory)
    write_identity(first.directory, replace(stored, created_level=created_level))
    first.start()
    store(first, "orders", "shipped")
    move_to("cloud", first, "orders")
    create_backup(first, tmp_path / "backup")
    assert first.stop() == 0
    from_bucket, from_backup, other = nodes.make("a"), nodes.make("b"), tmp_path / "other"
    sprawlctl(
        "tier",
        "restore",
        "--take-over",
        "--hide-partial-transactions",
        *target(from_bucket),
        *bucket_options(objects),
    )
    sprawlctl(
        "backup",
        "restore",
        tmp_path / "backup",
        "--take-over",
        *target(from_backup),
        *bucket_options(other),
    )
    for node, bucket in ((from_bucket, objects), (from_backup, other)):
        level = read_identity(node.directory).feature_level
        assert level == marker(bucket)[FIELD] == SUPPORTED_FEATURE_LEVEL
        identity = read_identity(node.directory)
        assert (identity.created_level, identity.holds_since_ns) == (created_level, None)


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
        ("restore", "--skip-damaged", "--take-over", "--path", tmp_path / "new"),
    ):
        done = sprawlctl("tier", *words, *bucket_options(objects), status=1)
        assert (done.stdout, message in done.stderr) == ("", True), done.stderr
    assert not (tmp_path / "new").exists()
    with pytest.raises(StartFailed, match=message):
        node.start()
    assert (file_contents(objects), file_contents(node.directory)) == before


def test_a_fenced_copy_marks_only_its_fork(nodes, objects):
    first = start_and_upload(nodes, objects)
    assert first.stop() == 0
    stale = first.directory.with_name("stale")
    shutil.copytree(first.directory, stale, symlinks=True)
    first.start()
    store(first, "orders", "shipped")
    move_to("cloud", first, "orders")
    assert first.stop() == 0
    original = marker_path(objects)
    # The marker of a release before 0.6.0 has no level.
    original.write_text(json.dumps({k: v for k, v in marker(objects).items() if k != FIELD}))

    shutil.rmtree(first.directory)
    stale.rename(first.directory)
    first.start()
    until(lambda: "fenced" in json.dumps(ask(first, "/v1/tiers")))
    sprawlctl("tier", "fork", "-n", first.url)

    def levels():
        paths = objects.glob("*/sprawl/*/_sprawl/history")
        return {path == original: json.loads(path.read_text()).get(FIELD) for path in paths}

    until(lambda: len(levels()) == 2)
    assert levels() == {True: None, False: SUPPORTED_FEATURE_LEVEL}


@pytest.mark.needs("older-revision")
@with_release(PREVIOUS)
def test_the_previous_release_restores_the_level_of_an_older_cluster(
    release, nodes, objects, tmp_path
):
    node = unpack_old(nodes, tmp_path, "0.4.0/1-clean-cloud", "n0")
    start([node])
    store(node, "orders", "paid")
    # The frozen schedules and transactions can append at any time, so memory need not become empty.
    sprawlctl("tier", "move", "orders", "--to", "cloud", "-n", node.url)
    create_backup(node, tmp_path / "new-backup")
    assert node.stop() == 0
    sources = {
        "a": ("tier", "restore", "--keep-partial-transactions", *bucket_options(objects)),
        "b": ("backup", "restore", tmp_path / "new-backup", *bucket_options(tmp_path / "other")),
    }
    for name, words in sources.items():
        run_ctl_of(release, *words, "--take-over", "--path", tmp_path / name)
        assert read_identity(tmp_path / name).created_level == 11
