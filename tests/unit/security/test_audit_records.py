"""Rate limits, quoting and interrupted requests in the audit log."""

import asyncio
import logging
import shlex
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from sprawl.edge.audit import run_audited
from sprawl.node.logs import TextFormatter
from sprawl.security import audit
from tests.support.fakes.clock import ManualClock


@pytest.fixture(autouse=True)
async def capture(caplog, monkeypatch):
    monkeypatch.setattr(audit, "_denial_limiter", audit._DenialLimiter())
    caplog.set_level(logging.INFO, audit.LOGGER)


def deny(address, path="/a?ticket=secret"):
    audit.record_denial(
        user=None, address=address, method="GET", path=path, status=401, reason="a b"
    )


async def test_denials_are_limited_per_client_and_in_total(caplog, monkeypatch):
    monkeypatch.setattr(audit, "DENIAL_WINDOW_S", 0.01)
    for address in ["noisy"] * 500 + [f"client{number}" for number in range(500)]:
        deny(address)
    addresses = [record.address for record in caplog.records]
    assert (addresses.count("noisy"), len(addresses)) == (10, 200)
    await asyncio.sleep(0.02)
    assert caplog.records[-1].suppressed == 800
    deny("noisy")
    assert caplog.records[-1].path == "/a"


@pytest.mark.parametrize("path", ['/a" user=root', '/a\\" user=root', "/a b\\"])
async def test_request_text_stays_within_its_field(caplog, path):
    deny("client", path)
    assert f"path={path}" in shlex.split(TextFormatter(ManualClock()).format(caplog.records[0]))


async def test_a_change_is_recorded_if_the_client_disconnects(caplog):
    endpoint = SimpleNamespace(
        name="delete_topic",
        handler=lambda _: asyncio.Future(),
        request=None,
        parameters=(),
        is_legacy=False,
        has_preview=False,
    )
    task = asyncio.create_task(run_audited(endpoint, Mock(body=b"", url_path="/v1/topics/a")))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    assert [(r.action, r.outcome) for r in caplog.records] == [("delete_topic", "unknown")]
