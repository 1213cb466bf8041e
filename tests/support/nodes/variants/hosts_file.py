"""A node that resolves names under ``.test`` from the JSON file that ``TEST_HOSTS`` names.

The file maps each name to its loopback addresses, and is read at every lookup. Connections by name
go to the first address that accepts, as they do with DNS.
"""

import json
import os
import socket
import sys
from pathlib import Path

import uvloop

from sprawl.cli.node import main

_getaddrinfo = socket.getaddrinfo


def _resolve(host, port, *arguments, **options):
    if not str(host).endswith(".test"):
        return _getaddrinfo(host, port, *arguments, **options)
    addresses = json.loads(Path(os.environ["TEST_HOSTS"]).read_text()).get(host)
    if not addresses:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return [one for at in addresses for one in _getaddrinfo(at, port, *arguments, **options)]


class _Loop(uvloop.Loop):
    async def getaddrinfo(self, host, port, **options):
        return _resolve(host, port, **options)

    async def create_connection(self, factory, host, port, **options):
        *others, last = (one[4][0] for one in _resolve(host, port, type=socket.SOCK_STREAM))
        for address in others:
            try:
                return await super().create_connection(factory, address, port, **options)
            except ConnectionRefusedError:
                continue
        return await super().create_connection(factory, last, port, **options)


if __name__ == "__main__":
    socket.getaddrinfo, uvloop.Loop = _resolve, _Loop
    sys.exit(main())
