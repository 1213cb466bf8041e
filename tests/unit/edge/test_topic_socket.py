"""Credit, publishing and errors on a topic WebSocket."""

import json
from collections.abc import Callable

import pytest
from websockets.client import ClientProtocol
from websockets.frames import Frame
from websockets.uri import parse_uri

from sprawl._native import Engine
from sprawl.edge.streams import topic_socket
from sprawl.edge.streams.topic_socket import TopicSocket
from sprawl.edge.transport.websocket import WebSocket
from sprawl.limits import ACK_BODY_BYTES_MAX
from tests.support.fakes.plain_node import PlainConnection, PlainRequest, PlainWatcher
from tests.unit.edge.local_log import LocalLog

with_disk = pytest.mark.parametrize("has_disk", [True])


class Session:
    """One client of one topic."""

    def __init__(
        self, log: LocalLog, watcher: PlainWatcher, query: bytes = b"from=earliest"
    ) -> None:
        self.soon: list[Callable[[], None]] = []
        self.connection = PlainConnection()
        reader = log.engine.reader("t", query, "ws-json", None, log.now_ns)
        application = TopicSocket(
            log.engine,
            reader,
            "t",
            ("127.0.0.1", 40_000),
            watcher=watcher,
            connect=pytest.fail,
            call_soon=self.soon.append,
            now_ns=lambda: log.now_ns,
        )
        self.socket = WebSocket(self.connection, application)
        self.client = ClientProtocol(parse_uri("ws://localhost/x"))
        self.client.send_request(self.client.connect())
        lines = b"".join(self.client.data_to_send()).decode().split("\r\n")[1:-2]
        headers = [
            (name.lower().encode(), value.strip().encode())
            for name, value in (line.split(":", 1) for line in lines)
        ]
        self.socket.open(self.socket.handshake(PlainRequest(headers=headers)))
        self.received()

    def received(self) -> list[dict[str, object]]:
        while self.soon:
            self.soon.pop()()
        data = bytes(self.connection.written)
        self.connection.written.clear()
        if data:
            self.client.receive_data(data)
        frames = [event for event in self.client.events_received() if isinstance(event, Frame)]
        return [json.loads(bytes(frame.data)) for frame in frames if frame.opcode == 1]

    def send(self, message: object) -> list[dict[str, object]]:
        self.client.send_text(json.dumps(message).encode())
        self.socket.feed(b"".join(self.client.data_to_send()))
        return self.received()


@pytest.fixture(autouse=True)
def _no_time_slice(monkeypatch):
    """Process all input at once, because these tests have no event loop."""
    monkeypatch.setattr("sprawl.edge.transport.websocket._TIME_SLICE_S", 3_600)


@pytest.fixture
def session(log: LocalLog, watcher: PlainWatcher) -> Session:
    for number in range(5):
        log.store("t", b"%d" % number)
    return Session(log, watcher)


def payloads(messages: list[dict[str, object]]) -> list[object]:
    return [message["payload"] for message in messages]


def kinds(responses: list[dict[str, object]]) -> list[str]:
    return [kind for response in responses for kind in response]


def set_durability(log: LocalLog, level: str) -> None:
    log.engine.topics.put("t", {"durability": level})
    log.sync()


def test_no_delivery_before_the_first_credit(session: Session, watcher: PlainWatcher) -> None:
    watcher.wake()
    assert session.received() == []


def test_credit_limits_delivery_and_accumulates(session: Session) -> None:
    assert payloads(session.send({"credit": {"messages": 2}})) == ["0", "1"]
    assert payloads(session.send({"credit": {"messages": 1}})) == ["2"]
    assert payloads(session.send({"credit": {"messages": 9}})) == ["3", "4"]


def test_unused_credit_applies_to_later_messages(
    session: Session, log: LocalLog, watcher: PlainWatcher
) -> None:
    session.send({"credit": {"messages": 6}})
    log.store("t", b"5")
    log.store("t", b"6")
    watcher.wake()
    assert payloads(session.received()) == ["5"]


def test_byte_credit_limits_delivery(session: Session) -> None:
    assert len(session.send({"credit": {"bytes": 1}})) == 1
    # The first overdrew the credit; one byte more does not make it positive.
    assert session.send({"credit": {"bytes": 1}}) == []
    assert len(session.send({"credit": {"bytes": 10_000}})) == 4


def test_the_smaller_credit_applies(session: Session) -> None:
    assert len(session.send({"credit": {"messages": 4, "bytes": 1}})) == 1


def test_delivery_pauses_while_the_write_buffer_is_full(session: Session) -> None:
    session.socket.write_paused()
    assert session.send({"credit": {"messages": 5}}) == []
    session.socket.write_resumed()
    assert len(session.received()) == 5


def test_publish_returns_a_receipt(session: Session, log: LocalLog) -> None:
    (response,) = session.send({"publish": {"payload": "5"}})
    assert response["receipt"]["topic"] == "t"  # type: ignore[index]
    log.sync()
    assert log.read("t", b"from=earliest") == list(range(6))


@with_disk
def test_receipt_waits_for_sync(session: Session, log: LocalLog, watcher: PlainWatcher) -> None:
    assert session.send({"publish": {"payload": "a"}}) == []
    watcher.sync(log.engine.synced_mark)
    assert session.received() == []
    log.sync()
    watcher.sync(log.engine.synced_mark)
    assert kinds(session.received()) == ["receipt"]


