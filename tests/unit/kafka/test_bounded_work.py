"""A small request does not occupy the event loop for long."""

from unittest.mock import Mock

from aiokafka.record.util import calc_crc32c

from sprawl._native import Engine, KafkaConnection, KafkaOffsetSearch
from sprawl.kafka.login import Login
from tests.support.kafka.wire import PRODUCE, batch, frame, produce_request

NOW_NS = 1_800_000_000 * 10**9


def without_max_timestamp(data):
    checked = data[21:35] + b"\xff" * 8 + data[43:]
    return data[:17] + calc_crc32c(checked).to_bytes(4) + checked


def test_a_time_search_limits_decompression_per_step():
    engine = Engine(
        memory_bytes_max=1 << 22,
        chunk_bytes=1 << 16,
        dedup_keys_max=10,
        topics_max=10,
        seed=1,
        node_id="a",
    )
    engine.topic_put("t", {})
    connection = KafkaConnection(engine, "127.0.0.1")
    Login(None, connection, "127.0.0.1", Mock())
    for timestamp in (1, 2, 3):
        records = without_max_timestamp(batch(*[bytes(900_000)] * 5, codec=1, timestamp=timestamp))
        request = frame(PRODUCE, 8, produce_request("t", records))
        connection.receive(request, len(request), NOW_NS)
    engine.end_tick(NOW_NS)
    search = KafkaOffsetSearch(engine, "t", 0, 3)
    steps = [search.step(NOW_NS)[3:] for _ in range(3)]
    assert steps == [((1, 0), False), ((2, 5), False), ((3, 10), True)]
