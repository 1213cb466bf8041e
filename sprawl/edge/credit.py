"""How a client on a WebSocket allows more.

In: grants ``{"messages","bytes"}``. Out: a ``Credit`` that has them. Invariant: a grant that makes no sense changes nothing.
"""

from typing import Final, cast

from sprawl._native import Credit
from sprawl.edge.validation import Integer, Object
from sprawl.errors import InvalidRequest

_AMOUNT: Final = Integer(0, (1 << 53) - 1)
_GRANT: Final = Object({"messages": _AMOUNT, "bytes": _AMOUNT})


def grant(credit: Credit, value: object) -> None:
    """Adds what the client grants; raises InvalidRequest for what is no grant."""
    members = _GRANT.read(value, "/credit")
    if not members:
        raise InvalidRequest(
            "credit must have messages or bytes", code="missing_member", location="/credit"
        )
    credit.grant(**cast("dict[str, int]", members))
