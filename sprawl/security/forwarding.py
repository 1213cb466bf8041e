"""Pass principals between nodes without a copy of the ``User:*`` bindings for each.

A large set is sent as its digest, and the receiver attaches its own copy, which is compiled once.
"""

from collections import deque
from dataclasses import replace
from typing import Final

from sprawl.errors import Unavailable
from sprawl.security.acls import AclSet
from sprawl.security.policy import AccessPolicy
from sprawl.security.principal import Principal

# A smaller set is sent whole, so the receiver does not need the same version.
_INLINE_BINDINGS_MAX: Final = 16
# The sender may still have an earlier version. Each version has two sets.
_RECENT_SETS_COUNT: Final = 8


class PrincipalForwarding:
    """Converts principals to and from the form that a peer receives."""

    def __init__(self, policy: AccessPolicy) -> None:
        self._policy: Final = policy
        self._recent: Final = deque[AclSet](maxlen=_RECENT_SETS_COUNT)

    def add_shared(self, shared: AclSet) -> None:
        """Register the current bindings of ``User:*``."""
        for acls in (shared, shared.denials):
            if len(acls.bindings) > _INLINE_BINDINGS_MAX and acls not in self._recent:
                self._recent.appendleft(acls)

    def for_peer(self, principal: Principal) -> Principal:
        """Replace the shared bindings with their digest."""
        if principal.issuer is not None:
            return replace(principal, issuer=self.for_peer(principal.issuer))
        large = (one for one in principal.acls if len(one.bindings) > _INLINE_BINDINGS_MAX)
        if (shared := next((one for one in large if one in self._recent), None)) is None:
            return principal
        others = list(principal.acls)
        others.remove(shared)
        return replace(principal, acls=tuple(others), shared_acls_digest=shared.digest)

    def from_peer(self, principal: Principal) -> Principal:
        """Attach this node's policy and bindings. Raises Unavailable if it lacks their version."""
        if principal.issuer is not None:
            principal = replace(principal, issuer=self.from_peer(principal.issuer))
        acls = [self._deduplicate(one) for one in principal.acls]
        if digest := principal.shared_acls_digest:
            if (
                shared := next((one for one in self._recent if one.digest == digest), None)
            ) is None:
                raise Unavailable("the leader does not have the current ACLs yet", retry_after_s=1)
            acls.append(shared)
        return replace(principal, acls=tuple(acls), shared_acls_digest="", policy=self._policy)

    def _deduplicate(self, acls: AclSet) -> AclSet:
        is_large = len(acls.bindings) > _INLINE_BINDINGS_MAX
        return next((one for one in self._recent if one == acls), acls) if is_large else acls
