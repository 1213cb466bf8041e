"""Run the link tests on both uvloop and the standard event loop."""

import asyncio
from collections.abc import Callable, Mapping

import pytest
import uvloop


class _StandardLoop(asyncio.SelectorEventLoop):
    """Closes a socket that was accepted just before its server closed, which asyncio would leak."""

    async def _accept_connection2(self, factory, sock, extra, tls, server, *rest):
        if server.is_serving():
            await super()._accept_connection2(factory, sock, extra, tls, server, *rest)
        else:
            sock.close()


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Run each async test once per event loop."""
    return {"uvloop": uvloop.new_event_loop, "asyncio": _StandardLoop}
