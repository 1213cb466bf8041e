"""Every acknowledged message stays accounted for, however features and faults are combined."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from tests.accounting import operations as op
from tests.accounting.plan import draw_plan
from tests.accounting.runner import run, run_plan
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.variants import reordered_builds

_FIRST = int(os.environ.get("SPRAWL_ACCOUNTING_FIRST", "0"))
_SEEDS = range(_FIRST, _FIRST + int(os.environ.get("SPRAWL_ACCOUNTING_SEEDS", "2")))
_STEPS = int(os.environ.get("SPRAWL_ACCOUNTING_STEPS", "100"))


def test_each_operation_on_one_node(nodes: Nodes, tmp_path: Path) -> None:
    steps = [
        *(op.store_steps, op.settle, op.publish_delayed, op.redrive, op.cancel, op.expire),
        *(op.restart, op.store_steps),
        *(op.seek, op.settle, op.edit, op.compact, op.pull, op.delete_topic, op.publish),
        *(op.move_to_cloud, op.undelete_topic, op.settle, op.purge_dead_letters, op.restart),
        *(op.seek_partition, op.lower_retention, op.move_to_disk, op.purge_topic, op.publish),
        *(op.cancel, op.remove_acknowledged, op.request),
        *(op.reject_transaction, op.abort_transaction, op.interrupt_transaction, op.settle),
        *(op.commit_transactions_together, op.promote, op.erase, op.back_up, op.restart),
        *(op.confirm_outdated_preview, op.exceed_limit),
    ]
    run(nodes, 1, tmp_path / "bucket", 1, steps)


def test_failover_on_four_nodes(nodes: Nodes) -> None:
    steps = [
        *(op.settle, op.settle, op.cancel, op.expire, op.delete_topic, op.fail_over),
        *(op.undelete_topic, op.redrive, op.remove_acknowledged),
        *(op.edit, op.lower_retention, op.rejoin, op.seek, op.settle, op.purge_topic),
        *(op.request, op.commit_transaction, op.commit_transactions_together, op.promote),
        *(op.confirm_outdated_preview, op.exceed_limit),
    ]
    run(nodes, 4, None, 1, steps)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [1, 4], ids=["one_node", "four_nodes"])
def test_job_state(nodes, count):
    steps = [
        *(op.abandon_prefetched, op.repeat_pull, op.compete_for_key, op.kill_all, op.redrive),
        *(op.abandon_prefetched, op.settle, op.cancel, op.fail_over, op.settle, op.seek),
        *(op.rejoin, op.cancel, op.seek_partition, op.abandon_prefetched, op.edit, op.kill_all),
        *(op.cancel, op.seek, op.compete_for_key, op.redrive, op.purge_dead_letters, op.seek),
    ]
    run(nodes, count, None, 1, steps)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [1, 4], ids=["one_node", "four_nodes"])
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_cancellation_of_redriven_jobs(nodes, count, seed):
    steps = [*[op.settle] * 4, op.redrive, *[op.cancel] * 4] * 2
    run(nodes, count, None, seed, [*steps, op.restart])


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("has_bucket", [False, True], ids=["disk", "bucket"])
def test_incremental_backups(nodes, tmp_path, has_bucket):
    steps = [
        *(op.commit_transaction, op.abort_transaction, op.back_up, op.publish, op.back_up),
        *(op.compact, op.lower_retention, op.commit_transaction, op.back_up),
        *(op.purge_topic, op.restart, op.erase, op.back_up),
    ]
    run(nodes, 1, tmp_path / "bucket" if has_bucket else None, 1, steps)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [1, 4], ids=["one_node", "four_nodes"])
def test_merges(nodes, tmp_path, count):
    steps = [
        *(op.commit_transaction, op.move_to_cloud, op.abort_transaction, op.expire, op.merge),
        *(op.settle, op.lower_retention, op.publish, op.interrupt_merge, op.purge_topic, op.rejoin),
        *(op.compact, op.erase, op.delete_topic, op.publish, op.merge, op.undelete_topic),
        *(op.restart, op.seek, op.back_up, op.restore_bucket),
    ]
    run(nodes, count, tmp_path / "bucket", 1, steps)
    assert any("segments into" in node.log.read_text() for node in nodes.all)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [1, 4], ids=["one_node", "four_nodes"])
def test_bulk_retries_and_group_resets(nodes, count):
    steps = [
        *(op.publish_delayed, op.retry_all, op.reset_group, op.commit_transaction, op.fail_over),
        *(op.retry_all, op.reset_group, op.retry_all, op.restart),
    ]
    run(nodes, count, None, 1, steps)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [1, 4], ids=["one_node", "four_nodes"])
def test_mirrors(nodes, tmp_path, count):
    steps = [
        *(op.create_mirror, op.create_mirror, op.settle, op.import_records, op.cancel),
        *(op.fail_over, op.import_records, op.rejoin, op.settle, op.move_to_disk, op.restart),
        *(op.import_records, op.lower_retention, op.compact, op.seek, op.import_records, op.merge),
        *(op.commit_transaction, op.settle, op.back_up, op.restore_bucket),
    ]
    run(nodes, count, tmp_path / "bucket", 1, steps)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [1, 4], ids=["one_node", "four_nodes"])
def test_restore_from_the_bucket(nodes, tmp_path, count):
    steps = [
        *(op.commit_transaction, op.move_to_cloud, op.purge_topic, op.abort_transaction),
        *(op.compact, op.lower_retention, op.delete_topic, op.publish, op.publish_delayed),
        op.restore_bucket,
    ]
    run(nodes, count, tmp_path / "bucket", 1, steps)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [1, 4], ids=["one_node", "four_nodes"])
def test_concurrent_builds_that_finish_out_of_order(nodes, tmp_path, count):
    def seal_windows(context):
        for write in (op.publish, op.commit_transaction, op.abort_transaction, op.publish):
            write(context)
            op.move_to_disk(context)

    def count_in_logs(text):
        return sum(node.log.read_text().count(text) for node in nodes.all)

    def during_upload(operation):
        def upload_and_apply(context):
            url, started = context.deployment.running[0].url, reordered_builds.RUNNING % 2
            before = count_in_logs(started)
            with ThreadPoolExecutor(1) as thread:
                body = {"topic": "jobs", "tier": "cloud"}
                thread.submit(httpx.post, f"{url}/store/tiers", json=body, timeout=60)
                context.wait_until("builds overlap", lambda: count_in_logs(started) > before)
                operation(context)

        return upload_and_apply

    steps = [
        *(seal_windows, op.move_to_cloud, seal_windows, during_upload(op.purge_topic)),
        *(seal_windows, during_upload(op.interrupt_transaction), op.rejoin, op.move_to_cloud),
    ]
    run(nodes, count, tmp_path / "bucket", 1, steps, "reordered-builds")
    assert count_in_logs(reordered_builds.RUNNING % 3)
    assert not count_in_logs(reordered_builds.LOST)


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("seed", _SEEDS)
@pytest.mark.parametrize("count", [1, 4], ids=["one_node", "four_nodes"])
def test_random_operations(nodes: Nodes, tmp_path: Path, count: int, seed: int) -> None:
    plan = draw_plan(seed, _STEPS, node_count=count, has_bucket=seed % 2 == 1)
    run_plan(plan, nodes, tmp_path)
