"""Authenticate HTTP connections, and respond to the requests that the engine denies.

Only the node that holds the client's socket authenticates it and applies its quotas. The principal
reaches other nodes in the record that opens a forwarding stream, which a client cannot write to.

A stream without a principal is authenticated like a direct client, unless it also has no client
address. That marks a node's own request, which has all rights.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from math import ceil
from typing import Final
from urllib.parse import unquote

import msgspec

from sprawl._hot.interfaces import Permit
from sprawl._hot.protocol import Protocol
from sprawl._native import Connection, Grant, QuotaUsage, Request
from sprawl.edge.access import open_requests
from sprawl.edge.request import event_source
from sprawl.edge.request.problems import ErrorFormat, error_response, request_ids
from sprawl.edge.transport.loopback import NO_CLIENT
from sprawl.edge.transport.response_headers import DateCache, head
from sprawl.edge.transport.websocket import WebSocket
from sprawl.errors import NotAllowed, RateLimited, SprawlError, Unavailable
from sprawl.limits import REVOCATION_GRACE_S
from sprawl.security import audit
from sprawl.security.authenticator import RuleAuthenticator, users_unavailable
from sprawl.security.logins import Attempt, Credential
from sprawl.security.principal import Principal
from sprawl.security.rights import ANONYMOUS, NODE, dead_letter_hint, forbidden
from sprawl.security.sessions import Sessions, grant_for
from sprawl.security.subjects import CertificateNames
from sprawl.system.clock import SECOND_NS

_POLICY_VIOLATION: Final = 1008
_TRY_AGAIN_LATER: Final = 1013
_REVOKED_MESSAGE: Final = "the credential was revoked, changed or has expired"
_MISSING_CREDENTIAL_MESSAGE: Final = (
    "this node requires a credential; send the header Authorization: Bearer TOKEN"
)
_DEAD_LETTER_CHECK_PAUSE_FACTOR: Final = 50
_decode_principal: Final = msgspec.json.Decoder(Principal).decode


class GuardFactory:
    """Creates the guards of a node's connections. ``authenticator`` is None if authentication is off."""

    def __init__(
        self,
        authenticator: RuleAuthenticator | None,
        node_id: str,
        now_ns: Callable[[], int],
        for_peer: Callable[[Principal], Principal],
    ) -> None:
        self._forwarding: Final = None if authenticator is None else authenticator.forwarding
        self.for_peer: Final = for_peer
        self._dead_letter_check: asyncio.TimerHandle | None = None
        self._next_dead_letter_check_s = 0.0
        self.sessions: Final = None if authenticator is None else Sessions(authenticator)
        self.loop: Final = asyncio.get_running_loop()
        self.now_ns: Final = now_ns
        self._request_ids: Final = request_ids(node_id)
        self._date_header_cache: Final = DateCache()

    def new_guard(
        self, protocol: Protocol, native: Connection, transport: asyncio.BaseTransport
    ) -> ConnectionGuard | None:
        """Return the guard of a new connection, or None if its requests are not restricted."""
        # A forwarded principal is enforced even if this node has authentication off.
        identity = transport.get_extra_info("identity") if protocol.is_forwarded else None
        if self.sessions is None and not identity:
            return None
        guard = ConnectionGuard(self, protocol, native, transport.get_extra_info("client_name"))
        if identity:
            principal = _decode_principal(identity)
            try:
                guard.trust(self._from_peer(principal))
            except Unavailable as error:
                guard.error = error
                native.reject_login(True)
        elif protocol.is_forwarded and protocol.peer == NO_CLIENT:
            guard.trust(NODE)
        return guard

    def check_dead_letter_requests(self) -> None:
        """End the requests in progress that a topic's new sources forbid.

        The check runs at once, unless checks would take more than 2% of the time.
        """
        if self._dead_letter_check is None:
            at_s = max(self._next_dead_letter_check_s, self.loop.time())
            self._dead_letter_check = self.loop.call_at(at_s, self._end_dead_letter_requests)

    def _end_dead_letter_requests(self) -> None:
        assert self.sessions is not None
        self._dead_letter_check, began_s = None, self.loop.time()
        for one in tuple(self.sessions.connections):
            if isinstance(one, ConnectionGuard) and not one.principal.admin:
                one.end_forbidden_dead_letter_request()
        now_s = self.loop.time()
        self._next_dead_letter_check_s = now_s + _DEAD_LETTER_CHECK_PAUSE_FACTOR * (now_s - began_s)

    def _from_peer(self, principal: Principal) -> Principal:
        if self._forwarding is not None:
            return self._forwarding.from_peer(principal)
        if principal.shared_acls_digest:
            raise users_unavailable()
        return principal

    def encode_error(self, error: SprawlError, request: Request | None) -> bytes:
        """Build an error response. Without a ``request``, it announces that the connection closes."""
        path = "" if request is None else request.path[:1024]
        form: ErrorFormat = "problem" if request is None or path.startswith("/v1") else "legacy"
        response = error_response(error, form, instance=path, request_id=next(self._request_ids))
        if request and error.retryable and event_source.follows_output(path, request.headers):
            response = event_source.empty_stream()
        headers = response.raw_headers
        headers.append(
            (b"Connection", b"keep-alive" if request and request.keep_alive else b"close")
        )
        body = b"" if request and request.method == "HEAD" else bytes(response.body)
        return head(response.status_code, headers, self._date_header_cache.at(self.now_ns())) + body


