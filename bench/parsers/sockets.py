"""Cases for the commands and frames of WebSockets."""

import json
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from bench.api_node import ACCEPTED, TIMEOUT_S
from bench.parsers.documents import MARGIN_BYTES, VALUES, array, fields, nested
from bench.parsers.target import CLOSED, EITHER, REJECTED, Case, Target
from sprawl.limits import MIB, PAYLOAD_BYTES_MAX, PULL_MESSAGES_MAX

_SIZE: Final = PAYLOAD_BYTES_MAX - MARGIN_BYTES
_TOPIC: Final = "/v1/topics/t/messages"
_SUBSCRIPTION: Final = "/v1/subscriptions/t:pull"
_PUBLISH: Final = b'{"publish":{"json":0}}'
_ACK: Final = b'{"ack":{"ack_ids":["a"]}}'
_CONTINUATION, _TEXT, _PONG, _FINAL = 0x0, 0x1, 0xA, 0x80


def cases() -> Iterator[Case]:
    """Yield the cases."""
    for name, build in VALUES.items():
        publish = partial(_command, b'{"publish":{"json":%b}}', build)
        yield Case(f"websocket/publish/{name}", partial(_send, _TOPIC, publish), ACCEPTED)
        ack = partial(_command, b'{"ack":{"ack_ids":["a"],"outputs":[{"json":%b}]}}', build)
        yield Case(f"websocket/output/{name}", partial(_send, _SUBSCRIPTION, ack), REJECTED)
    ids = partial(array, b'"#"', count=PULL_MESSAGES_MAX)
    most = partial(_command, b'{"ack":{"ack_ids":%b}}', ids)
    yield Case("websocket/most-acks", partial(_send, _SUBSCRIPTION, most), ACCEPTED)
    for kind, path, valid in (("topic", _TOPIC, _PUBLISH), ("subscription", _SUBSCRIPTION, _ACK)):
        for name, frames, expected in (
            ("too-deep", partial(_command, b"%b", lambda size: nested(size // 2)), REJECTED),
            ("unknown-fields", partial(_command, b"%b", partial(fields, b"[]")), REJECTED),
            ("credit", partial(_command, b'{"credit":%b}', VALUES["deep"]), REJECTED),
            ("oversized", lambda: _frame(b" " * (PAYLOAD_BYTES_MAX + 1)), (CLOSED,)),
            ("fragments", partial(_fragments, valid), ACCEPTED),
            ("pongs", partial(_after, _frame(b"", _FINAL | _PONG), valid), ACCEPTED),
            ("credits", partial(_after, _frame(b'{"credit":{"bytes":0}}'), valid), EITHER),
        ):
            yield Case(f"websocket/{kind}/{name}", partial(_send, path, frames), expected)


def _frame(data: bytes, first_byte: int = _FINAL | _TEXT) -> bytes:
    """Encode a client's frame. Its mask is zero."""
    is_short = len(data) < 126
    length = bytes([0x80 | len(data)]) if is_short else b"\xff" + len(data).to_bytes(8)
    return bytes([first_byte]) + length + bytes(4) + data


def _command(template: bytes, build: Callable[[int], bytes]) -> bytes:
    return _frame(template % build(_SIZE))


def _fragments(command: bytes) -> bytes:
    spaces = _frame(b" ", _CONTINUATION) * (MIB // 7)
    return _frame(command, _TEXT) + spaces + _frame(b"", _FINAL | _CONTINUATION)


def _after(frame: bytes, command: bytes) -> bytes:
    return frame * (MIB // len(frame)) + _frame(command)


def _send(path: str, frames: Callable[[], bytes], target: Target) -> int:
    """Send frames, and return the status of the first response to a command."""
    url, headers = (
        f"ws://127.0.0.1:{target.port}{path}",
        {"Authorization": f"Bearer {target.token}"},
    )
    with connect(url, additional_headers=headers, proxy=None, ping_interval=None) as client:
        try:
            client.socket.sendall(frames())
            while not (response := json.loads(client.recv(TIMEOUT_S))).keys() & {
                "problem",
                "receipt",
                "results",
            }:
                pass
        except ConnectionClosed, OSError:
            return CLOSED
    target.response = json.dumps(response).encode()
    return response["problem"]["status"] if "problem" in response else 200
