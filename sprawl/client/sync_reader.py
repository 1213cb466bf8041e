"""The reader of the blocking client."""

from collections.abc import Iterator
from contextlib import suppress

from sprawl.client.background import BackgroundLoop
from sprawl.client.message import Message
from sprawl.client.reader import Reader as AsyncReader
from sprawl.errors import Closed


class Reader:
    """A blocking iterator over a topic or pattern. See ``sprawl.client.Reader``."""

    def __init__(self, loop: BackgroundLoop, reader: AsyncReader) -> None:
        self._loop = loop
        self._reader = reader

    @property
    def cursor(self) -> str:
        """The position after the last message returned, or empty before the first page.

        To resume on any node, pass ``from_=f"cursor:{cursor}"`` to ``Client.read``.
        """
        return self._reader.cursor

    @property
    def gaps_count(self) -> int:
        """Number of gaps skipped."""
        return self._reader.gaps_count

    def __iter__(self) -> Iterator[Message]:
        return self

    def __next__(self) -> Message:
        # Consume in the calling thread, so that an interrupt cannot drop a message in transit.
        while (message := self._reader.taken()) is None:
            if not self._loop.call(self._reader.fill()):
                raise StopIteration
        return message

    def pages(self) -> Iterator[list[Message]]:
        """Iterate a page at a time, which has less overhead per message.

        Yields:
            Non-empty lists of messages.
        """
        for first in self:
            yield [first, *iter(self._reader.taken, None)]

    def start(self) -> None:
        """Resolve the starting position now, so that no later publish is missed.

        Otherwise the first iteration does this.

        Raises:
            NotFound: The topic does not exist.
            SprawlError: The first request failed.
        """
        self._loop.call(self._reader.start())

    def close(self) -> None:
        """Stop reading. Threads that are waiting for a message end their iteration."""
        with suppress(Closed):
            self._loop.call(self._reader.aclose())
