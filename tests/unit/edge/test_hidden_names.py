"""Rare states do not reveal names or secrets to a caller without the right."""

from types import SimpleNamespace

import orjson
import pytest

from sprawl.broker.subscriptions import access
from sprawl.delivery.state.config import read_config
from sprawl.edge.legacy.predictor import anomalies
from sprawl.errors import NotAllowed
from sprawl.predictor.anomalies import Anomaly
from sprawl.security.principal import Principal

READER = Principal("reader", read=("orders",), monitor=True)


def test_anomalies_of_forbidden_topics_are_omitted():
    found = [
        Anomaly(resource="message_rate", topic=topic, at_ns=1, value=9, expected=1, deviation=8)
        for topic in ("", "orders", "secret")
    ]
    broker = SimpleNamespace(monitoring=SimpleNamespace(predictor=SimpleNamespace(anomalies=found)))
    body = anomalies(SimpleNamespace(broker=broker, principal=READER)).body
    assert [entry["name"] for entry in orjson.loads(body)["anomalies"]] == ["orders", ""]


async def test_a_reader_cannot_see_or_change_a_webhook(delivery):
    push = {
        "url": "https://hook.invalid/HIDDEN",
        "secret_ref": "HIDDEN",
        "headers": {"a": "HIDDEN"},
    }
    config = read_config("hook", {"topics": ["orders"], "push": push})
    delivery.put("hook", config)
    assert "HIDDEN" not in str(access.visible_config(READER, "hook", config).document())
    with pytest.raises(NotAllowed, match="admin right"):
        access.require_manage(READER, delivery, "hook")
