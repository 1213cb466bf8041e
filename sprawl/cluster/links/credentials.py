"""The secrets and certificates of links, and their check after a rotation or an expiry."""

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Final

from sprawl.cluster.addresses import Address
from sprawl.cluster.links.connection import Connection
from sprawl.cluster.links.handlers import Spawn
from sprawl.cluster.links.handshake import PURPOSE, rejection_error
from sprawl.cluster.links.hello import Rejection
from sprawl.cluster.links.trust import PeerTrust
from sprawl.errors import (
    ConnectionFailed,
    SprawlError,
)
from sprawl.limits import (
    LINK_HANDSHAKE_S,
)
from sprawl.security import KeyRing

OneShot = Callable[[Address], AbstractAsyncContextManager[Connection]]


class LinkCredentials:
    """The current credentials. ``one_shot`` opens an authenticated connection to an address."""

    def __init__(self, trust: PeerTrust, one_shot: OneShot, spawn: Spawn) -> None:
        self.trust: Final = trust
        self.keys: Sequence[bytes] = trust.ring.derive(PURPOSE)
        """The handshake keys. The first is used for dialing."""
        self.reauthentication: asyncio.Task[None] | None = None
        self._one_shot: Final = one_shot
        self._spawn: Final = spawn

    @property
    def authorities(self) -> frozenset[bytes]:
        """The CAs that this node trusts."""
        return self.trust.certificates.authorities if self.trust.certificates else frozenset()

    def use_ring(self, ring: KeyRing) -> None:
        """Use new cluster secrets. Peers that used a removed one must authenticate again."""
        self.keys = ring.derive(PURPOSE)

    def accepts_host(self, host: str, now_ns: int) -> bool:
        """Return False for a remote host if there is no cluster secret."""
        trust = self.trust
        return trust.ring.is_secret or trust.is_insecure or trust.local_addresses.has(host, now_ns)

    def check(self, links: Iterable[Connection]) -> None:
        """Start to authenticate a peer again if a credential of its link is no longer valid."""
        if self.reauthentication and not self.reauthentication.done():
            return
        # OpenSSL uses the system clock, not node time.
        keys, authorities, now_s = self.keys, self.authorities, time.time()
        for link in links:
            is_expired = link.certificate_end_s < now_s
            if is_expired or link.handshake_key not in keys or not link.authorities <= authorities:
                work = self._reauthenticate(link)
                self.reauthentication = self._spawn("links.reauthenticate", work)
                return

    async def _reauthenticate(self, link: Connection) -> None:
        """Close a link unless its peer passes a new handshake.

        Its session keys do not depend on the old credentials alone, so it need not be interrupted.
        """
        assert link.peer is not None, "a link knows its peer"
        try:
            async with asyncio.timeout(LINK_HANDSHAKE_S), self._one_shot(link.peer.address) as new:
                if new.peer != link.peer:
                    raise rejection_error(Rejection.WRONG_NODE)
                link.handshake_key, link.authorities = new.handshake_key, new.authorities
                link.certificate_end_s = new.certificate_end_s
        except SprawlError, TimeoutError:
            is_expired = link.certificate_end_s < time.time()
            cause = "its certificate has expired" if is_expired else "its secret or CA was removed"
            link.close(ConnectionFailed(cause, code="connection_lost"))
