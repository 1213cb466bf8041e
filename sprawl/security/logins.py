"""Cache authentication results, and bound the failed logins of each client address.

An address that has used up its failures is not locked out. Its cached credentials still pass at
once, and its other credentials queue to be verified at a fixed rate.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from ipaddress import ip_network
from typing import Final, Literal, NamedTuple
from weakref import WeakValueDictionary

from sprawl.errors import NotAllowed, RateLimited, SprawlError
from sprawl.limits import (
    FAILED_LOGINS_BURST,
    FAILED_LOGINS_PER_S,
    LOGIN_CACHE_MAX,
    THROTTLED_LOGINS_PER_S,
)
from sprawl.security.authenticator import RuleAuthenticator, users_unavailable
from sprawl.security.principal import Principal
from sprawl.security.scram import Verifier, derive_stored_key

# A node usually has the cluster's users a few milliseconds after it is ready.
_USERS_WAIT_S: Final = 1.0
_KEYS_WAIT_S: Final = 2.0


class Credential(NamedTuple):
    """A bearer token, a ticket, the name in a verified client certificate, or a SCRAM proof.

    For SCRAM, ``value`` is the StoredKey in hex that the proof of ``user`` yields. For a
    certificate, ``user`` is its subject.
    """

    kind: Literal["token", "ticket", "certificate", "scram", "anonymous"]
    value: str
    user: str = ""

    def __repr__(self) -> str:
        return f"Credential({self.kind})"


class Attempt(NamedTuple):
    """A login. ``done`` receives its result, unless it ``is_abandoned`` while it is queued."""

    credential: Credential
    done: Callable[[Principal | SprawlError], None]
    is_abandoned: Callable[[], bool]


def has_expired(principal: Principal) -> bool:
    """Return True if the principal's credential has expired."""
    return principal.expires_at_s is not None and principal.expires_at_s <= time.time()


def invalid_credential(credential: Credential) -> NotAllowed:
    """Build the 401 error for a credential that was not accepted."""
    subject = "user name or password" if credential.kind == "scram" else credential.kind
    detail = f"the {subject} is unknown, revoked or expired"
    return NotAllowed(detail, code="unauthenticated")


