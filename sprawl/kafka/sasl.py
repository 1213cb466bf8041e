"""SASL PLAIN (RFC 4616) and OAUTHBEARER (RFC 7628). Both carry a token or JWT of the HTTP API."""

import time
from datetime import timedelta
from typing import Final

from sprawl.errors import NotAllowed, RateLimited
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode, ProtocolError
from sprawl.security.logins import Credential

_MECHANISMS: Final = ("PLAIN", "OAUTHBEARER")
_LIFETIME_S_MAX: Final = 366 * 86_400


async def handshake(call: Call) -> Fields:
    """Select the mechanism of the next SaslAuthenticate request."""
    error = ErrorCode.none
    if call.version == 0:
        # Clients require version 0 to be advertised, but use it only with brokers before 1.0.
        error = ErrorCode.unsupported_version
    elif call.request.mechanism not in _MECHANISMS:
        error = ErrorCode.unsupported_sasl_mechanism
    call.login.mechanism = call.request.mechanism
    call.login.has_failed = error != ErrorCode.none
    return {"error_code": error, "mechanisms": _MECHANISMS}


async def authenticate(call: Call) -> Fields:
    """Authenticate the connection, or renew its credential."""
    login = call.login
    mechanism, login.mechanism = login.mechanism, None
    if mechanism is None:
        login.has_failed = True
        return {
            "error_code": ErrorCode.illegal_sasl_state,
            "error_message": "send SaslHandshake first",
        }
    try:
        await login.authenticate(Credential("token", _token(mechanism, call.request.auth_bytes)))
    except (NotAllowed, RateLimited) as error:
        login.record_denial("SaslAuthenticate", error.detail, error.status)
        if isinstance(error, RateLimited):
            # Clients treat a failed authentication as fatal, but retry after a disconnect.
            raise ProtocolError(error.detail) from error
        login.has_failed = True
        return {"error_code": ErrorCode.sasl_authentication_failed, "error_message": error.detail}
    if login.principal is None or login.principal.expires_at_s is None:
        return {}
    lifetime_s = min(int(login.principal.expires_at_s - time.time()), _LIFETIME_S_MAX)
    return {"session_lifetime": timedelta(seconds=max(lifetime_s, 1))}


def _token(mechanism: str, message: bytes) -> str:
    text = message.decode("latin-1")
    if mechanism == "OAUTHBEARER":
        for pair in text.split("\x01")[1:]:
            prefix, _, token = pair.partition(" ")
            if prefix.lower() == "auth=bearer":
                return token.strip()
    elif text.count("\0") == 2:
        return text.rpartition("\0")[2].strip()
    raise NotAllowed(f"the SASL {mechanism} message is malformed", code="unauthenticated")
