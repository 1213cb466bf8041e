"""Authorize and audit operations on the node that executes them.

The rules and the records are those of the equivalent HTTP routes, so that an administrator sees the
same audit log whichever protocol a client uses.
"""

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from sprawl.broker.operations.requests.base import Caller
from sprawl.broker.operations.requests.groups import ConfigureGroup, DescribeGroupConfig, ListGroups
from sprawl.broker.operations.requests.monitoring import ListDiagnoses
from sprawl.broker.operations.requests.routing import AnyOperation
from sprawl.broker.operations.requests.schedules import ScheduleOperation
from sprawl.broker.operations.requests.topics import (
    DeleteTopic,
    DescribeTopic,
    PurgeTopic,
    PutTopic,
)
from sprawl.errors import NotAllowed
from sprawl.security import audit, rights
from sprawl.security.acls import Operation

Change = PutTopic | DeleteTopic | PurgeTopic | ConfigureGroup


class _AuditRoute(NamedTuple):
    """How an operation appears in the audit log."""

    action: str
    method: str
    path: str


class OperationAccess:
    """Checks callers' rights and writes the audit records of one node."""

    def __init__(self, node_id: str, *, requires_credential: bool) -> None:
        self._node_id: Final = node_id
        self._requires_credential: Final = requires_credential
        self._request_numbers: Final = itertools.count(1)

    def authorize(self, operation: AnyOperation, caller: Caller | None) -> None:
        """Raise and audit NotAllowed unless the caller may run the operation. The node always may."""
        if caller is None:
            return
        try:
            self._check_rights(operation, caller)
        except NotAllowed as error:
            route = _route_of(operation)
            audit.record_denial(
                user=None if caller.principal is None else caller.principal.name,
                address=caller.address,
                method=route.method,
                path=route.path,
                status=error.status,
                reason=error.detail,
            )
            raise

    @contextmanager
    def audited(self, change: Change, caller: Caller | None) -> Iterator[Callable[[int], None]]:
        """Record the failure of a change, and yield a function that records a success status."""
        record = partial(self._write_audit_record, change, caller)
        with audit.recording_failures(record):
            yield lambda status: record("ok", status=status)

    def _check_rights(self, operation: AnyOperation, caller: Caller) -> None:
        principal = caller.principal
        if principal is None:
            # The client's node has authentication off, which this node may not have.
            if self._requires_credential:
                raise NotAllowed("the leader requires a credential", code="unauthenticated")
            if isinstance(operation, DeleteTopic | PurgeTopic):
                rights.require_local_host(caller.address)
        elif isinstance(operation, PutTopic):
            needed = rights.put_operations(operation.mode, operation.config)
            rights.require_topic_change(principal, operation.topic, *needed)
        elif isinstance(operation, DeleteTopic | PurgeTopic):
            rights.require_topic_change(principal, operation.topic, Operation.DELETE)
        elif isinstance(operation, DescribeTopic):
            if not rights.may_use_topic(principal, operation.topic, Operation.DESCRIBE_CONFIGS):
                raise rights.forbidden(principal, f"describe {operation.topic[:256]!r}")
        elif isinstance(operation, DescribeGroupConfig):
            if not rights.may_describe_group_config(principal, operation.group):
                raise rights.forbidden(principal, f"see consumer group {operation.group[:256]!r}")
        elif isinstance(operation, ConfigureGroup) and rights.may_configure_group(
            principal, operation.group
        ):
            return
        elif not principal.admin and not isinstance(
            operation, ListDiagnoses | ListGroups | ScheduleOperation
        ):
            # The rights for those depend on stored data, and are checked with it.
            raise rights.forbidden(principal, "use this route without the admin right")

    def _write_audit_record(
        self, change: Change, caller: Caller | None, outcome: str, **result: object
    ) -> None:
        if caller is None:
            caller = Caller(rights.NODE if self._requires_credential else None, "")
        route = _route_of(change)
        user = None if caller.principal is None else caller.principal.name
        request_id = f"{self._node_id[:8]}-op{next(self._request_numbers)}"
        fields = audit.request_fields(user, caller.address, route.method, route.path)
        fields |= result | {"node": self._node_id, "request_id": request_id}
        body: dict[str, object] = {}
        if isinstance(change, PutTopic):
            body = change.config
            if change.mode != "any":
                fields["query.mode"] = change.mode
        elif isinstance(change, PurgeTopic):
            body = {"topic_id": change.topic_id, "below": change.below}
        elif isinstance(change, ConfigureGroup):
            fields["group"], body = change.group, dict(change.changes)
        if outcome != "failed":
            fields.update(audit.body_fields(body))
        audit.record(route.action, outcome, fields)


def _route_of(operation: AnyOperation) -> _AuditRoute:
    match operation:
        case PutTopic(topic):
            return _AuditRoute("put_topic", "PUT", f"/v1/topics/{topic}")
        case DeleteTopic(topic):
            return _AuditRoute("delete_topic", "DELETE", f"/v1/topics/{topic}")
        case PurgeTopic(topic):
            return _AuditRoute("purge_topic", "POST", f"/v1/topics/{topic}:purge")
        case DescribeTopic(topic):
            return _AuditRoute("get_topic", "GET", f"/v1/topics/{topic}")
        case ListGroups():
            return _AuditRoute("list_groups", "GET", "/v1/consumer-groups")
        case DescribeGroupConfig():
            return _AuditRoute("get_group_config", "KAFKA", "DescribeConfigs")
        case ConfigureGroup():
            return _AuditRoute("configure_group", "KAFKA", "AlterConfigs")
        case _:
            return _AuditRoute("", type(operation).__name__, "-")
