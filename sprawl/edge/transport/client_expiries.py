"""Find the client certificates in use that are about to expire.

A node learns of a client's certificate only from a handshake, so each name counts with the last
certificate that it has presented.
"""

import ssl
import weakref
from collections import OrderedDict
from typing import Final, NamedTuple

from sprawl.security.certificates import Validity, validity_between
from sprawl.system.clock import SECOND_NS, rfc3339

_NAMES_MAX: Final = 10_000
# A certificate with a shorter life is renewed automatically, and a warning would come too late.
_LIFETIME_NS_MIN: Final = 7 * 86_400 * SECOND_NS
_SCAN_INTERVAL_NS: Final = 60 * SECOND_NS


class _Handshake(NamedTuple):
    validity: Validity
    at_ns: int
    session: weakref.ref[ssl.SSLObject]

    def is_expiring(self, now_ns: int) -> bool:
        """Return True if the certificate is near its end, and its client has not gone before."""
        _, warn_at_ns, end_ns = self.validity
        is_used = self.at_ns >= warn_at_ns or self.session() is not None
        return is_used and warn_at_ns <= now_ns < end_ns


class ClientExpiries:
    """The last handshake of each client name. ``expiring`` has the end times that ``scan`` found."""

    def __init__(self) -> None:
        self.expiring: dict[str, int] = {}
        # The least recent handshake is first.
        self._handshakes: Final[OrderedDict[str, _Handshake]] = OrderedDict()
        self._next_scan_ns = 0

    def record(self, name: str, session: ssl.SSLObject, now_ns: int) -> None:
        """Record the verified certificate of a completed handshake."""
        certificate = session.getpeercert() or {}
        start_ns, end_ns = (
            ssl.cert_time_to_seconds(str(certificate[field])) * SECOND_NS
            for field in ("notBefore", "notAfter")
        )
        handshake = _Handshake(validity_between(start_ns, end_ns), now_ns, weakref.ref(session))
        self._handshakes.pop(name, None)
        self.expiring.pop(name, None)
        if end_ns - start_ns < _LIFETIME_NS_MIN:
            return
        self._handshakes[name] = handshake
        if handshake.is_expiring(now_ns):
            self.expiring[name] = end_ns
        if len(self._handshakes) > _NAMES_MAX:
            self.expiring.pop(self._handshakes.popitem(last=False)[0], None)

    def scan(self, now_ns: int) -> None:
        """Update ``expiring`` for the passage of time, at most once a minute."""
        if now_ns >= self._next_scan_ns:
            self._next_scan_ns = now_ns + _SCAN_INTERVAL_NS
            self.expiring = {
                name: one.validity.end_ns
                for name, one in self._handshakes.items()
                if one.is_expiring(now_ns)
            }

    def describe(self) -> str:
        """Summarize the expiring certificates without their names, or return an empty string."""
        if not self.expiring:
            return ""
        count, first_end = len(self.expiring), rfc3339(min(self.expiring.values()))
        more = f", and {count - 1} more soon after" if count > 1 else ""
        return f"the certificate of a client expires at {first_end}{more}"
