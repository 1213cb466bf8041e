"""A client of an HTTP listener, without a socket."""

import asyncio
import re


class Client(asyncio.Transport):
    """A connection that records what the server writes before it closes."""

    def __init__(self, listener):
        super().__init__({"peername": ("127.0.0.1", 1)})
        self.received = b""
        self.is_closed = False
        self.protocol = listener.factory()
        self.protocol.connection_made(self)

    @property
    def offsets(self):
        return [int(offset) for offset in re.findall(rb'"offset":(\d+)', self.received)]

    def write(self, data):
        assert not self.is_closed
        self.received += data

    def close(self):
        self.is_closed = True

    abort = write_eof = close

    def is_closing(self):
        return self.is_closed

    def set_write_buffer_limits(self, high=None, low=None):
        pass
