"""How a client on a WebSocket allows more.

In: grants ``{"messages","bytes"}``. Out: a ``Credit`` that has them. Invariant: a grant that makes no sense changes nothing.
"""

from msgspec import to_builtins

from sprawl._native import Credit
from sprawl.edge.schemas.requests import CreditGrant
from sprawl.edge.validation import convert
from sprawl.errors import InvalidRequest


def grant(credit: Credit, value: object) -> None:
    """Adds what the client grants; raises InvalidRequest for what is no grant."""
    amounts = to_builtins(convert(value, CreditGrant, "/credit"))
    if not amounts:
        raise InvalidRequest(
            "credit must have messages or bytes", code="missing_member", location="/credit"
        )
    credit.grant(**amounts)
