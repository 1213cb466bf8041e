"""The interface between a connection and the handlers of its requests."""

from asyncio import Future
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from sprawl.broker.local_broker import LocalBroker
from sprawl.broker.operation_table.execution import authorize
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operations.requests.base import Caller, Operation
from sprawl.errors import NotAllowed
from sprawl.kafka.brokers import Brokers
from sprawl.kafka.login import Login
from sprawl.security.principal import Principal
from sprawl.security.rights import ANONYMOUS_ADMIN, forbidden

Fields = dict[str, Any]
"""A response for all versions of its API, with kio's field names. Structs are nested dicts."""


@dataclass(slots=True)
class Call:
    """One request. ``request`` is an instance of kio's class for its API and version."""

    request: Any
    version: int
    client_id: str
    login: Login
    node: LocalBroker
    brokers: Brokers

    @property
    def client_host(self) -> str:
        return self.login.address

    @property
    def principal(self) -> Principal | None:
        """The caller, or None if authentication is off."""
        return self.login.principal

    @property
    def caller(self) -> Caller:
        """The caller of an operation. A leader that has an auth file requires a principal."""
        if self.brokers.listener.is_anonymous and self.principal is None:
            return Caller(ANONYMOUS_ADMIN, self.client_host)
        return Caller(self.principal, self.client_host)

    @property
    def user(self) -> str:
        """The name of the caller, or an empty string if authentication is off."""
        return "" if self.principal is None else self.principal.name

    def deny(self, reason: str) -> None:
        """Write a denial to the audit log."""
        self.login.record_denial(type(self.request).__name__.removesuffix("Request"), reason)

    def authorize(self, operation: Operation[Any]) -> None:
        """Check an operation's right before its validation or dry run. Audits NotAllowed."""
        try:
            authorize(Execution(self.node, self.caller), operation)
        except NotAllowed as error:
            self.deny(error.detail)
            raise

    def forbidden(self, action: str) -> NotAllowed:
        """Audit that the caller may not perform ``action``, and return the error."""
        error = forbidden(self.principal, action)
        self.deny(error.detail)
        return error


@dataclass(frozen=True, slots=True)
class Api:
    """An advertised API.

    A connection runs one handler at a time, and cancels it when the client disconnects. Native code
    serves an API without a ``handler``. Only a public API is available before authentication.
    """

    key: int
    version_min: int
    version_max: int
    handler: Callable[[Call], Awaitable[Fields | bytes]] | None
    """Returns the fields of the response, or its encoded body without the response header."""
    is_public: bool = False
    decode: Callable[[bytes], object] | None = None
    """Replaces the generic decoder. It gets the request with its header."""
    fast_path: Callable[[Call, Callable[[Fields], bytes]], Future[bytes] | None] | None = None
    """Runs before ``handler`` and without a task, or returns None to leave the request to it.

    It gets a request whose nested structs are tuples, and the encoder of the response.
    """
