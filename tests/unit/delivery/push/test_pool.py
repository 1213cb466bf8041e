"""The division of a node's webhook connections among subscriptions."""

from contextlib import ExitStack
from typing import Any
from unittest.mock import Mock

import pytest

from sprawl.delivery.push.pool import ConnectionPool, PoolShare
from sprawl.limits import PUSH_CONCURRENCY_MAX, PUSH_SHARED_CONNECTIONS_MAX
from tests.support.polling import async_until


def _fill(share: PoolShare) -> None:
    share.reserve(min(share.available, PUSH_CONCURRENCY_MAX - share.reserved))


def _use_connections(share: PoolShare, count: int) -> list[Any]:
    share.reserve(count)
    with ExitStack() as stack:
        stack.callback(share.release, count)
        return [stack.enter_context(share.borrow_connection()) for _ in range(count)]


@pytest.mark.medium
@pytest.mark.parametrize("count", [2, 3, 10, 50, 200])
async def test_busy_subscriptions_each_get_a_fair_share(count: int) -> None:
    pool = ConnectionPool(PUSH_SHARED_CONNECTIONS_MAX)
    shares = [PoolShare(pool, Mock) for _ in range(count)]
    with ExitStack() as requests:
        for share in shares:
            _fill(share)
            requests.enter_context(share.borrow_connection())
        assert shares[0].reserved == PUSH_CONCURRENCY_MAX
        # In each round, every request finishes and is replaced if the pool allows it.
        for share in shares * 20:
            for _ in range(share.reserved):
                share.release(1)
                _fill(share)
            assert share.reserved and pool.shared_reserved <= pool.shared_max
    assert not pool.busy
    assert min(share.reserved for share in shares) >= 0.9 * pool.shared_max / count


async def test_subscription_may_use_what_others_do_not_need() -> None:
    pool = ConnectionPool(PUSH_SHARED_CONNECTIONS_MAX)
    with ExitStack() as requests:
        for _ in range(100):
            share = PoolShare(pool, Mock)
            share.reserve(4)
            requests.enter_context(share.borrow_connection())
        assert PoolShare(pool, Mock).available >= PUSH_CONCURRENCY_MAX


async def test_idle_connections_are_evicted_for_another_subscription() -> None:
    pool = ConnectionPool(15)
    quiet, busy = PoolShare(pool, Mock), PoolShare(pool, Mock)
    idle = _use_connections(quiet, 10)
    used = _use_connections(busy, 10)
    assert sum(not one.close.called for one in idle + used) == 15 + 2
    assert set(_use_connections(busy, 10)) == set(used)
    quiet.close()
    busy.close()
    assert all(one.close.called for one in idle + used)
    assert (pool.idle, pool.shared_reserved, pool.shares_count) == ({}, 0, 0)


async def test_idle_connections_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sprawl.delivery.push.pool.PUSH_IDLE_S", 0)
    pool = ConnectionPool(15)
    used = _use_connections(PoolShare(pool, Mock), 3)
    await async_until(lambda: not pool.idle)
    assert all(one.close.called for one in used)
