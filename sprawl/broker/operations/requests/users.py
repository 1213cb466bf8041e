"""Operations that change and distribute the cluster's users."""

from typing import Annotated

from msgspec import Meta, Struct

from sprawl.broker.operations.requests.base import Operation
from sprawl.delivery.state.users import RANGES_COUNT, UsersVersion


class UserChanges(Struct, array_like=True, frozen=True):
    """The records of each hash range that differs. ``version`` is None if more ranges differ."""

    ranges: dict[Annotated[int, Meta(ge=0, lt=RANGES_COUNT)], dict[bytes, bytes]]
    version: UsersVersion | None


class UserWrite(Struct, array_like=True, frozen=True):
    """A new user record, or None to delete it, and the digest of the value that it replaces."""

    key: bytes
    expected_digest: bytes
    value: bytes | None


class UsersWritten(Struct, array_like=True, frozen=True):
    """The members that have not confirmed a committed change."""

    unconfirmed_nodes: list[str]


class GetUsersVersion(Operation[UsersVersion], tag=91, frozen=True):
    """Return the version that includes every completed change to users."""


class WatchUsers(Operation[UserChanges], tag=92, frozen=True):
    """Confirm that a node has applied ``version``, and wait up to ``wait_s`` for a newer one."""

    node_id: str
    version: UsersVersion
    digests: Annotated[list[bytes], Meta(min_length=RANGES_COUNT, max_length=RANGES_COUNT)]
    wait_s: Annotated[float, Meta(ge=0, le=30)]


class WriteUsers(Operation[UsersWritten | None], tag=93, frozen=True):
    """Replace user records. If one differs from the expected value, do nothing and return None."""

    writes: list[UserWrite]
