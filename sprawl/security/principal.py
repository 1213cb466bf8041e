"""The identity of a caller."""

from dataclasses import dataclass, field, fields, replace

from sprawl.security.acls import AclSet
from sprawl.security.policy import NO_POLICY, AccessPolicy

ClaimValues = tuple[tuple[str, str], ...]
"""The names and values of JWT claims, sorted by name."""


@dataclass(frozen=True, slots=True)
class Quotas:
    """Limits for one principal. Zero means unlimited. Rates and connections count per node."""

    requests_per_s: int = 0
    publish_bytes_per_s: int = 0
    connections: int = 0
    read_bytes_per_s: int = 0
    partitions: int = 0
    """The partitions of its topics; see ``sprawl.security.topic_quotas``."""
    stored_bytes: int = 0
    """The size of one copy of its topics."""

    @property
    def limits_bandwidth(self) -> bool:
        """Whether the bytes on its connections must be counted."""
        return bool(self.publish_bytes_per_s or self.read_bytes_per_s)

    def with_defaults(self, defaults: Quotas) -> Quotas:
        """Return these quotas, with each unset one taken from ``defaults``."""
        names = (one.name for one in fields(self))
        return Quotas(*(getattr(self, name) or getattr(defaults, name) for name in names))


@dataclass(frozen=True, slots=True)
class TicketJob:
    """The job whose output a ticket may follow, with the parameters that select it."""

    id: str
    topic: str | None = None
    subscription: str | None = None
    idempotency_key: str | None = None
    wait_for_publish: bool | None = None


@dataclass(frozen=True, slots=True)
class Principal:
    """An authenticated caller and its rights. Principals with the same name share their quota usage."""

    name: str
    admin: bool = False
    publish: tuple[str, ...] = ()
    """Patterns of the topics that it may publish to."""
    read: tuple[str, ...] = ()
    """Patterns of the topics that it may read, directly or through a subscription."""
    subscriptions: tuple[str, ...] = ()
    """If not empty, the only subscription and group names that it may use. `*` matches any characters."""
    monitor: bool = False
    """Whether it may see metrics and the state of the cluster."""
    quotas: Quotas = Quotas()
    expires_at_s: float | None = None
    """Unix time at which the credential expires."""
    describe: tuple[str, ...] = ()
    """Patterns of further topics whose names and statistics it may see, but not their messages."""
    jwt_conditions: tuple[str, ...] | None = None
    """The `CLAIM=VALUE` of each rule that its JWT matched. None without a JWT, or if a peer omitted it."""
    manage: tuple[str, ...] = ()
    """Patterns of the topics that it may create, configure, purge, delete and restore."""
    fetch: tuple[str, ...] = ()
    """Patterns of further topics that it may read directly, but not through a subscription or group."""
    jwt_claims: ClaimValues = ()
    """The claims of its JWT, other than `sub`, that the patterns of its rules refer to.

    A token of the auth file has the id of its line instead, as the authenticating node knows it.
    """
    acls: tuple[AclSet, ...] = ()
    """The Kafka ACLs that add to or deny the rights above.

    A user of the cluster has its own set and that of `User:*`. Others have at most the latter's denials.
    """
    shared_acls_digest: str = ""
    """Stands for the set of `User:*` while the principal is sent to a peer."""
    job: TicketJob | None = None
    """The job of a ticket that has no other rights."""
    issuer: Principal | None = None
    """With ``job``, the credential whose rights decide whether it may see that job."""
    policy: AccessPolicy = field(default=NO_POLICY, compare=False, repr=False)

    @property
    def topic_patterns(self) -> tuple[str, ...]:
        """The patterns of all its rights on topics."""
        return self.describe + self.read + self.publish + self.manage + self.fetch

    @property
    def has_only_acls(self) -> bool:
        """Whether it is a cluster user without any of the rights that an auth file can grant."""
        return self.has_own_acls and not (self.admin or self.monitor or self.topic_patterns)

    @property
    def has_own_acls(self) -> bool:
        """Whether it is a user of the cluster, to which an ACL can also grant something."""
        return len(self.acls) > 1

    def includes_rights(self, other: Principal) -> bool:
        """Return True if it has all rights of ``other``. ACLs are not compared."""
        lists = ("publish", "read", "fetch", "describe", "manage", "subscriptions")
        return self.admin or (
            not other.admin
            and self.monitor >= other.monitor
            and bool(self.subscriptions) == bool(other.subscriptions)
            and all(set(getattr(self, name)).issuperset(getattr(other, name)) for name in lists)
        )


def with_acls(principal: Principal, own: AclSet, all_users: AclSet) -> Principal:
    """Attach a cluster user's own bindings and those of ``User:*``. An admin is a super user."""
    return principal if principal.admin else replace(principal, acls=(own, all_users))


def with_denials(principal: Principal, acls: AclSet) -> Principal:
    """Attach the denials in ``acls`` to a JWT or a user of the auth file, unless it is an admin."""
    denials = acls.denials
    return (
        replace(principal, acls=(denials,))
        if denials.bindings and not principal.admin
        else principal
    )


def without_acls(principal: Principal | None) -> Principal | None:
    """Return the principal with only its other rights."""
    return replace(principal, acls=()) if principal and principal.acls else principal
