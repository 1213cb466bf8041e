"""Certificates of the links while the node runs: they expire, and whoever renews them only replaces files.

In: certificates, the clock. Out: new ones in use, and lines for the log. Invariant: files that cannot be used leave
the certificates from before. Source: docs/design/links.md.
"""

import asyncio
import logging
from typing import Final

from sprawl.clock import SECOND_NS, Clock, rfc3339
from sprawl.errors import StartError
from sprawl.security import Certificates

_log: Final = logging.getLogger("sprawl.cluster")

_LOOK_S: Final = 2.0
_DAY_NS: Final = 86_400 * SECOND_NS
_EXPIRED: Final = "%s expired at %s, and other nodes refuse it: replace it and tls.key, this node takes them up within seconds"
_EXPIRES: Final = (
    "%s expires at %s: replace it and tls.key before, this node takes them up within seconds"
)


async def renew(certificates: Certificates, clock: Clock) -> None:
    """Takes up new files within seconds, until it is cancelled."""
    told = warned = ""
    while True:
        warned = _warn_of_end(certificates, clock.now_ns(), warned)
        await asyncio.sleep(_LOOK_S)
        try:
            if certificates.renew():
                _log.info("cluster certificates read again")
            told = ""
        except StartError as error:
            if error.detail != told:
                _log.error("%s; those from before stay", error.detail)
            told = error.detail


def _warn_of_end(certificates: Certificates, now_ns: int, told: str) -> str:
    """Warns once a day of a certificate that has expired or will soon; ``told`` is what came of the last look."""
    if not certificates.is_near_end(now_ns):
        return ""
    end_ns = certificates.end_ns
    line = _EXPIRED if end_ns <= now_ns else _EXPIRES
    found = f"{line} {end_ns} {now_ns // _DAY_NS}"
    if found != told:
        _log.warning(line, certificates.chain, rfc3339(end_ns))
    return found
