"""Transactions over HTTP, and open ones of a Kafka producer."""

import json
import signal
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from typing import Any

import httpx
import psutil
from confluent_kafka import Producer

from tests.support.nodes.process import NodeProcess
from tests.support.polling import TIMEOUT_S, until


def send(
    node: NodeProcess, messages: Sequence[Any], key: str | None = None, token: str | None = None
) -> httpx.Response:
    """Send a transaction once."""
    return httpx.post(
        f"{node.url}/v1/transactions",
        json={"messages": messages},
        headers=_headers(key, token),
        timeout=TIMEOUT_S,
    )


def send_together(
    node: NodeProcess,
    transactions: Sequence[tuple[Sequence[Any], str | None]],
    token: str | None = None,
) -> list[httpx.Response]:
    """Send (messages, key) pairs so that the node reads them all in one event loop iteration."""
    with sent_together(node, transactions, token) as connections:
        responses = [connection.getresponse() for connection in connections]
        return [httpx.Response(one.status, content=one.read()) for one in responses]


@contextmanager
def sent_together(
    node: NodeProcess,
    transactions: Sequence[tuple[Sequence[Any], str | None]],
    token: str | None = None,
) -> Iterator[list[HTTPConnection]]:
    """Like ``send_together``, but yield the connections without reading their responses."""
    with ExitStack() as stack:
        address = httpx.URL(node.url)
        connections = [
            stack.enter_context(closing(HTTPConnection(address.host, address.port, TIMEOUT_S)))
            for _ in transactions
        ]
        for connection in connections:
            # The response shows that the node has accepted the connection.
            connection.request("GET", "/status")
            connection.getresponse().read()
        node.signal(signal.SIGSTOP)
        try:
            until(lambda: psutil.Process(node.pid).status() == psutil.STATUS_STOPPED)
            for connection, (messages, key) in zip(connections, transactions, strict=True):
                body = json.dumps({"messages": messages}).encode()
                connection.request("POST", "/v1/transactions", body, _headers(key, token))
        finally:
            node.signal(signal.SIGCONT)
        yield connections


def _headers(key: str | None, token: str | None) -> dict[str, str]:
    headers = {"Idempotency-Key": key, "Authorization": token and f"Bearer {token}"}
    return {name: value for name, value in headers.items() if value is not None}


def commit(node: NodeProcess, messages: Sequence[Any], key: str) -> list[dict[str, Any]]:
    """Retry a transaction during leader changes, and return its receipts without ``duplicate``."""

    def attempt() -> httpx.Response | None:
        response = send(node, messages, key)
        return None if response.status_code in {503, 504} else response

    response = until(attempt, "a commit", interval_s=0.2)
    assert response.is_success, response.text
    return [
        {name: value for name, value in receipt.items() if name != "duplicate"}
        for receipt in response.json()["results"]
    ]


def kafka_servers(nodes: Iterable[NodeProcess]) -> str:
    return ",".join(f"{node.address}:{node.settings['SPRAWL_KAFKA_PORT']}" for node in nodes)


def open_transaction(
    nodes: Iterable[NodeProcess], transactional_id: str, records: Iterable[dict[str, Any]]
) -> Producer:
    """Store records, which are arguments of ``Producer.produce``, and leave the transaction open."""
    config = {"bootstrap.servers": kafka_servers(nodes), "transactional.id": transactional_id}
    producer = Producer(config | {"log_level": 0, "retry.backoff.ms": 20})
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    errors: list[object] = []
    for record in records:
        # Otherwise librdkafka looks a topic up only once per second.
        producer.list_topics(record["topic"], TIMEOUT_S)
        producer.produce(**record, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(TIMEOUT_S) == 0
    assert not any(errors), errors
    return producer
