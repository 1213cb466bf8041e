"""The record of a user that is stored in the cluster. See ``docs/design/users.md``."""

from collections.abc import Callable, Collection, Mapping
from typing import Final, Protocol

from msgspec import Struct

from sprawl.security.acls import AclBinding
from sprawl.security.principal import Quotas
from sprawl.security.scram import Verifier

CERTIFICATE_PREFIX: Final = "cert:"


class Rights(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The rights that an auth file can also grant. ``Principal`` describes each."""

    admin: bool = False
    monitor: bool = False
    publish: tuple[str, ...] = ()
    read: tuple[str, ...] = ()
    fetch: tuple[str, ...] = ()
    describe: tuple[str, ...] = ()
    manage: tuple[str, ...] = ()
    subscriptions: tuple[str, ...] = ()


class PreviousSecret(Struct, frozen=True):
    """The token or password that a rotation replaced. It is accepted until ``expires_at_s``."""

    sha256: str
    verifiers: tuple[Verifier, ...]
    expires_at_s: float


class UserRecord(Struct, frozen=True, omit_defaults=True):
    """Everything that the cluster stores about one principal. Field names are storage format.

    A record may have ACL bindings or quotas without a credential. The record named ``*`` has the
    bindings of ``User:*`` and the default quotas. A record that has only a name is not stored.
    """

    name: str
    rights: Rights = Rights()
    acls: tuple[AclBinding, ...] = ()
    quotas: Quotas = Quotas()
    sha256: str = ""
    verifiers: tuple[Verifier, ...] = ()
    previous: PreviousSecret | None = None
    expires_at_s: int | None = None


Edit = Callable[[UserRecord], UserRecord]
"""Computes a user's new record from its current one, which is empty for an unknown user."""


class UserDirectory(Protocol):
    """The cluster's users, as seen from any node. Callers check rights and write audit records."""

    @property
    def records(self) -> Mapping[str, UserRecord]:
        """This node's copy of all records, by name."""

    async def refresh(self) -> None:
        """Wait until ``records`` has every completed change. Raises Unavailable."""

    def check_name(self, name: str) -> None:
        """Raise InvalidRequest for an invalid name, or Conflict for one in the auth file."""

    async def update(self, names: Collection[str], edit: Edit) -> dict[str, UserRecord]:
        """Atomically edit some users, wait for the connected nodes, and return the old records.

        ``edit`` runs again after a concurrent change, and may raise to change nothing.
        """

    def on_change(self, callback: Callable[[str], None]) -> None:
        """Register a callback that receives the name of each changed record."""
