"""The response field that lists what the caller may do with a resource."""

from typing import NotRequired, TypedDict


class WithAuthorizedOperations(TypedDict):
    """`authorized_operations` is absent for an admin, who may do everything."""

    authorized_operations: NotRequired[list[str]]
