"""Authorize, run and audit an operation on the node that leads its slot."""

import itertools
from typing import Any, Final, cast

from msgspec.structs import asdict

from sprawl.broker.effects.model import Effects
from sprawl.broker.operation_table import permissions
from sprawl.broker.operation_table.row import Audit, Execution
from sprawl.broker.operation_table.rows import OPERATIONS
from sprawl.broker.operations.requests.base import Caller, Operation
from sprawl.errors import NotAllowed
from sprawl.security import audit, rights

_PATH_PARAMETER_BY_FIELD: Final = {"subscription": "name", "name": "schedule", "message_id": "id"}
_request_numbers: Final = itertools.count(1)


def authorize(execution: Execution, operation: Operation[Any]) -> None:
    """Raise NotAllowed unless the caller may run the operation. The node always may."""
    if (caller := execution.caller) is None:
        return
    row, broker = OPERATIONS[type(operation)], execution.broker
    if caller.principal is None:
        # The client's node has authentication off, which this node may not have.
        if broker.authenticator is not None:
            raise NotAllowed("the leader requires a credential", code="unauthenticated")
        if row.is_host_only:
            rights.require_local_host(caller.address)
    elif not caller.principal.admin:
        if row.check is not None:
            row.check(execution, operation)
        path = _path_parameters(operation)
        permissions.authorize(
            caller.principal, row.permission, path, broker.delivery, row.permission_parts
        )


async def execute[Result](execution: Execution, operation: Operation[Result]) -> Result:
    """Authorize and run an operation for a front end that writes the audit record itself."""
    authorize(execution, operation)
    result = OPERATIONS[type(operation)].handler(execution, operation)
    return cast("Result", await result if hasattr(result, "__await__") else result)


async def preview(execution: Execution, operation: Operation[Any]) -> Effects:
    """Authorize and validate a change, and return its effects without applying it."""
    authorize(execution, operation)
    compute = OPERATIONS[type(operation)].preview
    return Effects() if compute is None else await compute(execution, operation)


async def execute_audited(execution: Execution, operation: Operation[Any]) -> object:
    """Like ``execute``, and record a denial or a change as its HTTP route would."""
    try:
        authorize(execution, operation)
    except NotAllowed as error:
        audit.record_denial(
            **_request_fields(execution, operation), status=error.status, reason=error.detail
        )
        raise
    row = OPERATIONS[type(operation)]
    if row.audit is None or row.audit_fields is None:
        result = row.handler(execution, operation)
        if hasattr(result, "__await__"):
            result = await result
        if execution.after_response is not None:
            execution.after_response()
        return result
    action, details = row.audit.name, row.audit_fields(operation)

    def record(outcome: str, **result: object) -> None:
        node_id = execution.broker.view.node_id
        fields = audit.request_fields(**_request_fields(execution, operation)) | result
        fields |= {"node": node_id, "request_id": f"{node_id[:8]}-op{next(_request_numbers)}"}
        # A rejected body may have a secret in the wrong field.
        hidden = ("body.",) if outcome == "failed" else ()
        fields |= {name: details[name] for name in details if not name.startswith(hidden)}
        audit.record(action, outcome, fields)

    with audit.recording_failures(record):
        result = row.handler(execution, operation)
        if hasattr(result, "__await__"):
            result = await result
    record("ok", status=execution.status)
    return result


def _path_parameters(operation: Operation[Any]) -> dict[str, Any]:
    return {_PATH_PARAMETER_BY_FIELD.get(k, k): value for k, value in asdict(operation).items()}


def _request_fields(execution: Execution, operation: Operation[Any]) -> dict[str, Any]:
    node = None if execution.broker.authenticator is None else rights.NODE
    caller = execution.caller or Caller(node, "")
    route = OPERATIONS[type(operation)].audit or Audit("", type(operation).__name__, "-")
    return {
        "user": None if caller.principal is None else caller.principal.name,
        "address": caller.address,
        "method": route.method,
        "path": route.path.format_map(_path_parameters(operation)),
    }
