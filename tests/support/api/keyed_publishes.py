"""Publish messages with idempotency keys in every format, and return comparable receipts.

Each function takes a node, a topic and keys, which are also the payloads.
"""

import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import httpx
from websockets.sync.client import connect

from sprawl._native import encode_batch
from sprawl.client.codec import headers_of
from tests.support.api.raw_http import Wire, chunked, json_of, next_response, request
from tests.support.nodes.process import NodeProcess

JSON = "application/vnd.sprawl.messages+json"
NDJSON = "application/x-ndjson"


class Receipt(NamedTuple):
    partition: int
    offset: int
    timestamp: str
    is_duplicate: bool


def as_duplicates(receipts: Sequence[Receipt]) -> list[Receipt]:
    return [receipt._replace(is_duplicate=True) for receipt in receipts]


def _receipt(result: dict[str, Any]) -> Receipt:
    assert "timestamp" in result, result
    offset = result.get("offset", result.get("base_offset"))
    return Receipt(result["partition"], offset, result["timestamp"], "duplicate" in result)


def _message(key: str) -> dict[str, str]:
    return {"payload": key, "idempotency_key": key}


def _lines(keys: Sequence[str]) -> bytes:
    return "\n".join(json.dumps(_message(key)) for key in keys).encode()


def _post(node: NodeProcess, topic: str, body: Any, kind: str, query: str = "") -> httpx.Response:
    url = f"{node.url}/v1/topics/{topic}/messages?{query}"
    return httpx.post(url, content=body, headers={"Content-Type": kind}, timeout=60)


def _pipelined(node: NodeProcess, requests: Sequence[bytes]) -> list[Receipt]:
    with Wire(httpx.URL(node.url).port or 0) as wire:
        assert wire.send(b"".join(requests))
        return [_receipt(json_of(next_response(wire))) for _ in requests]


def raw(node: NodeProcess, topic: str, keys: Sequence[str]) -> list[Receipt]:
    path = f"/v1/topics/{topic}/messages"
    return _pipelined(node, [request("POST", path, k.encode(), Idempotency_Key=k) for k in keys])


def raw_chunked(node: NodeProcess, topic: str, keys: Sequence[str]) -> list[Receipt]:
    path, framing = f"/v1/topics/{topic}/messages", {"Transfer_Encoding": "chunked"}
    bodies = {key: chunked(key[:1].encode(), key[1:].encode()) for key in keys}
    return _pipelined(
        node, [request("POST", path, bodies[key], Idempotency_Key=key, **framing) for key in keys]
    )


def legacy(node: NodeProcess, topic: str, keys: Sequence[str]) -> list[Receipt]:
    bodies = (json.dumps({"topic": topic, "payload": key, "id": key}).encode() for key in keys)
    return _pipelined(node, [request("POST", "/publish", body) for body in bodies])


def json_batch(
    node: NodeProcess, topic: str, keys: Sequence[str], query: str = ""
) -> list[Receipt]:
    body = json.dumps({"messages": list(map(_message, keys))})
    return list(map(_receipt, _post(node, topic, body, JSON, query).json()["results"]))


def atomic_batch(node: NodeProcess, topic: str, keys: Sequence[str]) -> list[Receipt]:
    return json_batch(node, topic, keys, "atomic=true&partition=0")


def ndjson(node: NodeProcess, topic: str, keys: Sequence[str]) -> list[Receipt]:
    response = _post(node, topic, _lines(keys), NDJSON)
    return [_receipt(json.loads(line)) for line in response.iter_lines()]


def ndjson_stream(node: NodeProcess, topic: str, keys: Sequence[str]) -> list[Receipt]:
    body = _lines(keys)
    response = _post(node, topic, (body[at : at + 700] for at in range(0, len(body), 700)), NDJSON)
    return [_receipt(json.loads(line)) for line in response.iter_lines()]


def keyed_batch(key: str) -> bytes:
    """Encode a binary batch of one record."""
    return encode_batch([(None, key.encode(), headers_of(None, None, None, key), 1)])


def binary_batches(node: NodeProcess, topic: str, keys: Sequence[str]) -> list[Receipt]:
    body, kind = b"".join(map(keyed_batch, keys)), "application/x-sprawl-batch"
    return list(map(_receipt, _post(node, topic, body, kind, "partition=0").json()["results"]))


def websocket(node: NodeProcess, topic: str, keys: Sequence[str]) -> list[Receipt]:
    with connect(f"ws{node.url.removeprefix('http')}/v1/topics/{topic}/messages") as socket:
        for key in keys:
            socket.send(json.dumps({"publish": _message(key)}))
        replies = (json.loads(socket.recv(60)) for _ in keys)
        return [_receipt(reply.get("receipt", reply)) for reply in replies]


Publish = Callable[[NodeProcess, str, Sequence[str]], list[Receipt]]
FORMATS: dict[str, Publish] = {
    publish.__name__: publish
    for publish in (
        *(raw, raw_chunked, legacy, json_batch, atomic_batch),
        *(ndjson, ndjson_stream, binary_batches, websocket),
    )
}
