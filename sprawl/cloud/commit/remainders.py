"""Keep the records that did not fit in a leader's report until the coordinator has fetched them.

A second scan could not supply them, because its progress pages may belong to later progress records.
"""

import asyncio
import secrets
from typing import Final

from sprawl.errors import Unavailable
from sprawl.limits import MIB

_CHUNK_BYTES: Final = 8 * MIB
_TOKEN_BYTES: Final = 16
# The coordinator collects at most two reports at a time. The others were abandoned.
_REMAINDERS_MAX: Final = 4
_TTL_S: Final = 60.0


class Remainders:
    """The remaining records of recent reports. A token is valid for one request."""

    def __init__(self) -> None:
        self._records_by_token: Final[dict[bytes, dict[bytes, bytes]]] = {}

    def put(self, records: dict[bytes, bytes]) -> bytes:
        """Keep ``records``, and return their token. It is empty if there are none."""
        if not records:
            return b""
        if len(self._records_by_token) >= _REMAINDERS_MAX:
            del self._records_by_token[next(iter(self._records_by_token))]
        token = secrets.token_bytes(_TOKEN_BYTES)
        self._records_by_token[token] = records
        asyncio.get_running_loop().call_later(_TTL_S, self._records_by_token.pop, token, None)
        return token

    def take(self, token: bytes) -> tuple[dict[bytes, bytes], bytes]:
        """Return the records for one response, and the token of the rest. Raises Unavailable."""
        if (records := self._records_by_token.pop(token, None)) is None:
            raise Unavailable("a leader no longer has the rest of its report", retry_after_s=1)
        chunk, size = {}, 0
        while records and size < _CHUNK_BYTES:
            key, value = records.popitem()
            chunk[key] = value
            size += len(key) + len(value)
        return chunk, self.put(records)
