"""Apply the access rules to requests that concern the cluster rather than one topic."""

from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import error_fields
from sprawl.security import rights
from sprawl.security.acls import AclOperation


def cluster_denial(
    call: Call, action: str, operation: AclOperation, *, needs_right: bool = True
) -> Fields | None:
    """Return the error fields and audit the denial, unless ``rights.may_use_cluster`` is true."""
    if rights.may_use_cluster(call.principal, operation, needs_right=needs_right):
        return None
    if call.principal is not None and call.principal.acls:
        return deny(call, f"{action}: that needs {operation.label} on the cluster")
    right = "monitor" if operation == AclOperation.DESCRIBE else "admin"
    return deny(call, f"{action} without the {right} right")


def deny(call: Call, action: str) -> Fields:
    """Audit that the caller may not perform ``action``, and return the error fields."""
    return error_fields(ErrorCode.cluster_authorization_failed, call.forbidden(action).detail)
