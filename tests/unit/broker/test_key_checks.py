"""A job's id stays taken according to the states that its subscriptions' owners report."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from sprawl.broker.idempotency import key_checks
from sprawl.broker.operations.requests.idempotency_keys import CheckCancelled


@pytest.mark.parametrize(
    ("states", "is_free"),
    [
        (["waiting_in_active", "leased"], False),
        (["waiting", "cancelled"], False),
        (["waiting", "leased"], True),
        (["delayed", "acknowledged"], True),
    ],
)
async def test_only_a_subscription_marked_active_keeps_the_id_of_a_started_job(
    monkeypatch: pytest.MonkeyPatch, states: list[str], *, is_free: bool
) -> None:
    subscribers = [SimpleNamespace(name=name) for name in "ab"]
    monkeypatch.setattr(key_checks, "subscribers_of", AsyncMock(return_value=subscribers))
    monkeypatch.setattr(key_checks, "topic_name", Mock(return_value="jobs"))
    offsets = Mock(local_offset=Mock(return_value=0))
    offsets.router.run = AsyncMock(side_effect=[[state] for state in states])
    checks = key_checks.KeyChecks(offsets, AsyncMock(), Mock())
    assert await checks.check_cancelled(CheckCancelled(0, (1, 0), 7, 1)) == is_free
    assert all(call.args[0].marks_active for call in offsets.router.run.await_args_list)
