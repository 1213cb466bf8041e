"""Derive an endpoint's route, name and access rules from its row in the operation table."""

from collections.abc import Iterator
from typing import Any, get_args

from msgspec import to_builtins
from msgspec.structs import fields as struct_fields
from starlette.responses import Response

from sprawl.broker.operation_table.row import Audit, Http, Row
from sprawl.broker.operation_table.rows import BY_AUDIT_NAME
from sprawl.edge.endpoints.endpoint import Endpoint, Parameter
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response
from sprawl.edge.request.json_body import decode
from sprawl.edge.request.query import flag


def endpoints() -> Iterator[Endpoint]:
    """Yield the endpoints that their rows describe completely."""
    for row in BY_AUDIT_NAME.values():
        if row.audit is not None and row.http is not None:
            yield _derived_endpoint(row, row.audit, row.http)


def operation_endpoint(audit_name: str, /, **fields: Any) -> Endpoint:
    """Build the endpoint of an operation. A further route of it overrides the name and the route."""
    row = BY_AUDIT_NAME[audit_name]
    assert row.audit is not None
    fields.setdefault("has_preview", row.preview is not None)
    fields["guard"] = "local" if row.is_host_only else "none"
    fields |= {"permission_parts": row.permission_parts, "is_routine": row.is_routine}
    return Endpoint(**row.audit._asdict() | fields, permission=row.permission)


def _derived_endpoint(row: Row[Any], audit: Audit, http: Http) -> Endpoint:
    types = {one.name: one.type for one in struct_fields(row.request)}
    body_type = types.pop("body", None)
    flags = {name: get_args(one) for name, one in types.items() if f"{{{name}}}" not in audit.path}
    if any(len(arguments) != 2 or arguments[0] is not bool for arguments in flags.values()):
        raise TypeError(f"a query parameter of {audit.name} is not a bool with a description")

    async def handle(call: Call) -> Response:
        body = {} if body_type is None else {"body": decode(call.body, body_type)}
        request = row.request(**call.path, **body, **{one: flag(call.query, one) for one in flags})
        if row.route is None:
            result = await call.run(request)
        else:
            result = await call.broker.operations.run(request, call.caller)
        return json_response(to_builtins(result), http.status)

    return operation_endpoint(
        audit.name,
        summary=http.summary,
        handler=handle,
        parameters=tuple(
            Parameter(name, bool, meta.description) for name, (_, meta) in flags.items()
        ),
        request=body_type,
        responses={http.status: row.request.result_type()},
        errors=http.errors,
    )
