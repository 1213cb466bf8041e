"""Write and check a topic with record time, whose index of timestamps 0.5.0 has stored."""

from datetime import UTC, datetime

from sprawl.log.checkpoint.kinds import kind_code
from sprawl.log.checkpoint.records import SUBSCRIPTION_STATE
from tests.compat.cases import call
from tests.support.kafka.extended_records import produce
from tests.support.kafka.nodes import connect
from tests.support.kafka.timestamps import DAY_MS, MAX_TIMESTAMP, found, scan, stamped
from tests.support.polling import until

_TOPIC = "stamped"
# Each batch fills a span, and a leader stores its spans once it has more than eight.
_BATCHES_COUNT, _BATCH_RECORDS, _RECORD_BYTES = 10, 4, 263_000
# A record a day, years before its append time. Every seventh is out of order.
_TIMESTAMPS = [
    1_600_000_000_000 + (at + 9 * (at % 7 == 3)) * DAY_MS
    for at in range(_BATCHES_COUNT * _BATCH_RECORDS)
]


def _leader(nodes):
    def leads(node):
        with connect(node) as wire:
            return not wire.offset(_TOPIC, -1).error_code

    return until(lambda: next(filter(leads, nodes), None))


def write(nodes):
    call(nodes[0], "PUT", f"/v1/topics/{_TOPIC}", {"partitions": 1, "time_basis": "record"})
    leader = _leader(nodes)
    for at in range(0, len(_TIMESTAMPS), _BATCH_RECORDS):
        produce(leader, _TOPIC, stamped(_TIMESTAMPS[at : at + _BATCH_RECORDS], _RECORD_BYTES))


def is_page_state(name):
    """Return whether a state record of the log is a page of a time index."""
    slotted = SUBSCRIPTION_STATE + b"/"
    return name.startswith(slotted) and name.startswith(kind_code("TIME_INDEX"), len(slotted) + 2)


def check(nodes):
    """Compare searches over Kafka and HTTP with a scan of the timestamps."""
    with connect(_leader(nodes)) as wire:
        for wanted in (0, *_TIMESTAMPS[5::6], max(_TIMESTAMPS) + 1, MAX_TIMESTAMP):
            assert found(wire, _TOPIC, wanted) == scan(_TIMESTAMPS, wanted)
    wanted = _TIMESTAMPS[29]
    query = {"from": f"time:{datetime.fromtimestamp(wanted / 1000, UTC).isoformat()}", "limit": 1}
    (message,) = call(nodes[-1], "GET", f"/v1/topics/{_TOPIC}/messages", params=query)["messages"]
    assert message["offset"] == scan(_TIMESTAMPS, wanted)[0]
