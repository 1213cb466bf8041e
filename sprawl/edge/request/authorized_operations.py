"""Tell a caller which requests on a resource its rights allow, so that a UI offers only those."""

from collections.abc import Callable

from sprawl.edge.request.call import Call
from sprawl.edge.schemas.authorization import WithAuthorizedOperations
from sprawl.errors import NotAllowed
from sprawl.security import rights

_Check = Callable[[], bool | None]
"""The access check of a request. It rejects the caller by returning False or raising NotAllowed."""


def authorized_operations(call: Call, **checks: _Check) -> WithAuthorizedOperations:
    """Return the response field with the names of the checks that pass, or nothing for an admin."""
    if rights.is_admin(call.principal):
        return {}
    return {"authorized_operations": [name for name, check in checks.items() if _passes(check)]}


def _passes(check: _Check) -> bool:
    try:
        return check() is not False
    except NotAllowed:
        return False
