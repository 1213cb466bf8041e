"""Derive an endpoint's route, name and access rules from its row in the operation table."""

from typing import Any

from sprawl.broker.operation_table.rows import BY_AUDIT_NAME
from sprawl.edge.endpoints.endpoint import Endpoint


def operation_endpoint(audit_name: str, /, **fields: Any) -> Endpoint:
    """Build the endpoint of an operation. A further route of it overrides the name and the route."""
    row = BY_AUDIT_NAME[audit_name]
    assert row.audit is not None
    fields.setdefault("has_preview", row.preview is not None)
    fields["guard"] = "local" if row.is_host_only else "none"
    fields |= {"permission_parts": row.permission_parts, "is_routine": row.is_routine}
    return Endpoint(**row.audit._asdict() | fields, permission=row.permission)
