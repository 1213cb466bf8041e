"""Reuse and reconnection of webhook connections."""

import pytest

from sprawl.delivery.push.connector import Connector, ReusableConnection
from sprawl.delivery.push.target import read_target
from sprawl.errors import BadAnswer, ConnectionFailed
from tests.support.programs.push_receiver import OK, Receiver, answer

WAIT_S = 60


def _request(text: str) -> bytes:
    return f"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n{text}".encode()


@pytest.mark.parametrize("last_word", [b"", answer(408)])
async def test_closed_idle_connection_is_reopened(last_word: bytes) -> None:
    with Receiver(lambda _: OK if receiver.texts != ["1", "2"] else last_word) as receiver:
        line = ReusableConnection(Connector(("127.0.0.1",)), read_target(receiver.url()))
        for text in ("1", "2"):
            assert (await line.post(_request(text), WAIT_S)).status == 200
        assert receiver.texts == ["1", "2", "2"] and len(receiver.connections) == 2
        line.close()


async def test_closed_new_connection_has_an_unknown_outcome() -> None:
    with Receiver(lambda _: b"") as receiver:
        line = ReusableConnection(Connector(("127.0.0.1",)), read_target(receiver.url()))
        with pytest.raises(ConnectionFailed) as failed:
            await line.post(_request("1"), WAIT_S)
        assert failed.value.outcome == "unknown" and receiver.texts == ["1"]


async def test_interim_and_extra_responses_are_ignored() -> None:
    replies = b"HTTP/1.1 103 Early Hints\r\nRetry-After: 1\r\n\r\n" + answer(503) + OK
    with Receiver(lambda _: replies) as receiver:
        line = ReusableConnection(Connector(("127.0.0.1",)), read_target(receiver.url()))
        assert await line.post(_request("1"), WAIT_S) == (503, "", "", "")
        assert (await line.post(_request("2"), WAIT_S)).status == 503
        assert len(receiver.connections) == 2, "responses may no longer match their requests"
        line.close()


@pytest.mark.medium
async def test_status_counts_if_the_body_never_arrives() -> None:
    head = b"HTTP/1.1 429 Later\r\nRetry-After: 60\r\nContent-Length: 9\r\n\r\n"
    with Receiver(lambda _: head) as receiver:
        line = ReusableConnection(Connector(("127.0.0.1",)), read_target(receiver.url()))
        assert await line.post(_request("1"), WAIT_S) == (429, "60", "", "")
        line.close()


async def test_protocol_switch_is_an_invalid_response() -> None:
    with Receiver(lambda _: answer(101, Connection="upgrade", Upgrade="h2c")) as receiver:
        line = ReusableConnection(Connector(("127.0.0.1",)), read_target(receiver.url()))
        with pytest.raises(BadAnswer):
            await line.post(_request("1"), WAIT_S)
