"""How requests are charged to the budget for large requests and to the publish throttle."""

from unittest.mock import Mock

import pytest

from sprawl._native import Engine, KafkaConnection, RemoteReads
from sprawl.clock import SECOND_NS
from sprawl.kafka.login import Login
from sprawl.limits import ACTIVE_REQUEST_BYTES_MAX, MIB
from tests.support.api.raw_http import request
from tests.support.kafka.wire import FETCH, fetch_request, frame

NOW_NS = 1_800_000_000 * SECOND_NS
DESCRIBE_CONFIGS = 32


@pytest.fixture
def engine():
    return Engine(
        memory_bytes_max=16 * MIB,
        chunk_bytes=MIB,
        dedup_keys_max=1,
        topics_max=1,
        seed=1,
        node_id="n",
    )


def test_a_large_body_is_charged_until_its_response_or_disconnect(engine):
    def start(size=MIB):
        """Return the connection of a request that has reached its handler, or None after a 429."""
        connection = engine.connection(1, True, "127.0.0.1", 0)
        step = connection.receive(request("PUT", "/v1/topics/t", b"{}".ljust(size)), 1)
        if isinstance(step, tuple):
            return connection
        assert step.startswith(b"HTTP/1.1 429 ")
        assert b"active_request_bytes_max" in step
        return None

    active = [start() for _ in range(ACTIVE_REQUEST_BYTES_MAX // MIB)]
    assert all(active)
    assert not start()
    assert start(1_000)
    active[0].resume(1)
    active[1].forget()
    assert [bool(start()) for _ in range(3)] == [True, True, False]


def send_padded(engine, data):
    """Send a Kafka request of 1 MiB on a new connection. Return the connection and its step."""
    connection = KafkaConnection(engine, "127.0.0.1")
    Login(None, connection, "127.0.0.1", Mock())
    padded = MIB.to_bytes(4) + data[4:].ljust(MIB, b"\0")
    return connection, connection.receive(padded, len(padded), NOW_NS)[-1]


@pytest.mark.medium
def test_waiting_fetches_leave_memory_for_other_kafka_requests(engine):
    half = ACTIVE_REQUEST_BYTES_MAX // MIB // 2
    fetch = frame(FETCH, 11, fetch_request("t", wait_s=60))
    fetches = [send_padded(engine, fetch) for _ in range(3 * half)]
    assert [step.wait_ms for _, step in fetches] == [60_000] * half + [50] * 2 * half

    describe = frame(DESCRIBE_CONFIGS, 4, {"resources": []})
    others = [send_padded(engine, describe) for _ in range(half + 2)]
    assert [type(step) for _, step in others] == [bytes] * half + [int] * 2
    (admitted, _), (expired, _) = others[half:]
    fetches[0][0].forget()
    assert isinstance(admitted.receive(b"", 0, NOW_NS + SECOND_NS)[-1], bytes)
    assert "active_request_bytes_max" in expired.receive(b"", 0, NOW_NS + 5 * SECOND_NS)[-1]


@pytest.mark.medium
def test_a_publish_is_not_throttled_again_after_a_leadership_check(engine):
    engine.topic_put("t", {"partitions": 1})
    engine.is_replaceable = True
    remote = RemoteReads(engine)
    remote.enable(NOW_NS)
    engine.grant_publish_bytes(1, MIB)
    connection = engine.connection(1, True, "127.0.0.1", 0)
    connection.receive(request("POST", "/v1/topics/t/messages", bytes(100), If_Match="7"), NOW_NS)
    assert connection.awaits_retry
    remote.complete_leadership_check(remote.take_requests()[0], True)
    assert connection.release(NOW_NS + 1).startswith(b"HTTP/1.1 412 ")
    assert engine.take_admitted_bytes() == 100
