"""A line to an endpoint: kept while it can be, opened again when its other side has gone."""

import pytest

from sprawl.delivery.push.connector import Connector, ReusableConnection
from sprawl.delivery.push.target import read_target
from sprawl.errors import ConnectionFailed
from tests.receiver import OK, Receiver, answer

WAIT_S = 60


def _request(text: str) -> bytes:
    return f"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n{text}".encode()


@pytest.mark.parametrize("last_word", [b"", answer(408)])
async def test_what_ended_while_it_was_idle_is_opened_again(last_word: bytes) -> None:
    with Receiver(lambda _: OK if receiver.texts != ["1", "2"] else last_word) as receiver:
        line = ReusableConnection(Connector(("127.0.0.1",)), read_target(receiver.url()))
        for text in ("1", "2"):
            assert (await line.post(_request(text), WAIT_S)).status == 200
        assert receiver.texts == ["1", "2", "2"] and len(receiver.connections) == 2
        line.close()


async def test_a_new_connection_that_ends_is_a_failure_after_which_it_may_have_come() -> None:
    with Receiver(lambda _: b"") as receiver:
        line = ReusableConnection(Connector(("127.0.0.1",)), read_target(receiver.url()))
        with pytest.raises(ConnectionFailed) as failed:
            await line.post(_request("1"), WAIT_S)
        assert failed.value.outcome == "unknown" and receiver.texts == ["1"]


async def test_answers_before_the_final_one_and_behind_it_are_none() -> None:
    replies = b"HTTP/1.1 103 Early Hints\r\nRetry-After: 1\r\n\r\n" + answer(503) + OK
    with Receiver(lambda _: replies) as receiver:
        line = ReusableConnection(Connector(("127.0.0.1",)), read_target(receiver.url()))
        assert await line.post(_request("1"), WAIT_S) == (503, "")
        line.close()
