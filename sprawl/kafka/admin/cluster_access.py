"""Apply the access rules to requests that concern the cluster rather than one topic."""

from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import error_fields
from sprawl.security import rights


def cluster_denial(call: Call, action: str) -> Fields | None:
    """Return the error fields for a caller without the admin right, and audit the denial."""
    if rights.is_admin(call.principal):
        return None
    return deny(call, f"{action} without the admin right")


def deny(call: Call, action: str) -> Fields:
    """Audit that the caller may not perform ``action``, and return the error fields."""
    detail = rights.forbidden(call.principal, action).detail
    call.deny(detail)
    return error_fields(ErrorCode.cluster_authorization_failed, detail)
