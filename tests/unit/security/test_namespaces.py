"""Read patterns that keep other applications' dead letters out."""

import pytest

from sprawl.security.namespaces import ReservedNames, reserves


@pytest.mark.parametrize(
    ("pattern", "topic", "expected"),
    [
        ("pay.>", "pay.eu.x.dead", True),
        ("pay.*", "pay.dead", True),
        ("*.eu.*", "pay.eu.dead", True),
        ("{sub}.>", "ann.dead", True),
        ("user-{sub}.>", "user-ann.x.dead", True),
        ("user-{sub}.>", "jobs.dead", False),
        ("users.{sub}.>", "users.dead", False),
        ("{sub}.*", "pay.eu.dead", False),
        ("pay.>", "payroll.dead", False),
        ("pay-*", "pay-eu.dead", True),
        ("app-{sub}-*", "app-ann-jobs.dead", True),
        ("app-{sub}-*", "jobs.dead", False),
        (">", "jobs.dead", False),
        ("*.dead", "jobs.dead", False),
        ("jobs.dead", "jobs.dead", False),
    ],
)
def test_reserves(pattern, topic, expected):
    assert reserves(pattern, topic) is expected


def test_only_specific_patterns_reserve_names():
    reserved = ReservedNames()
    reserved.add("owner", ["*", "{sub}-*", "team-*", "*.audit", "user-{sub}", "exact"])
    assert all(name in reserved for name in ("team-", "team-a", "x.audit", "user-ann", "exact"))
    assert not any(name in reserved for name in ("", "team", "ann-a", "exactly", "x.audits"))