@with_disk
def test_responses_keep_command_order(
    session: Session, log: LocalLog, watcher: PlainWatcher
) -> None:
    publish = {"publish": {"payload": "m"}}
    session.send(publish)
    log.sync()
    first_mark = log.engine.synced_mark
    set_durability(log, "memory")
    # Neither waits for the disk itself, but the receipt before it does.
    assert session.send(publish) == []
    assert session.send({"publish": {}}) == []
    set_durability(log, "disk")
    session.send(publish)
    watcher.sync(first_mark)
    assert kinds(session.received()) == ["receipt", "receipt", "problem"]
    log.sync()
    watcher.sync(log.engine.synced_mark)
    assert kinds(session.received()) == ["receipt"]
    set_durability(log, "memory")
    assert kinds(session.send(publish)) == ["receipt"]


@with_disk
def test_a_receipt_for_a_client_that_left_is_dropped(
    session: Session, engine: Engine, log: LocalLog, watcher: PlainWatcher
) -> None:
    session.send({"publish": {"payload": "a"}})
    session.socket.closed()
    log.sync()
    watcher.sync(engine.synced_mark)
    assert session.received() == []


@with_disk
def test_too_many_unsynced_responses_close_the_connection(
    session: Session,
    watcher: PlainWatcher,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(topic_socket, "WRITE_BUFFER_BYTES_MAX", 1000)
    for _ in range(100):
        if session.client.close_rcvd is None:
            assert session.send({"publish": {"payload": "a"}}) == []
    assert len(watcher.unsynced) == 1
    assert session.client.close_rcvd is not None
    assert session.client.close_rcvd.code == 1013


@with_disk
def test_evicted_messages_are_read_from_disk(
    session: Session, log: LocalLog, watcher: PlainWatcher
) -> None:
    log.seal()
    assert session.send({"credit": {"messages": 5}}) == []
    # More credit and new messages do not start a second disk read.
    assert session.send({"credit": {"messages": 5}}) == []
    watcher.wake()
    assert len(watcher.fetching) == 1
    watcher.give(log.page)
    assert len(session.received()) == 5


@with_disk
def test_a_disk_that_cannot_be_read_ends_the_connection(
    session: Session, log: LocalLog, watcher: PlainWatcher
) -> None:
    log.seal()
    session.send({"credit": {"messages": 5}})
    watcher.give(None)
    session.received()
    assert session.client.close_rcvd is not None
    assert session.client.close_rcvd.code == 1011


@pytest.mark.parametrize(
    ("message", "code", "location"),
    [
        ({"publish": {"topic": "x"}}, "invalid_member", "/topic"),
        ({"ack": ["x"]}, "not_available", None),
        ({"credit": {}}, "missing_member", "/credit"),
        ({"credit": {"messages": -1}}, "invalid_member", "/credit/messages"),
        ({"credit": {"messages": 1, "bytes": 1 << 53}}, "invalid_member", "/credit/bytes"),
        ({"credit": {"messages": 1.5}}, "invalid_member", "/credit/messages"),
        ({"credit": {"messages": True}}, "invalid_member", "/credit/messages"),
        ({"credit": {"message": 1}}, "invalid_member", "/credit/message"),
        ({"credit": 5}, "invalid_member", "/credit"),
        ({"other": 1}, "invalid_member", "/other"),
        ({"credit": {"messages": 1}, "publish": {}}, "invalid_member", None),
        ([], "invalid_member", None),
    ],
)
def test_invalid_command_returns_a_problem_without_closing(
    session: Session, message: object, code: str | None, location: str | None
) -> None:
    (response,) = session.send(message)
    problem = response["problem"]
    assert isinstance(problem, dict)
    assert (problem.get("code"), problem.get("location")) == (code, location)
    assert session.socket.is_open


def test_binary_message_is_rejected(session: Session) -> None:
    session.client.send_binary(b"x")
    session.socket.feed(b"".join(session.client.data_to_send()))
    (response,) = session.received()
    assert response["problem"]["code"] == "unsupported_media_type"  # type: ignore[index]


def test_read_with_a_limit_ends_the_connection(log: LocalLog, watcher: PlainWatcher) -> None:
    log.publish("t", 6)
    session = Session(log, watcher, b"from=earliest&limit=5")
    assert len(session.send({"credit": {"messages": 9}})) == 5
    assert session.client.close_rcvd is not None
    assert session.client.close_rcvd.code == 1000


def test_lost_connection_is_not_watched(session: Session, watcher: PlainWatcher) -> None:
    assert len(watcher.watched) == 1
    session.socket.closed()
    assert watcher.watched == {}


def test_a_published_value_loses_only_its_white_space(session: Session) -> None:
    session.client.send_text(b'{"publish": {\n"json": [1.10,\r\n 123456789012345678901]}}')
    session.socket.feed(b"".join(session.client.data_to_send()))
    session.received()
    session.client.send_text(b'{"credit":{"messages":9}}')
    session.socket.feed(b"".join(session.client.data_to_send()))
    while session.soon:
        session.soon.pop()()
    assert b"[1.10,123456789012345678901]" in session.connection.written


def test_a_deep_or_malformed_publish_gets_an_error_and_keeps_its_connection(session: Session):
    # Each step of the parsing overflows the stack at another depth.
    values = [b"[" * 2**power + b"]" * 2**power for power in range(10, 21)]
    for value in (*values, b"1 " * ACK_BODY_BYTES_MAX):
        session.client.send_text(b'{"publish":{"json":%b}}' % value)
        session.socket.feed(b"".join(session.client.data_to_send()))
        (response,) = session.received()
        assert response["problem"]["status"] == 400
    assert response["problem"]["code"] == "bad_json"


def test_only_a_publish_may_exceed_the_limit_of_an_ack(session: Session) -> None:
    (response,) = session.send({"credit": "a" * ACK_BODY_BYTES_MAX})
    assert response["problem"]["code"] == "too_large"
    (response,) = session.send({"publish": {"payload": "a" * ACK_BODY_BYTES_MAX}})
    assert "receipt" in response
