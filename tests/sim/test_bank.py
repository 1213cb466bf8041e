"""Bank transfers stay atomic under random faults, and fail with a planted bug."""

import multiprocessing
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest

from tests.sim import cloud, world
from tests.sim.bank import Bank
from tests.sim.faults import schedule_faults
from tests.sim.planted_transactions import TRANSACTION_BUGS
from tests.sim.runner import begin, run_scenario

BUG_SEEDS_MAX = 60


def _lose_an_append(cluster):
    """Schedule a fault that is too rare among the random ones."""
    cluster.later(cluster.rng.uniform(4, 6), setattr, cluster, "loses_next_append", True)


def _transfer_money(faults, cluster):
    cluster.consumers = bank = Bank(cluster, dict(world._topics()))
    # Seal often, so that restarts depend on the checkpoint.
    cluster.window_bytes = 2_000
    cluster.run(faults)
    count = sum(transfer.state == "committed" for transfer in bank.transfers)
    return Counter(http=bank.http_commits_count, kafka=count - bank.http_commits_count)


def _run(seeds, bug="", faults=schedule_faults):
    """Run the seeds in this process, and return the number of committed transfers by protocol."""
    cloud.share, world.PUBLISHES_COUNT = 0, 30
    world.clusters[:] = ["abc", "abc", "abcd"]
    begin()
    if bug:
        TRANSACTION_BUGS[bug]()
    commits = Counter()
    for seed in seeds:
        try:
            commits += run_scenario(seed, partial(_transfer_money, faults))
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error
    return commits


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "0")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        yield lambda *arguments: pool.submit(_run, *arguments).result()


def test_transfers_are_atomic(run):
    assert run([0]) >= Counter(kafka=20, http=5)


@pytest.mark.long
def test_an_append_that_only_its_leader_has_is_not_committed(run):
    assert run(range(8), "", _lose_an_append)["http"] >= 40


@pytest.mark.long
@pytest.mark.timeout(900)
def test_transfers_are_atomic_in_many_runs(run):
    assert run(range(1, BUG_SEEDS_MAX)) >= Counter(kafka=10 * BUG_SEEDS_MAX, http=5 * BUG_SEEDS_MAX)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("bug", TRANSACTION_BUGS)
def test_planted_bug_is_detected(run, bug):
    faults = _lose_an_append if bug == "commit-not-confirmed" else schedule_faults
    with pytest.raises(AssertionError, match=r"seed \d+: .*(transfer|committed records|balances)"):
        run(range(BUG_SEEDS_MAX), bug, faults)