class Logins:
    """Authenticates the credentials that clients present."""

    def __init__(self, authenticator: RuleAuthenticator) -> None:
        self._authenticator: Final = authenticator
        self._loop: Final = asyncio.get_running_loop()
        self._accepted: Final[dict[Credential, Principal]] = {}
        # Repeating one of these is not a new guess, so a misconfigured client keeps getting 401.
        self._rejected: Final[set[Credential]] = set()
        # The time at which each address has its full burst of failures again.
        self._burst_refilled_at_s: Final[dict[str, float]] = {}
        self._queues: Final[dict[str, deque[Attempt]]] = {}
        # The start time and attempt of each login that waits for the cluster's users or JWT keys.
        self._deferred: list[tuple[float, Attempt]] = []
        self._hashing_lock: Final = asyncio.Lock()
        self._hashing_locks_by_source: Final = WeakValueDictionary[str, asyncio.Lock]()

    @property
    def has_current_users(self) -> bool:
        """Whether a rejected credential is known to be invalid."""
        return self._authenticator.has_current_users

    def submit(self, address: str, attempt: Attempt) -> None:
        """Authenticate a credential, immediately unless ``address`` has failed too often."""
        if attempt.credential in self._rejected:
            attempt.done(invalid_credential(attempt.credential))
            return
        if (principal := self._cached_principal(attempt.credential)) is not None:
            attempt.done(principal)
            return
        source = _throttle_key(address)
        if source in self._queues:
            self._queues[source].append(attempt)
        elif self._is_throttled(source):
            self._queues[source] = deque([attempt])
            self._schedule_next_attempt(source)
        else:
            self._complete(source, attempt)

    async def hash_password(
        self, address: str, user: str, password: str, verifiers: Sequence[Verifier]
    ) -> Credential:
        """Convert a password to a credential for ``submit``. Addresses take turns on one thread."""
        source = _throttle_key(address)
        async with self._hashing_locks_by_source.setdefault(source, asyncio.Lock()):
            if self._is_throttled(source):
                await asyncio.sleep(1 / THROTTLED_LOGINS_PER_S)
            async with self._hashing_lock:
                stored_key = await asyncio.to_thread(derive_stored_key, password, verifiers)
        return Credential("scram", stored_key.hex(), user)

    def recheck(self, credential: Credential) -> Principal | None:
        """Return the current principal of a credential that is in use, or None if it is invalid."""
        return self._cached_principal(credential) or self._verify(credential, redeemed=True)

    def forget_results(self) -> None:
        """Discard all cached results, because the rules have changed."""
        self._accepted.clear()
        self.forget_rejections()

    def forget_rejections(self) -> None:
        """Discard cached rejections. Call this periodically: a JWT can become valid with time."""
        self._rejected.clear()
        self._resume_deferred()

    def _resume_deferred(self) -> None:
        deferred, self._deferred = self._deferred, []
        for started_s, attempt in deferred:
            if attempt.is_abandoned():
                continue
            if self._should_defer(attempt.credential, self._loop.time() - started_s):
                self._deferred.append((started_s, attempt))
            elif self._authenticator.has_current_users:
                principal = self._verify(attempt.credential)
                attempt.done(principal or invalid_credential(attempt.credential))
            else:
                attempt.done(users_unavailable())

    def _should_defer(self, credential: Credential, waited_s: float) -> bool:
        """Return True if a rejected credential may become valid with data that is being loaded."""
        if not self._authenticator.has_current_users:
            return waited_s < _USERS_WAIT_S
        may_need_key = credential.kind == "ticket" or (
            credential.kind == "token" and credential.value.count(".") == 2
        )
        return may_need_key and waited_s < _KEYS_WAIT_S and self._authenticator.is_refreshing_keys

    def _cached_principal(self, credential: Credential) -> Principal | None:
        principal = self._accepted.get(credential)
        return None if principal is None or has_expired(principal) else principal

    def _verify(self, credential: Credential, *, redeemed: bool = False) -> Principal | None:
        if credential.kind == "ticket":
            return self._authenticator.authenticate_ticket(credential.value, redeemed=redeemed)
        if credential.kind == "scram":
            # Never cached: a correct guess of a password would bypass the queue of its address.
            stored_key = bytes.fromhex(credential.value)
            return self._authenticator.authenticate_scram(credential.user, stored_key)
        if credential.kind == "anonymous":
            return self._authenticator.authenticate_anonymous()
        if credential.kind == "token":
            principal = self._authenticator.authenticate_token(credential.value)
        else:
            principal = self._authenticator.authenticate_certificate(
                credential.value, credential.user
            )
        if principal is not None:
            if len(self._accepted) >= LOGIN_CACHE_MAX:
                del self._accepted[next(iter(self._accepted))]
            self._accepted[credential] = principal
        return principal

    def _complete(self, source: str, attempt: Attempt) -> None:
        result = self._verify(attempt.credential) or self._count_failure(source, attempt.credential)
        if isinstance(result, NotAllowed) and self._should_defer(attempt.credential, 0):
            self._rejected.discard(attempt.credential)
            self._deferred.append((self._loop.time(), attempt))
        else:
            attempt.done(result)

    def _count_failure(self, source: str, credential: Credential) -> SprawlError:
        error = invalid_credential(credential)
        if self._is_throttled(source):
            return RateLimited(f"too many failed logins; {error.detail}", retry_after_s=1)
        # A wrong SCRAM proof yields the same key again only for an unknown user, so a cached
        # rejection would reveal which users exist.
        if credential.kind != "scram" and len(self._rejected) < LOGIN_CACHE_MAX:
            self._rejected.add(credential)
        recovered_s = max(self._burst_refilled_at_s.pop(source, 0), self._loop.time())
        if len(self._burst_refilled_at_s) >= LOGIN_CACHE_MAX:
            del self._burst_refilled_at_s[next(iter(self._burst_refilled_at_s))]
        self._burst_refilled_at_s[source] = recovered_s + 1 / FAILED_LOGINS_PER_S
        return error

    def _is_throttled(self, source: str) -> bool:
        debt_s = self._burst_refilled_at_s.get(source, 0) - self._loop.time()
        return debt_s * FAILED_LOGINS_PER_S > FAILED_LOGINS_BURST - 1

    def _schedule_next_attempt(self, source: str) -> None:
        self._loop.call_later(1 / THROTTLED_LOGINS_PER_S, self._serve_queue, source)

    def _serve_queue(self, source: str) -> None:
        queue = self._queues[source]
        while queue and queue[0].is_abandoned():
            queue.popleft()
        if queue:
            self._schedule_next_attempt(source)
            self._complete(source, queue.popleft())
        else:
            del self._queues[source]


def _throttle_key(address: str) -> str:
    """Return the key for counting failures: an IPv4 address or an IPv6 /64 prefix."""
    if ":" not in address or "." in address:
        return address
    return str(ip_network((address.partition("%")[0], 64), strict=False))
