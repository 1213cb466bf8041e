"""The permissions that endpoints declare."""

from sprawl.broker.operation_table.permissions import Permission

__all__ = ["Permission"]
