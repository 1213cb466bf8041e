"""The columns of the operation table."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from typing import Any, NamedTuple

from msgspec import Struct

from sprawl.broker.effects.confirmation import Confirmation, replaced_error
from sprawl.broker.effects.model import Effects
from sprawl.broker.operation_table.permissions import Permission
from sprawl.broker.operations.requests.base import Caller, Operation
from sprawl.broker.operations.routing import Routing
from sprawl.broker.peers import Peers
from sprawl.broker.services import BrokerServices
from sprawl.delivery.subscriptions.positions import PartitionOffsets
from sprawl.errors import NotAvailable
from sprawl.security.acls import AclOperation
from sprawl.security.principal import Principal


class Execution(Struct):
    """One run of an operation, for a client or, without a ``caller``, for the node itself.

    A handler sets the other fields. ``status`` is the HTTP status, which the audit record has too.
    """

    broker: BrokerServices
    caller: Caller | None
    status: int = 200
    warnings: list[str] = []
    after_response: Callable[[], None] | None = None
    validated: object = None
    """The values that the preview has derived from the request, which the handler reuses."""
    confirmation: Confirmation | None = None
    """The earlier preview that the caller has confirmed, for the row's ``preview``."""
    confirmed: Effects | None = None
    """The current effects, once they are known to be within ``confirmation``, for the handler."""

    @property
    def principal(self) -> Principal | None:
        """The caller's identity, or None if it has all rights."""
        return None if self.caller is None else self.caller.principal

    @property
    def peers(self) -> Peers:
        """The other nodes. Raises NotAvailable if this node has no cluster."""
        if self.broker.peers is None:
            raise NotAvailable("this node is not part of a cluster")
        return self.broker.peers

    @property
    def confirmed_offsets(self) -> PartitionOffsets | None:
        """The offsets at which a confirmed change must stop."""
        return None if self.confirmed is None else self.confirmed.offsets

    def require_confirmed_subject(self, subject: object) -> None:
        """Raise Unavailable if a confirmed change's subject was replaced after the check."""
        if self.confirmed is not None and self.confirmed.subject != subject:
            raise replaced_error()


class Audit(NamedTuple):
    """An operation's action in the audit log, and the route under which it is recorded."""

    name: str
    method: str
    path: str


class Http(NamedTuple):
    """Makes the HTTP server derive an endpoint from a row, at the route in its ``audit``.

    The request's first fields get the path's parameters, and ``body`` gets the JSON body. Fields with
    ``Query`` or ``Header`` in their type are optional parameters. The response is the result as JSON.
    """

    summary: str
    errors: tuple[str, ...] = ()
    status: int = 200


@dataclass(frozen=True)
class Row[Request: Operation[Any]](Routing[Request]):
    """One operation. Its ``handler`` returns the result, or an awaitable of it."""

    handler: Callable[[Execution, Request], object]
    _: KW_ONLY
    permission: Permission = "admin"
    """The right on the request's topic or subscription. HTTP checks it before it reads the body."""
    permission_parts: tuple[AclOperation, ...] = ()
    """The ACL operations that may replace ``permission``. ``check`` decides which are needed."""
    check: Callable[[Execution, Request], None] | None = None
    """Raises NotAllowed if the request's other fields need a right that the caller lacks."""
    is_host_only: bool = False
    """Whether, with authentication off, the client must be on its node's host."""
    audit: Audit | None = None
    http: Http | None = None
    is_routine: bool = False
    """Whether it is message traffic, of which the audit log records only denials."""
    audit_fields: Callable[[Request], Mapping[str, object]] | None = None
    """Makes the leader record a routed change. Without it, only an HTTP request is recorded."""
    preview: Callable[[Execution, Request], Awaitable[Effects]] | None = None
    """Validates a change as the handler does, and returns what it would destroy or stop."""

    @cached_property
    def runs_with_http_handler(self) -> bool:
        """Whether it needs no routing, or the engine has sent its HTTP request to the leader."""
        path = "" if self.audit is None else self.audit.path
        return self.route is None or path.startswith(("/v1/topics/", "/v1/subscriptions/"))
