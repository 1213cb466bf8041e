"""The time limit on responses that use no attempt."""

import pytest

from sprawl.clock import SECOND_NS
from sprawl.delivery.push.deferrals import DEFERRAL_S_MAX, OUTAGE_DEFERRAL_S_MAX, Deferrals


@pytest.mark.parametrize(
    ("accepts_others", "limit_s"), [(True, DEFERRAL_S_MAX), (False, OUTAGE_DEFERRAL_S_MAX)]
)
def test_limit_is_longer_during_an_outage(*, accepts_others: bool, limit_s: int) -> None:
    deferrals = Deferrals()
    deferrals.record_success("earlier", 0)
    deferrals.record_deferral("a", 1)
    if accepts_others:
        deferrals.record_success("b", 2)
    deferrals.record_deferral("a", limit_s * SECOND_NS)
    assert not deferrals.is_over_limit("a")
    deferrals.record_deferral("a", limit_s * SECOND_NS + 1)
    assert deferrals.is_over_limit("a")


def test_full_table_replaces_only_stale_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sprawl.delivery.push.deferrals._TRACKED_MESSAGES_MAX", 2)
    deferrals, day_ns = Deferrals(), OUTAGE_DEFERRAL_S_MAX * SECOND_NS
    for message_id in ("purged", "a", "b"):
        deferrals.record_deferral(message_id, 0)
    for now_ns, expected in ((day_ns, [True, False]), (2 * day_ns, [True, True])):
        for message_id in "ab":
            deferrals.record_deferral(message_id, now_ns)
        assert [deferrals.is_over_limit(message_id) for message_id in "ab"] == expected
