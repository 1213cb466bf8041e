"""Serve SaslHandshake and the SASL tokens that follow it.

PLAIN (RFC 4616) and OAUTHBEARER (RFC 7628) carry a token or JWT of the HTTP API. PLAIN also carries
a user's password, which SCRAM proves in two round trips.
"""

import time
from datetime import timedelta
from functools import partial
from typing import Final

from sprawl.errors import NotAllowed, RateLimited, Unavailable
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode, ProtocolError
from sprawl.kafka.login import Login, SaslExchange
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.logins import Credential
from sprawl.security.scram import HASH_NAMES, ScramExchange

_BEARER_MECHANISMS: Final = ("PLAIN", "OAUTHBEARER")
_LIFETIME_S_MAX: Final = 366 * 86_400


async def handshake(call: Call) -> Fields:
    """Start an exchange. Its tokens are raw after version 0, and otherwise in SaslAuthenticate."""
    login, error = call.login, ErrorCode.none
    # With authentication off any token passes, but a SCRAM client also verifies the server.
    mechanisms = (*_BEARER_MECHANISMS, *(() if login.principal is None else HASH_NAMES))
    if login.sasl is not None:
        error = ErrorCode.illegal_sasl_state
    elif call.request.mechanism not in mechanisms:
        error = ErrorCode.unsupported_sasl_mechanism
    else:
        login.expect_token(SaslExchange(call.request.mechanism, is_raw=call.version == 0))
    login.has_failed = error != ErrorCode.none
    return {"error_code": error, "mechanisms": mechanisms}


async def authenticate(call: Call) -> Fields:
    """Serve one step of authenticating the connection, or of renewing its credential."""
    login = call.login
    if login.sasl is None:
        login.has_failed = True
        return {
            "error_code": ErrorCode.illegal_sasl_state,
            "error_message": "send SaslHandshake first",
        }
    try:
        response = await _serve_token(login, call.node.authenticator, call.request.auth_bytes)
    except NotAllowed as error:
        login.has_failed = True
        return {"error_code": ErrorCode.sasl_authentication_failed, "error_message": error.detail}
    return {"auth_bytes": response, "session_lifetime": timedelta(seconds=_lifetime_s(login))}


async def authenticate_raw(login: Login, rules: RuleAuthenticator | None, token: bytes) -> bytes:
    """Return the response frame for a raw token. It has no error field, so a failure disconnects."""
    try:
        response = await _serve_token(login, rules, token)
    except NotAllowed as error:
        raise ProtocolError(error.detail) from error
    return len(response).to_bytes(4) + response


async def _serve_token(login: Login, rules: RuleAuthenticator | None, token: bytes) -> bytes:
    """Return the server's next token. Audits a failure, and raises NotAllowed or ProtocolError."""
    exchange, login.sasl = login.sasl, None
    assert exchange is not None
    exchange.lacked_users |= rules is not None and not rules.has_current_users
    try:
        if exchange.mechanism in _BEARER_MECHANISMS:
            await _serve_bearer(login, rules, exchange, token)
            return b""
        assert rules is not None, "SCRAM is offered only with authentication on"
        return await _serve_scram(login, rules, exchange, token)
    except (NotAllowed, RateLimited, Unavailable) as error:
        reason = error.detail
        # An unknown name may be a password in the wrong field.
        if rules and exchange.user in rules.scram_users:
            reason = f"{exchange.mechanism} login as {exchange.user!r}: {reason}"
        login.record_denial("SaslAuthenticate", reason, error.status)
        if exchange.lacked_users or not isinstance(error, NotAllowed):
            # Clients treat a failed authentication as fatal, but retry after a disconnect.
            raise ProtocolError(error.detail) from error
        raise


async def _serve_bearer(
    login: Login, rules: RuleAuthenticator | None, exchange: SaslExchange, message: bytes
) -> None:
    token = _bearer_token(exchange.mechanism, message)
    if exchange.mechanism != "PLAIN" or rules is None or not rules.may_be_password(token):
        await login.authenticate(Credential("token", token))
        return
    authorization_id, exchange.user, password = message.decode(errors="replace").split("\0")
    if authorization_id not in ("", exchange.user):
        raise NotAllowed("the authorization id differs from the user name", code="unauthenticated")
    verifiers = [one for name in HASH_NAMES for one in rules.find_verifiers(name, exchange.user)]
    await login.authenticate_password(exchange.user, password, verifiers)


async def _serve_scram(
    login: Login, rules: RuleAuthenticator, exchange: SaslExchange, token: bytes
) -> bytes:
    if exchange.scram is None:
        exchange.scram = ScramExchange(token, partial(rules.find_verifiers, exchange.mechanism))
        exchange.user = exchange.scram.user
        login.expect_token(exchange)
        return exchange.scram.server_first
    stored_key, server_final = exchange.scram.finish(token)
    await login.authenticate(Credential("scram", stored_key.hex(), exchange.scram.user))
    return server_final


def _lifetime_s(login: Login) -> int:
    """Return the time within which an authenticated client must re-authenticate, or 0."""
    if login.sasl is not None or login.principal is None or login.principal.expires_at_s is None:
        return 0
    return max(min(int(login.principal.expires_at_s - time.time()), _LIFETIME_S_MAX), 1)


def _bearer_token(mechanism: str, message: bytes) -> str:
    text = message.decode("latin-1")
    if mechanism == "OAUTHBEARER":
        for pair in text.split("\x01")[1:]:
            prefix, _, token = pair.partition(" ")
            if prefix.lower() == "auth=bearer":
                return token.strip()
    elif text.count("\0") == 2:
        return text.rpartition("\0")[2].strip()
    raise NotAllowed(f"the SASL {mechanism} message is malformed", code="unauthenticated")
