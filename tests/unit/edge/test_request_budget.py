"""How requests are charged to the budget for large requests and to the publish throttle."""

from unittest.mock import Mock

import pytest

from sprawl._native import Engine, KafkaConnection, RemoteReads
from sprawl.kafka.login import Login
from sprawl.limits import ACTIVE_REQUEST_BYTES_MAX, BODY_BYTES_MAX, BUFFERED_BYTES_MAX, KIB, MIB
from sprawl.system.clock import SECOND_NS
from tests.support.api.raw_http import request
from tests.support.kafka.wire import FETCH, fetch_request, frame, padded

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
    def start(size=MIB, address="127.0.0.1"):
        """Return the connection of a request that has reached its handler, or None after a 429."""
        connection = engine.connection(1, True, address, 0)
        step = connection.receive(request("PUT", "/v1/topics/t", b"{}".ljust(size)), 1)
        if isinstance(step, tuple):
            return connection
        assert step.startswith(b"HTTP/1.1 429 ")
        assert b"active_request_bytes_max" in step
        return None

    active = [start() for _ in range(ACTIVE_REQUEST_BYTES_MAX // MIB // 2)]
    assert all(active)
    assert not start()
    assert start(1_000)
    active[0].resume(1)
    active[1].forget()
    assert [bool(start()) for _ in range(3)] == [True, True, False]
    assert all(start(address=f"127.0.0.{number}") for number in range(2, 18))
    assert not start(address="127.0.0.18")


def send(engine, data, client=1):
    """Pass input to a new Kafka connection. Return the connection and its step."""
    connection = KafkaConnection(engine, f"127.0.0.{client}")
    Login(None, connection, f"127.0.0.{client}", Mock())
    return connection, connection.receive(data, len(data), NOW_NS)[-1]


def resume(connection, after_s=1):
    return connection.receive(b"", 0, NOW_NS + after_s * SECOND_NS)[-1]


def describe(size):
    return padded(frame(DESCRIBE_CONFIGS, 4, {"resources": []}), size)


@pytest.mark.medium
def test_waiting_fetches_leave_memory_for_other_clients_and_requests(engine):
    share = ACTIVE_REQUEST_BYTES_MAX // MIB // 4
    fetch = padded(frame(FETCH, 11, fetch_request("t", wait_s=60)), MIB)
    waits = [send(engine, fetch)[1].wait_ms for _ in range(3 * share)]
    assert waits == [60_000] * share + [50] * 2 * share
    assert send(engine, fetch, client=2)[1].wait_ms == 60_000
    assert isinstance(send(engine, describe(BODY_BYTES_MAX))[1], bytes)


@pytest.mark.medium
def test_kafka_requests_beyond_a_clients_share_wait_in_order(engine):
    connections, steps = zip(*(send(engine, describe(MIB)) for _ in range(5)), strict=True)
    assert list(map(type, steps)) == [bytes, bytes, int, int, int]
    other, step = send(engine, describe(BODY_BYTES_MAX), client=2)
    assert isinstance(step, bytes)
    other.forget()
    served, _, disconnected, admitted, expired = connections
    disconnected.forget()
    assert resume(served) is None
    assert isinstance(resume(expired, 59), int)
    assert isinstance(resume(admitted), bytes)
    assert "active_request_bytes_max" in resume(expired, 60)


@pytest.mark.medium
def test_small_kafka_requests_cannot_starve_a_large_one(engine):
    active = [send(engine, describe(MIB), client)[0] for client in (1, 2, 3)]
    large, _ = send(engine, describe(BODY_BYTES_MAX), client=4)
    assert isinstance(send(engine, describe(MIB), client=5)[1], int)
    active[0].forget()
    assert isinstance(resume(large), bytes)


@pytest.mark.medium
def test_incomplete_kafka_requests_delay_only_their_own_client(engine):
    data = describe(BODY_BYTES_MAX)
    stalled = [send(engine, data[: BUFFERED_BYTES_MAX // 8 + KIB]) for _ in range(4)]
    assert [step for _, step in stalled] == [None] * 4
    waiting, step = send(engine, data[:KIB])
    assert isinstance(step, int)
    assert send(engine, describe(64 * KIB - 4)[:KIB])[1] is None
    assert send(engine, data[:KIB], client=2)[1] is None
    for connection, _ in stalled:
        connection.forget()
    assert resume(waiting) is None


@pytest.mark.medium
def test_a_slow_kafka_request_loses_its_permit_before_the_next_one_times_out(engine):
    data = describe(BODY_BYTES_MAX)
    *_, slow = (send(engine, data[: BUFFERED_BYTES_MAX // 8 + KIB])[0] for _ in range(4))
    waiting, _ = send(engine, data[: BUFFERED_BYTES_MAX // 8 + KIB])
    assert isinstance(resume(waiting, 29), int)
    assert slow.receive(bytes(KIB), KIB, NOW_NS + 29 * SECOND_NS)[-1] is None
    assert "too slowly" in slow.receive(bytes(KIB), KIB, NOW_NS + 30 * SECOND_NS)[-1]
    slow.forget()
    assert resume(waiting, 31) is None


@pytest.mark.medium
def test_a_publish_is_not_throttled_again_after_a_leadership_check(engine):
    engine.topics.put("t", {"partitions": 1})
    engine.is_replaceable = True
    remote = RemoteReads(engine)
    remote.enable(NOW_NS)
    engine.throttle.grant(1, MIB)
    connection = engine.connection(1, True, "127.0.0.1", 0)
    connection.receive(request("POST", "/v1/topics/t/messages", bytes(100), If_Match="7"), NOW_NS)
    assert connection.awaits_retry
    remote.complete_leadership_check(remote.take_requests()[0], True)
    assert connection.release(NOW_NS + 1).startswith(b"HTTP/1.1 412 ")
    assert engine.throttle.take_admitted_bytes() == 100
