"""The row types of the endpoint table."""

from dataclasses import dataclass, field
from typing import Any, Literal

from msgspec import Struct

from sprawl.edge.access.permissions import Permission
from sprawl.edge.request.call import Handler
from sprawl.edge.request.problems import ErrorFormat


class Parameter(Struct, frozen=True):
    """An optional query parameter or request header. ``type`` provides its OpenAPI schema."""

    name: str
    type: Any
    description: str
    where: Literal["query", "header"] = "query"


@dataclass(frozen=True, slots=True, kw_only=True)
class Endpoint:
    """One HTTP method on one path template.

    Attributes:
        implementation: ``python`` calls ``handler``. ``native`` requests are served by the Rust
            edge and never reach the Python router.
        request: Type of the request body, or None if the endpoint takes no body.
        responses: Type of the response body by status code. None means no body.
        errors: Codes from ``errors.REGISTRY``, besides those that any endpoint can return.
        permission: What the caller needs if authentication is on. None denies everyone.
        guard: With authentication off, ``local`` allows only clients on the node's own host.
        ports: ``both`` also serves the endpoint on the health port.
    """

    method: str
    path: str
    name: str
    summary: str
    implementation: Literal["python", "native"] = "python"
    handler: Handler | None = None
    parameters: tuple[Parameter, ...] = ()
    request: Any = None
    request_types: tuple[str, ...] = ("application/json",)
    responses: dict[int, Any] = field(default_factory=dict)
    response_types: tuple[str, ...] = ("application/json",)
    errors: tuple[str, ...] = ()
    since: str = "0.1.0"
    error_format: ErrorFormat = "problem"
    permission: Permission | None = None
    guard: Literal["none", "local"] = "none"
    ports: Literal["main", "both"] = "main"

    @property
    def is_legacy(self) -> bool:
        """Whether the endpoint belongs to the legacy API rather than to ``/v1``."""
        return self.error_format != "problem"
