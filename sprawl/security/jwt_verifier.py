"""Verify the signature and standard claims of a JWT."""

import logging
from typing import Any, Final, NamedTuple

import jwt

from sprawl.limits import KIB, TTL_S_MAX
from sprawl.security.jwks import KeySet, PublicKey
from sprawl.security.rules import NAME_CHARS_MAX, hash_token
from sprawl.system.clock import SECOND_NS, Clock

JWT_CHARS_MAX: Final = 16 * KIB
CLOCK_SKEW_S: Final = 60
"""How far the issuer's clock may be ahead. It applies to ``nbf`` and ``iat``, not to ``exp``."""

_CACHE_CHARS_MAX: Final = 8 * KIB * KIB
_LOG_INTERVAL_NS: Final = 10 * SECOND_NS

_log: Final = logging.getLogger("sprawl.auth")


class VerifiedJwt(NamedTuple):
    """The contents of a JWT, and the key that verified it."""

    subject: str
    expires_at_s: int
    claims: dict[str, Any]
    key: PublicKey


class JwtVerifier:
    """Verifies the JWTs of one issuer without blocking, and caches the results."""

    def __init__(self, issuer: str, audience: str, key_set: KeySet, clock: Clock) -> None:
        self.issuer: Final = issuer
        self.audience: Final = audience
        self.key_set: Final = key_set
        self._clock = clock
        self._cache: dict[str, VerifiedJwt] = {}
        self._cached_chars = 0
        self._logged_ns: dict[type[Exception], int] = {}

    def verify(self, token: str) -> VerifiedJwt | None:
        """Return the contents of a valid JWT, or None."""
        digest = hash_token(token)
        verified = self._cache.get(digest)
        if verified is None or verified.key not in self.key_set.keys:
            try:
                verified = self._decode(token)
            except (jwt.PyJWTError, ValueError, TypeError, OverflowError, RecursionError) as error:
                self._log_rejection(error)
                return None
            if self._cached_chars > _CACHE_CHARS_MAX:
                self._cache, self._cached_chars = {}, 0
            self._cache[digest] = verified
            self._cached_chars += len(token)
        return verified if self._clock.now_ns() < verified.expires_at_s * SECOND_NS else None

    def has_key(self, fingerprint: str) -> bool:
        """Return True if the issuer still publishes a key. Request a refresh if it is unknown."""
        if any(key.fingerprint == fingerprint for key in self.key_set.keys):
            return True
        self.key_set.request_refresh()
        return False

    def _decode(self, token: str) -> VerifiedJwt:
        if len(token) > JWT_CHARS_MAX:
            raise ValueError(f"it exceeds {JWT_CHARS_MAX} characters")
        header = jwt.get_unverified_header(token)
        for key in self.key_set.keys:
            if (
                header.get("kid", key.key_id) != key.key_id
                or header.get("alg") not in key.algorithms
            ):
                continue
            try:
                claims = jwt.decode(
                    token,
                    jwt.Key.load(key.key, header["alg"]),
                    issuer=[self.issuer],
                    audience=self.audience,
                    leeway=CLOCK_SKEW_S,
                    options={"require": ["exp", "sub"]},
                )
            except jwt.InvalidSignatureError:
                continue
            subject = claims["sub"]
            if not (0 < len(subject) <= NAME_CHARS_MAX and subject.isprintable()):
                raise ValueError(f"sub must have 1 to {NAME_CHARS_MAX} printable characters")
            if int(claims["exp"]) > self._clock.now_ns() // SECOND_NS + TTL_S_MAX:
                raise ValueError("exp is over 100 years away; it must be in seconds")
            return VerifiedJwt(subject, int(claims["exp"]), claims, key)
        self.key_set.request_refresh()
        raise jwt.InvalidSignatureError("no key of the issuer matches its signature")

    def _log_rejection(self, error: Exception) -> None:
        """Tell the operator the cause, which the 401 response does not reveal."""
        now_ns, last_ns = self._clock.monotonic_ns(), self._logged_ns.get(type(error))
        if last_ns is None or now_ns - last_ns >= _LOG_INTERVAL_NS:
            self._logged_ns[type(error)] = now_ns
            _log.warning("rejected a JWT: %s", str(error))
