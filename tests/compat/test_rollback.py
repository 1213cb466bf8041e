"""Until an upgrade is finalized, every node can return to the previous release and lose nothing."""

import json
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Event

import httpx
import pytest

from sprawl.common.features import BASE_FEATURE_LEVEL, SUPPORTED_FEATURE_LEVEL
from tests.accounting import operations as op
from tests.accounting.context import Context
from tests.accounting.deployment import Deployment as AccountedCluster
from tests.accounting.model import Model
from tests.accounting.runner import Runner
from tests.celery_transport.deployment import Deployment as CeleryApp
from tests.celery_transport.deployment import broker_url
from tests.cluster.backup_workload import bucket_options
from tests.compat.builds import with_release
from tests.compat.job_traffic import JobTraffic
from tests.compat.old_logs import file_contents
from tests.compat.traffic import Traffic
from tests.compat.versions import (
    CURRENT,
    PREVIOUS,
    ReleaseNodes,
    assert_understood,
    restart_with,
    run_ctl_of,
    until_healthy,
)
from tests.support.api.backups import create_backup, move_to
from tests.support.api.calls import ask, payloads, store
from tests.support.api.upgrades import finalize, until_level
from tests.support.cloud.queries import settings_of
from tests.support.nodes.cluster import close_and_report
from tests.support.nodes.process import StartFailed
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1_800),
    pytest.mark.needs("older-revision"),
    with_release(PREVIOUS),
]

# The version changes supply the faults, and other tests the restores.
_OMITTED = {op.restart, op.fail_over, op.rejoin, op.interrupt_merge, op.back_up, op.restore_bucket}
_JOBS = op.publish, op.publish_delayed, op.settle, op.cancel, op.redrive, op.pull


@pytest.fixture
def nodes(tmp_path, release):
    yield from close_and_report(ReleaseNodes(tmp_path, release), tmp_path)


def _start(nodes, size, **settings):
    for number in range(size):
        nodes.make(f"n{number}", *nodes.all[:1], **settings).spawn()
    cluster = list(nodes.all)
    until_healthy(cluster)
    return cluster


def _rolling_restart(root, size, work, *, is_first_killed=False):
    """Return the steps that move each node to a source tree, with some work after each one."""

    def restart(number):
        def change_version(context):
            deployment = context.deployment
            node = deployment.nodes[number]
            context.log(f"{node.name} to {root.name}")
            deployment.stop(node, is_graceful=number > 0 or not is_first_killed)
            node.root = root
            deployment.start_stopped()
            context.model.reload()

        return change_version

    return [step for at in range(size) for step in (restart(at), op.publish, op.settle, work)]


def _finalize(context):
    finalize(context.deployment.nodes[-1])
    until_level(context.deployment.nodes, SUPPORTED_FEATURE_LEVEL)


@pytest.mark.parametrize("size", [1, 3, 5], ids=["one-node", "three-nodes", "five-nodes"])
def test_rollback_accounts_for_every_message(release, nodes, tmp_path, size):
    """A new operation is included automatically, so that a write without a gate fails here."""
    every_operation = [operation for operation in op.OPERATIONS if operation not in _OMITTED]

    def run_rounds(_):
        """Use the job features that the model does not cover."""
        for _ in range(3):
            traffic.run_round()

    steps = [
        *(*_JOBS, run_rounds, op.commit_transaction, op.move_to_cloud),
        *_rolling_restart(CURRENT, size, run_rounds),
        # The last jobs leave state in the journal, which the release must replay.
        *(*every_operation, *_JOBS, run_rounds),
        *_rolling_restart(release, size, run_rounds, is_first_killed=True),
        *(*_JOBS, op.commit_transaction, op.merge),
        *_rolling_restart(CURRENT, size, run_rounds),
        *(*_JOBS, _finalize, *_JOBS, op.store_steps, run_rounds, op.move_to_cloud, op.restart),
    ]
    with closing(AccountedCluster(nodes, size, tmp_path / "bucket", seed=1)) as deployment:
        model = Model(is_cluster=size > 1, has_bucket=True)
        context = Context(deployment, random.Random(1), model)
        # Some of the model's subscriptions read `*`.
        traffic = JobTraffic(deployment.nodes, has_standard_queue=False)
        traffic.set_up()
        try:
            Runner(context).run(steps)
        finally:
            print(*context.steps, sep="\n")  # noqa: T201 - for the report of a failure
        traffic.finish()
    assert_understood(deployment.nodes)
    assert any("segments into" in node.log.read_text() for node in deployment.nodes)


def _send_tasks(app, stop):
    """Send tasks until ``stop`` is set, and return their labels."""
    labels = set()
    while not stop.wait(0.1):
        app.send("record", label := str(len(labels)))
        labels.add(label)
    return labels