class ConnectionGuard:
    """The caller of one connection. Implements ``sprawl._hot.interfaces.Guard``."""

    def __init__(
        self,
        guards: GuardFactory,
        protocol: Protocol,
        native: Connection,
        certificate: CertificateNames | None,
    ) -> None:
        self._guard_factory: Final = guards
        self._protocol: Final = protocol
        self._native: Final = native
        self._certificate: Final = certificate
        self._is_resuming = False
        self._revocation_timer: asyncio.TimerHandle | None = None
        self._throttle_timer: asyncio.TimerHandle | None = None
        self.principal = ANONYMOUS
        self.error: SprawlError | None = None
        self.permits: dict[Permit, Principal] = {}
        self.on_accepted: Callable[[Principal], None] | None = None
        native.require_login()

    @property
    def identity(self) -> str:
        """The principal, encoded for a forwarding stream."""
        return msgspec.json.encode(self._guard_factory.for_peer(self.principal)).decode()

    def trust(self, principal: Principal) -> None:
        """Use a principal that a cluster member vouches for, for all requests."""
        self.principal = principal
        self._native.accept_login(grant_for(principal, QuotaUsage()), True)

    def authenticate(self, is_ticket: bool, value: bytes) -> None:
        """Authenticate the ticket or ``Authorization`` header of the next request, then resume."""
        assert self._guard_factory.sessions is not None, "a forwarded principal is never replaced"
        self.close()
        self.principal = ANONYMOUS
        credential = self._credential(is_ticket, value.decode("latin-1"))
        if credential is None:
            self._reject_login(NotAllowed(_MISSING_CREDENTIAL_MESSAGE, code="unauthenticated"))
        else:
            done = partial(self._on_login, credential)
            attempt = Attempt(credential, done, lambda: self._protocol.is_closing)
            self._guard_factory.sessions.logins.submit(self._protocol.peer[0], attempt)

    def deny(self, request: Request, reason: str, topic: str, wait_ns: int, closes: bool) -> None:
        """Respond to a request that the engine has denied, then resume or close."""
        error = self._denial_error(reason, topic, wait_ns)
        self.record_denial(request.method, request.path, error)
        self._protocol.write(self._guard_factory.encode_error(error, request))
        if closes:
            self._protocol.finish(True)
        else:
            self._resume_request_parsing()

    def record_denial(self, method: str, path: str, error: SprawlError) -> None:
        """Write a denial to the audit log."""
        audit.record_denial(
            user=self.principal.name or None,
            address=self._protocol.peer[0],
            method=method,
            path=path,
            status=error.status,
            reason=error.detail,
        )

    def meter(self, size: int) -> None:
        """Charge input to the publish quota, and pause a stream that exceeds it."""
        if wait_ns := self._native.charge_upload(size, self._guard_factory.now_ns()):
            if self._throttle_timer is not None:
                self._throttle_timer.cancel()
            pause = self._protocol.set_throttled
            pause(True)
            self._throttle_timer = self._guard_factory.loop.call_later(
                wait_ns / SECOND_NS, pause, False
            )

    def update(self, principal: Principal, grant: Grant) -> bool:
        """Apply changed rights, unless they may forbid a request that is in progress."""
        if not open_requests.has_lost_nothing(self.principal, principal):
            requests, has_others = self._native.open_requests()
            may_continue = partial(open_requests.may_continue, self.principal, principal)
            if has_others or not all(map(may_continue, requests)):
                return False
        self.principal = principal
        self.permits.clear()
        self._native.replace_grant(grant)
        self._protocol.is_metered = principal.quotas.limits_bandwidth
        return True

    def end_forbidden_dead_letter_request(self) -> None:
        """End a read or stream of a dead-letter topic that the caller may no longer use."""
        sessions, (requests, _) = self._guard_factory.sessions, self._native.open_requests()
        concerned = [
            one for one in requests if open_requests.uses_dead_letters(self.principal, one)
        ]
        if not concerned or sessions is None or self not in sessions.connections:
            return
        # The rights of a ticket depend on those of its issuer.
        current = sessions.current_principal(self)
        if current is None or not all(open_requests.is_allowed(current, one) for one in concerned):
            self.close()
            self._native.require_login()
            self._end_request()

    def revoke(self) -> None:
        """Authenticate the next request again, and end the current one unless it completes soon."""
        self._native.require_login()
        self._revocation_timer = self._guard_factory.loop.call_later(
            REVOCATION_GRACE_S, self._end_request
        )

    def close(self) -> None:
        """End the session of the current credential."""
        if self._guard_factory.sessions is not None:
            self._guard_factory.sessions.close(self)
        if self._revocation_timer is not None:
            self._revocation_timer.cancel()

    def _credential(self, is_ticket: bool, value: str) -> Credential | None:
        if is_ticket:
            return Credential("ticket", unquote(value))
        if not value and self._certificate:
            return Credential("certificate", *self._certificate)
        scheme, _, token = value.partition(" ")
        return Credential("token", token.strip()) if token and scheme.lower() == "bearer" else None

    def _on_login(self, credential: Credential, result: Principal | SprawlError) -> None:
        assert self._guard_factory.sessions is not None
        if isinstance(result, SprawlError):
            self._reject_login(result)
            return
        self.principal, self.error = result, None
        if self.on_accepted is not None:
            self.on_accepted(result)
        try:
            grant = self._guard_factory.sessions.open(self, credential, result)
        except RateLimited as error:
            self._reject_login(error, closes=True)
            return
        self._native.accept_login(grant, False)
        self._protocol.is_metered = result.quotas.limits_bandwidth
        self._resume_request_parsing()

    def _reject_login(self, error: SprawlError, *, closes: bool = False) -> None:
        self.error = error
        self._native.reject_login(closes)
        self._resume_request_parsing()

    def _resume_request_parsing(self) -> None:
        # Resuming parses the next pipelined request, which may lead back here without limit.
        if self._is_resuming:
            self._guard_factory.loop.call_soon(self._resume_request_parsing)
            return
        self._is_resuming = True
        try:
            self._protocol.finish(False)
        finally:
            self._is_resuming = False

    def _denial_error(self, reason: str, topic: str, wait_ns: int) -> SprawlError:
        principal, named = self.principal, f"{topic[:256]!r}{dead_letter_hint(topic)}"
        if reason == "credential":
            return self.error or NotAllowed(_REVOKED_MESSAGE, code="unauthenticated")
        if reason == "publish":
            return forbidden(principal, f"publish to {named}" if topic else "publish")
        if reason == "import":
            return forbidden(principal, f"import into {topic[:256]!r} without the manage right")
        if reason == "read":
            return forbidden(principal, f"read {named}")
        quota = f"{principal.quotas.requests_per_s} requests"
        if reason == "publish_rate":
            quota = f"{principal.quotas.publish_bytes_per_s} published bytes"
        elif reason == "read_rate":
            quota = f"{principal.quotas.read_bytes_per_s} read bytes"
        return RateLimited(
            f"{principal.name!r} has exceeded its quota of {quota} per second",
            retry_after_s=ceil(wait_ns / SECOND_NS),
        )

    def _end_request(self) -> None:
        if self._native.is_between_requests:
            return
        error: SprawlError = NotAllowed(_REVOKED_MESSAGE, code="unauthenticated")
        sessions, close_code = self._guard_factory.sessions, _POLICY_VIOLATION
        if sessions is not None and not sessions.logins.has_current_users:
            # Clients give up after a 401, but the credential may be valid on another node.
            error, close_code = users_unavailable(), _TRY_AGAIN_LATER
        self.record_denial("-", "-", error)
        if isinstance(socket := self._protocol.handler, WebSocket):
            socket.close(close_code, error.detail)
        self._protocol.terminate(self._guard_factory.encode_error(error, None))


class OtherHostGuard(ConnectionGuard):
    """Limits a client on another host to the public endpoints, whatever its credential."""

    def __init__(
        self, guards: GuardFactory, protocol: Protocol, native: Connection, reason: str
    ) -> None:
        super().__init__(guards, protocol, native, None)
        self._reason: Final = reason

    def authenticate(self, is_ticket: bool, value: bytes) -> None:  # noqa: ARG002 # never checked
        """Reject the next request's credential, then resume."""
        self._reject_login(NotAllowed(self._reason))
