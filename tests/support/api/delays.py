"""Publish delayed messages and check that none is delivered early."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.api.tiers import WAIT_S
from tests.support.nodes.process import NodeProcess

DELAY_S = 0.4
HOUR_S = 3600


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("delays")
    with NodeProcess(folder / "data", folder / "log", {"SPRAWL_PUSH_ALLOW": "127.0.0.1"}) as node:
        node.start()
        yield node


def after(seconds):
    return datetime.now(UTC) + timedelta(seconds=seconds)


def labeled(**when):
    """Return publish fields that repeat ``delay_s`` or ``at`` in a header, for ``check_due``."""
    return {**when, "headers": {name: str(value) for name, value in when.items()}}


def check_due(message):
    """Assert that a message that just arrived is not early. Node time may differ slightly."""
    headers = message.get("headers", {})
    start = datetime.fromisoformat(headers.get("at", message["timestamp"]))
    assert after(0.01 - float(headers.get("delay_s", 0))) >= start, message


def receive(queue, count):
    """Acknowledge ``count`` messages as they become due, and return their payloads."""
    payloads = []
    while len(payloads) < count:
        messages = queue.pull(wait_s=WAIT_S / 2, max=min(1000, count - len(payloads)))
        assert messages, f"received only {payloads}"
        for message in messages:
            check_due(message)
        queue.respond("ack", messages)
        payloads += [message["payload"] for message in messages]
    return payloads
