"""Flow control for WebSocket clients."""

from msgspec import to_builtins

from sprawl._native import Credit
from sprawl.edge.request.json_body import convert
from sprawl.edge.schemas.requests import CreditGrant
from sprawl.errors import InvalidRequest


def grant(credit: Credit, value: object) -> None:
    """Add the messages and bytes in a WebSocket client's command to its flow-control ``credit``.

    Raises InvalidRequest, changing nothing, if ``value`` is not a valid ``credit`` command.
    """
    amounts = to_builtins(convert(value, CreditGrant, "/credit"))
    if not amounts:
        raise InvalidRequest(
            "credit must have messages or bytes", code="missing_member", location="/credit"
        )
    credit.grant(**amounts)
