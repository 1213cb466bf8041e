"""Every publish format, through every node, to partitions whose leaders keep changing."""

import itertools
import json
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import httpx
import pytest
from websockets.exceptions import WebSocketException
from websockets.sync.client import connect

from sprawl._native import encode_batch
from tests.support.api.calls import ask, payloads
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

_TOPIC: Final = "spread"
_PARTITIONS: Final = 12
_PATH: Final = f"/v1/topics/{_TOPIC}/messages"
_ROUNDS: Final = 10
_AT_ONCE: Final = 5
_TIMEOUT_S: Final = 60


class Message(NamedTuple):
    """A message whose number is both its payload and its idempotency key."""

    number: int

    @property
    def key(self) -> str:
        return f"k{self.number % 50}"

    def line(self) -> bytes:
        name = str(self.number)
        return json.dumps({"payload": name, "key": self.key, "idempotency_key": name}).encode()


Results = list[dict[str, Any]]


def _post(node: NodeProcess, content: Any, media_type: str) -> httpx.Response:
    return httpx.post(
        node.url + _PATH, content=content, headers={"Content-Type": media_type}, timeout=_TIMEOUT_S
    )


def _results(answer: httpx.Response) -> Results:
    found: Results = answer.json().get("results", [])
    return found


def _raw(node: NodeProcess, messages: Sequence[Message]) -> Results:
    return [
        httpx.post(
            node.url + _PATH,
            content=str(message.number),
            headers={"Sprawl-Key": message.key, "Idempotency-Key": str(message.number)},
            timeout=_TIMEOUT_S,
        ).json()
        for message in messages
    ]


def _alias(node: NodeProcess, messages: Sequence[Message]) -> Results:
    return [
        httpx.post(
            f"{node.url}/publish",
            json={"topic": _TOPIC, "payload": str(m.number), "key": m.key, "id": str(m.number)},
            timeout=_TIMEOUT_S,
        ).json()
        for m in messages
    ]


def _json(node: NodeProcess, messages: Sequence[Message]) -> Results:
    body = b'{"messages":[%b]}' % b",".join(message.line() for message in messages)
    return _results(_post(node, body, "application/vnd.sprawl.messages+json"))


def _lines(node: NodeProcess, messages: Sequence[Message]) -> Results:
    def body() -> Iterator[bytes]:
        for message in messages:
            yield message.line() + b"\n"

    answer = _post(node, body(), "application/x-ndjson")
    return [json.loads(line) for line in answer.text.splitlines()]


def _batches(node: NodeProcess, messages: Sequence[Message]) -> Results:
    batches = (
        encode_batch([(None, b"%d" % message.number, None, 0)], producer=(message.number, 0, 0))
        for message in messages
    )
    return _results(_post(node, b"".join(batches), "application/x-sprawl-batch"))


def _websocket(node: NodeProcess, messages: Sequence[Message]) -> Results:
    with connect(node.url.replace("http", "ws") + _PATH, open_timeout=_TIMEOUT_S) as socket:
        for message in messages:
            socket.send(b'{"publish":%b}' % message.line(), text=True)
        return [json.loads(socket.recv(_TIMEOUT_S)).get("receipt", {}) for _ in messages]


_FORMS: Final[tuple[Callable[[NodeProcess, Sequence[Message]], Results], ...]] = (
    _raw,
    _alias,
    _json,
    _lines,
    _batches,
    _websocket,
)


@pytest.fixture
def three(nodes: Nodes) -> list[NodeProcess]:
    """Start three replicas with continuous leadership transfers."""
    made = [nodes.make("one")]
    made += [nodes.make(name, made[0]) for name in ("two", "three")]
    for node in made:
        node.program = "transferring"
        node.start()
    until(lambda: len({row["leader"] for row in ask(made[0], "/v1/slots")["slots"]}) > 1)
    return made


@pytest.mark.long
@pytest.mark.single_leader
@pytest.mark.no_failover
def test_every_form_of_publishing_reaches_every_partition(three: list[NodeProcess]) -> None:
    made = httpx.put(
        f"{three[0].url}/v1/topics/{_TOPIC}", json={"partitions": _PARTITIONS}, timeout=_TIMEOUT_S
    )
    assert made.status_code == 201, made.text
    draw, numbers = random.Random(1), itertools.count()

    for publish in _FORMS * _ROUNDS:
        missing = [Message(next(numbers)) for _ in range(_AT_ONCE)]

        def all_taken() -> bool:
            """Retry the messages that have not been acknowledged."""
            try:
                results = publish(draw.choice(three), missing)  # noqa: B023 # it has run before the next
            except httpx.TransportError, WebSocketException, OSError:
                return False
            taken = ["offset" in result or "base_offset" in result for result in results]
            taken += [False] * (len(missing) - len(taken))  # noqa: B023
            missing[:] = [m for m, is_taken in zip(missing, taken, strict=True) if not is_taken]  # noqa: B023
            return not missing  # noqa: B023

        until(all_taken)

    expected = sorted(str(number) for number in range(next(numbers)))
    for node in three:
        until(lambda: len(payloads(node, _TOPIC)) >= len(expected))  # noqa: B023 # as above
        assert sorted(payloads(node, _TOPIC)) == expected
