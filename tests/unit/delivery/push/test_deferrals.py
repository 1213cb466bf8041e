"""A message that an endpoint keeps deferring starts to use attempts, but an outage uses few."""

import pytest

from sprawl.delivery.push.deferrals import Deferrals
from sprawl.system.clock import SECOND_NS

MINUTE_NS = 60 * SECOND_NS
DAY_MINUTES = 24 * 60


def _defer(deferrals: Deferrals, minutes: range, *, accepts_others: bool, name: str = "a") -> bool:
    """Defer a message at each of ``minutes``, and return whether it is then over the limit."""
    for minute in minutes:
        if accepts_others:
            deferrals.record_success("other", minute * MINUTE_NS - 1)
        deferrals.record_deferral(name, minute * MINUTE_NS)
    return deferrals.is_over_limit(name)


def test_message_is_over_the_limit_after_an_hour_in_which_others_are_accepted() -> None:
    deferrals = Deferrals()
    assert not _defer(deferrals, range(61), accepts_others=True)
    assert _defer(deferrals, range(61, 62), accepts_others=True)


def test_outage_of_a_day_uses_no_attempts() -> None:
    deferrals, end = Deferrals(), DAY_MINUTES
    # Requests that were in flight succeed after the first deferral.
    assert not _defer(deferrals, range(2), accepts_others=True)
    assert not _defer(deferrals, range(2, end, 30), accepts_others=False)
    # The backlog briefly overloads the endpoint after it recovers.
    assert not _defer(deferrals, range(end, end + 3), accepts_others=True)


def test_longer_outage_puts_one_message_a_day_over_the_limit() -> None:
    deferrals, names = Deferrals(), "abcdefg"
    for minute in range(0, 3 * DAY_MINUTES + 60, 10):
        deferrals.record_deferral(names[minute // 10 % len(names)], minute * MINUTE_NS)
    assert sum(map(deferrals.is_over_limit, names)) == 3


def test_stored_outage_continues_after_a_restart() -> None:
    minutes = range(DAY_MINUTES + 1, DAY_MINUTES + 2)
    assert _defer(Deferrals(since_ns=MINUTE_NS), minutes, accepts_others=False)


def test_deferral_of_an_expired_message_does_not_lengthen_a_later_outage() -> None:
    deferrals = Deferrals()
    deferrals.record_deferral("expired", 0)
    assert not _defer(deferrals, range(DAY_MINUTES, DAY_MINUTES + 100), accepts_others=False)


def test_hourly_quota_uses_no_attempts() -> None:
    assert not _defer(Deferrals(), range(0, 300, 60), accepts_others=True)


def test_full_table_evicts_only_stale_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sprawl.delivery.push.deferrals._TRACKED_MESSAGES_MAX", 1)
    deferrals = Deferrals()
    deferrals.record_deferral("expired", 0)
    assert not _defer(deferrals, range(100), accepts_others=True)
    assert _defer(deferrals, range(DAY_MINUTES, DAY_MINUTES + 100), accepts_others=True)


def test_outage_continues_across_a_long_retry_after() -> None:
    deferrals, names = Deferrals(), "abcde"
    for number, name in enumerate(names):
        deferrals.record_deferral(name, number * 6 * 60 * MINUTE_NS, retry_after_s=6 * 3_600)
    assert list(filter(deferrals.is_over_limit, names)) == ["e"]
