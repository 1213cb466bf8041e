"""The diagnoses that need more than statistics: open transactions and invalid configurations."""

import asyncio
from unittest.mock import Mock

import pytest

from sprawl.broker.diagnosis.service import Diagnoses
from sprawl.delivery.rpc.health import DeliveryHealth
from sprawl.delivery.rpc.stats import PartitionSummary, SubscriptionStats
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.subscriptions.invalid import InvalidSubscription
from sprawl.security.principal import Principal


def service(topics=None, invalid=()):
    delivery = Mock(workers=Mock(by_consumer=lambda _: {}))
    delivery.table.names, delivery.table.invalid.by_id = [], dict(enumerate(invalid))
    engine = Mock(topics=Mock(get=lambda name: {"partitions": [topics[name]]}))
    return Diagnoses(engine, Mock(), Mock(), delivery, Mock(consecutive_failures=lambda _: 0), None)


def diagnose(backlog=0, **offsets):
    """Diagnose a subscription that is at offset 2 of 5 in each topic."""
    topics = {name: {"high_offset": 5, **fields} for name, fields in offsets.items()}
    config = SubscriptionConfig(topics=tuple(topics))
    live = Mock(config=config, now_ns=lambda: 0, touched_ns=0, is_paused=False, is_throttled=False)
    live.positioned = None
    stats = SubscriptionStats(
        partitions_count=len(topics),
        backlog=backlog,
        partitions=[
            PartitionSummary(name, 1, 0, 2, 5, backlog, 0, 0, 0, 0, None) for name in topics
        ],
        health=DeliveryHealth(),
    )
    return asyncio.run(service(topics).diagnose(live, stats, None))


def test_open_transaction_is_reported_once_the_backlog_is_empty():
    found = diagnose(orders={"last_stable_offset": 2})
    assert (found.severity, found.code) == ("info", "open_transaction")
    assert "topic orders" in found.detail
    assert diagnose(backlog=1, orders={"last_stable_offset": 3}) is None


@pytest.mark.parametrize("offsets", [{}, {"last_stable_offset": 5}])
def test_unread_offsets_alone_are_not_an_open_transaction(offsets):
    assert diagnose(orders=offsets) is None


@pytest.mark.parametrize(
    ("principal", "after", "names"),
    [
        (None, "", ["billing", "unknown"]),
        (None, "billing", ["unknown"]),
        (Principal("app", read=("orders",)), "", ["billing"]),
        (Principal("app", read=("other",)), "", []),
    ],
)
def test_invalid_config_is_listed_for_callers_that_may_see_it(principal, after, names):
    invalid = [
        InvalidSubscription("billing", SubscriptionConfig(topics=("orders",))),
        InvalidSubscription("unknown", SubscriptionConfig(topics=(">",))),
    ]
    page = asyncio.run(service(invalid=invalid).local_page(principal, after))
    found = {name: (one.severity, one.code) for name, one in page.warnings.items()}
    assert found == dict.fromkeys(names, ("warning", "invalid_config"))
