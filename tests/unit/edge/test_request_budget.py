"""The budget for the large requests that Python handlers are serving."""

from sprawl._native import Engine
from sprawl.limits import ACTIVE_REQUEST_BYTES_MAX, MIB
from tests.support.api.raw_http import request


def test_a_large_body_is_charged_until_its_response_or_disconnect():
    engine = Engine(
        memory_bytes_max=16 * MIB,
        chunk_bytes=MIB,
        dedup_keys_max=1,
        topics_max=1,
        seed=1,
        node_id="n",
    )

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
