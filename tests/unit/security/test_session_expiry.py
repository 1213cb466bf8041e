"""The frequent check of sessions examines only those whose credentials expire soon."""

import time
from unittest.mock import Mock

from sprawl.security import sessions as module
from sprawl.security.logins import Credential
from sprawl.security.principal import Principal


async def test_sessions_end_on_time_without_a_scan_per_check(monkeypatch):
    now_s = 1_000
    monkeypatch.setattr(time, "time", lambda: now_s)
    monkeypatch.setattr(module, "has_expired", check := Mock(wraps=module.has_expired))
    sessions = module.Sessions(Mock())
    monkeypatch.setattr(sessions.logins, "recheck", lambda _: None)
    await sessions._maintain()
    connections = {expiry_s: Mock() for expiry_s in (1_005, 1_030, 1_045, *range(2_000, 2_050))}
    for expiry_s, connection in connections.items():
        sessions.open(connection, Credential("token", "t"), Principal("ada", expires_at_s=expiry_s))
    for now_s in range(1_001, 1_060):
        await sessions._maintain()
        assert all(one.revoke.call_count == (at <= now_s) for at, one in connections.items())
    assert check.call_count < 60


async def test_a_revocation_or_an_earlier_expiry_does_not_wait_for_the_scan(monkeypatch):
    now_s = 1_000
    monkeypatch.setattr(time, "time", lambda: now_s)
    principals = {name: Principal(name) for name in ("revoked", "expiring")}

    def authenticate(token):
        principal = principals.get(token)
        return None if principal is None or module.has_expired(principal) else principal

    sessions = module.Sessions(authenticator := Mock(authenticate_token=authenticate))
    (notify_change,) = authenticator.on_change.call_args.args
    connections = {name: Mock() for name in principals}
    for name, connection in connections.items():
        sessions.open(connection, Credential("token", name), principals[name])
    await sessions._maintain()
    principals = {"expiring": Principal("expiring", expires_at_s=1_003)}
    notify_change()
    for now_s in range(1_001, 1_005):
        await sessions._maintain()
        assert [one.revoke.call_count for one in connections.values()] == [1, now_s >= 1_003]
