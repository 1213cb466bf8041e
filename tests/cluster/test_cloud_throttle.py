"""A filling disk slows down every kind of publisher, through whichever node it connects."""

import base64
import json
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import pytest
from websockets.sync.client import connect

from sprawl._native import slot_of
from sprawl.limits import KIB, MIB
from sprawl.testing.ports import reserve_port
from tests.support.api.calls import store
from tests.support.api.raw_http import Wire, chunked, exchange, next_response, request
from tests.support.api.tiers import metric
from tests.support.cloud import servers
from tests.support.cloud.tier import minio_place, settings_of
from tests.support.kafka import wire as kafka
from tests.support.nodes.sharded import slot_rows, until_settled
from tests.support.polling import until

__all__ = ["minio_place"]  # a fixture
pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("minio"),
    pytest.mark.no_failover,
    pytest.mark.timeout(600),
]

MESSAGES = "/v1/topics/a/messages"
KINDS = ("raw", "chunked", "pipelined", "ndjson", "legacy", "transaction", "websocket", "kafka")


@pytest.fixture
def start(nodes, minio_place):
    """Return a function that starts nodes, and returns the leader of topic a and a non-replica."""

    def start_nodes(count, disk_bytes, upload_bytes_per_s):
        keys = minio_place.access_key, minio_place.secret_key
        bucket = settings_of(minio_place.url, servers.new_bucket(), *keys)
        for number in range(count):
            nodes.make(
                f"n{number}",
                *nodes.all[:1],
                **bucket,
                SPRAWL_KAFKA_PORT=str(reserve_port(stack)),
                SPRAWL_STORAGE_DISK_MAX_SIZE=str(disk_bytes),
                SPRAWL_STORAGE_CLOUD_UPLOAD_RATE=str(upload_bytes_per_s),
            ).start()
        leader = entry = nodes.all[0]
        if count > 1:
            until_settled(nodes.all)
            row = slot_rows(entry)[slot_of("a", 0)]
            leader = next(node for node in nodes.all if node.name == row["leader"])
            entry = next(node for node in nodes.all if node.name not in row["replicas"])
        store(entry, "a", "0")
        return leader, entry

    with ExitStack() as stack:
        yield start_nodes


def encode_requests(kind, payload):
    message = {"topic": "a", "payload": payload.decode()}
    match kind:
        case "raw":
            return [request("POST", MESSAGES, payload, Connection="close")]
        case "chunked":
            return [request("POST", MESSAGES, chunked(payload), Transfer_Encoding="chunked")]
        case "pipelined":
            return [request("POST", MESSAGES, payload[at::8]) for at in range(8)]
        case "ndjson":
            headers = {"Transfer_Encoding": "chunked", "Content_Type": "application/x-ndjson"}
            return [request("POST", MESSAGES, chunked(b'{"payload":"%b"}\n' % payload), **headers)]
        case "legacy":
            return [request("POST", "/publish", json.dumps(message).encode())]
        case _:
            return [
                request("POST", "/v1/transactions", json.dumps({"messages": [message]}).encode())
            ]


def publish(leader, entry, kind, size):
    """Store ``size`` bytes through a new connection."""
    payload = base64.b64encode(random.randbytes(size))[:size]
    if kind == "kafka":
        with kafka.Wire(int(leader.settings["SPRAWL_KAFKA_PORT"])) as producer:
            assert not producer.produce("a", kafka.batch(payload)).error_code
    elif kind == "websocket":
        with connect(f"ws://127.0.0.1:{entry.port}{MESSAGES}?from=latest&key=none") as socket:
            socket.send(json.dumps({"publish": {"payload": payload.decode()}}))
            assert "receipt" in json.loads(socket.recv(60))
    else:
        requests = encode_requests(kind, payload)
        with Wire(entry.port) as wire:
            assert wire.send(b"".join(requests))
            for response in (next_response(wire) for _ in requests):
                assert response.status in {200, 201}, response.body
                assert b'"code"' not in response.body


def test_concurrent_publishes_to_a_filling_disk_are_stored_once(start):
    node, _ = start(1, 128 * MIB, 16 * MIB)
    with ThreadPoolExecutor(16) as pool:
        for _ in range(50):
            # Uploads can stall on a busy machine. A limit of 4 MiB/s means 6 MiB of headroom.
            until(lambda: not 0 < metric(node, "sprawl_cloud_publish_rate_limit_bytes") < 4 * MIB)
            list(pool.map(lambda kind: publish(node, node, kind, 256 * KIB), KINDS * 2))
    assert metric(node, "sprawl_messages_received_total") == 1 + 100 * (len(KINDS) + 7)


@pytest.mark.parametrize("count", [1, 4])
def test_a_small_disk_rejects_no_publish_while_uploads_work(start, count):
    leader, _ = start(count, 32 * MIB, 3 * MIB)

    def publish_many(_):
        with Wire(leader.port) as wire:
            payloads = (random.randbytes(32 * KIB) for _ in range(768))
            return {exchange(wire, request("POST", MESSAGES, one)).status for one in payloads}

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(publish_many, range(2))) == [{201}] * 2
    assert metric(leader, "sprawl_cloud_throttled_milliseconds_total") > 0


@pytest.mark.parametrize("count", [1, 4])
def test_every_kind_of_publish_is_slowed_before_any_is_rejected(start, count):
    leader, entry = start(count, 48 * MIB, 64 * KIB)

    def is_slow():
        return 0 < metric(leader, "sprawl_cloud_publish_rate_limit_bytes") <= MIB

    def wait_s(kind, started_s):
        publish(leader, entry, kind, 32 * KIB)
        return time.monotonic() - started_s

    waits_s = {}
    # Repeat the measurement if space was freed during it.
    while not (waits_s and is_slow()):
        while not is_slow():
            publish(leader, entry, "raw", 128 * KIB)
        measure = partial(wait_s, started_s=time.monotonic())
        # A rejected publish uses at least two seconds of the rate, but none of the remaining space.
        invalid = request("POST", MESSAGES, bytes(2 * MIB), Sprawl_TTL="x")
        with Wire(entry.port) as wire, ThreadPoolExecutor(len(KINDS)) as pool:
            assert exchange(wire, invalid).status == 400
            waits_s = dict(zip(KINDS, pool.map(measure, KINDS), strict=True))
    assert min(waits_s.values()) > 1, waits_s
    assert metric(leader, "sprawl_cloud_throttled_milliseconds_total") > 0
    with Wire(entry.port) as wire:
        payloads = (random.randbytes(512 * KIB) for _ in range(1_000))
        responses = (exchange(wire, request("POST", MESSAGES, payload)) for payload in payloads)
        assert next(one.status for one in responses if one.status != 201) == 507