def test_clients_run_through_every_transition(release, nodes, tmp_path):
    cluster, stop = _start(nodes, 3), Event()
    with (
        Traffic(cluster) as traffic,
        CeleryApp(tmp_path, broker_url(cluster)) as app,
        ThreadPoolExecutor(1) as pool,
    ):
        worker = app.start_worker()
        sender = pool.submit(_send_tasks, app, stop)

        def wait_for_progress():
            goal = len(app.runs()) + 3
            traffic.wait_for_progress()
            until(lambda: len(app.runs()) >= goal or sender.done(), timeout_s=180)

        try:
            upgrade = CURRENT, "pending"
            for root, state in upgrade, (release, "none"), upgrade:
                for node in cluster:
                    wait_for_progress()
                    restart_with(root, node, cluster)
                    if root == CURRENT and node is cluster[0]:
                        _assert_in_progress(cluster)
                assert ask(cluster[0], "/v1/cluster?load=true")["upgrade"] == state
            assert ctl(cluster[0], "doctor").returncode == 0
            assert ctl(cluster[1], "cluster", "upgrade").returncode == 0
            until_level(cluster, SUPPORTED_FEATURE_LEVEL)
            wait_for_progress()
        finally:
            stop.set()
        labels = sender.result()
        traffic.finish()
        until(lambda: set(app.runs()) == labels, timeout_s=180)
        assert worker.poll() is None
    assert_understood(cluster)


def _assert_in_progress(cluster):
    """Check the reports of a cluster in which only the first node is upgraded."""
    new, *_, old = cluster
    described = ask(new, "/v1/cluster?load=true")
    assert described["upgrade"] == "in_progress"
    versions = [member["version"] for member in described["members"]]
    assert versions == [described["version"], PREVIOUS, PREVIOUS]
    for node in new, old:
        response = httpx.post(f"{node.url}/v1/cluster:upgrade", timeout=60)
        assert (response.status_code, response.json()["code"]) == (409, "older_version")
        assert old.name in ctl(node, "cluster", "upgrade", "--dry-run").stderr


def test_released_tools_work_until_finalization_and_a_new_member_rolls_back(
    release, nodes, tmp_path
):
    settings = settings_of(tmp_path / "objects")
    cluster = _start(nodes, 3, **settings)
    first = cluster[0]
    store(first, "t", "old")
    for node in cluster:
        restart_with(CURRENT, node, cluster)
    joined = nodes.make("joined", first, **settings)
    joined.root = CURRENT
    joined.start()
    until_healthy(cluster := [*cluster, joined])
    until_level(cluster, BASE_FEATURE_LEVEL)
    store(joined, "t", "new")
    assert ctl(first, "tier", "move", "t", "--to", "cloud").returncode == 0
    until(lambda: ask(first, "/v1/topics/t")["partitions"][0]["tiers"]["cloud"]["messages"] == 2)
    store(joined, "t", "local")

    create_backup(joined, backup := tmp_path / "backup")
    restored = nodes.make("restored", **settings_of(tmp_path / "restored-objects"))
    target = "--path", restored.directory, "--bindPort", restored.bind_port
    options = bucket_options(tmp_path / "restored-objects")
    run_ctl_of(release, "backup", "restore", backup, "--take-over", *target, *options)
    restored.start()
    assert payloads(restored, "t") == ["old", "new", "local"]
    done = run_ctl_of(
        release, "tier", "verify", *bucket_options(tmp_path / "objects"), "-o", "json"
    )
    assert json.loads(done.stdout)["records"] == 2

    restart_with(release, joined, cluster)
    assert payloads(joined, "t") == ["old", "new", "local"]
    assert_understood(cluster)


@pytest.mark.parametrize("size", [1, 3], ids=["one-node", "three-nodes"])
def test_the_release_rejects_a_finalized_directory_and_changes_nothing(release, nodes, size):
    cluster = _start(nodes, size)
    last = cluster[-1]
    store(last, "t", "kept")
    for node in cluster:
        restart_with(CURRENT, node, cluster)
    finalize(last)
    last.kill()
    before, last.root = file_contents(last.directory), release
    with pytest.raises(StartFailed, match="a finalized upgrade cannot be rolled back"):
        last.start()
    assert file_contents(last.directory) == before
    last.root = CURRENT
    last.start()
    until_healthy(cluster)
    assert payloads(last, "t") == ["kept"]


def test_released_tools_restore_no_part_of_finalized_data(release, nodes, tmp_path):
    (node,) = _start(nodes, 1, **settings_of(tmp_path / "objects"))
    restart_with(CURRENT, node, [node])
    finalize(node)
    store(node, "t", "kept")
    move_to("cloud", node, "t")
    create_backup(node, backup := tmp_path / "backup")
    assert node.stop() == 0
    target, options = tmp_path / "target", bucket_options(tmp_path / "restored-objects")
    words = "backup", "restore", backup, "--take-over", "--path", target, *options
    assert "too new for this sprawlctl" in run_ctl_of(release, *words, status=1).stderr
    words = (
        "tier",
        "restore",
        "--take-over",
        "--path",
        target,
        *bucket_options(tmp_path / "objects"),
    )
    assert (
        f"feature level {SUPPORTED_FEATURE_LEVEL}" in run_ctl_of(release, *words, status=1).stderr
    )
    assert not target.exists()
