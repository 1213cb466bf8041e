"""The record of a user that is stored in the cluster."""

from collections.abc import Callable, Mapping
from typing import Final

from msgspec import Struct, msgpack, structs

from sprawl.errors import InvalidRequest
from sprawl.security.acls import ALL_USERS, AclBinding
from sprawl.security.claims import JWT_PREFIX
from sprawl.security.principal import Principal, Quotas
from sprawl.security.rules import NAME_CHARS_MAX, Rule
from sprawl.security.scram import Verifier

CERTIFICATE_PREFIX: Final = "cert:"
TOKEN_HASH_PREFIX: Final = "sha256:"  # noqa: S105
"""Precedes a token's hash where that stands for the name of its user."""
ANONYMOUS_USER: Final = "ANONYMOUS"
"""The user of the clients of an anonymous Kafka listener."""

# Kafka's tools need one request for each mechanism. Requests this close together are one change.
_PASSWORD_CHANGE_S: Final = 600
_TOKEN: Final = "token"  # noqa: S105
_PREFIX_BY_KIND: Final = {"token": "", "certificate": CERTIFICATE_PREFIX, "jwt": JWT_PREFIX}


class Rights(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The rights that an auth file can also grant. ``Principal`` describes each."""

    admin: bool = False
    monitor: bool = False
    publish: tuple[str, ...] = ()
    read: tuple[str, ...] = ()
    fetch: tuple[str, ...] = ()
    describe: tuple[str, ...] = ()
    manage: tuple[str, ...] = ()
    subscriptions: tuple[str, ...] = ()

    @property
    def awaits_denials(self) -> bool:
        """Whether the rights apply only once a node has the ACLs that could deny them.

        Monitoring must work without a quorum, so its right to describe topics does not count.
        """
        describe = () if self.monitor else self.describe
        return not self.admin and any((self.publish, self.read, self.fetch, describe, self.manage))


class PreviousSecret(Struct, frozen=True):
    """The token or password that a rotation replaced. It is accepted until ``expires_at_s``."""

    sha256: str
    verifiers: tuple[Verifier, ...]
    expires_at_s: float


class UserRecord(Struct, frozen=True, omit_defaults=True, gc=False):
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
    older_secrets: tuple[str, ...] = ()
    """The SCRAM mechanisms, or ``token``, that were kept when Kafka's API added a mechanism."""
    password_set_at_s: int = 0
    """When Kafka's API last set a password."""

    @property
    def has_credential(self) -> bool:
        """Whether a token, a password or a client certificate identifies the user."""
        is_certificate = self.name.startswith(CERTIFICATE_PREFIX)
        return self.name != ALL_USERS and bool(self.sha256 or self.verifiers or is_certificate)

    def principal(self) -> Principal:
        """Return the user's principal, without its ACL bindings."""
        rights = structs.asdict(self.rights)
        return Principal(self.name, quotas=self.quotas, expires_at_s=self.expires_at_s, **rights)


Edit = Callable[[UserRecord], UserRecord]
"""Computes a user's new record from its current one, which is empty for an unknown user."""


_decoder: Final = msgpack.Decoder(UserRecord)


def encode_user(record: UserRecord) -> bytes | None:
    """Return the stored form of a record, or None if it is empty."""
    return None if record == UserRecord(record.name) else msgpack.encode(record)


def decode_user(value: bytes) -> UserRecord:
    """Decode a stored record. Raises DecodeError."""
    return _decoder.decode(value)


def with_verifiers(
    record: UserRecord, changes: Mapping[str, Verifier | None], now_s: int
) -> UserRecord:
    """Set or delete the verifiers of some mechanisms. Replacing one ends the old password in all.

    Verifiers of different mechanisms cannot be compared. Adding a mechanism keeps the others,
    because their clients may still use the same password.
    """
    current = {one.mechanism: one for one in record.verifiers}
    changed = {name for name, new in changes.items() if new not in (None, current.get(name))}
    replaced, older = changed & current.keys(), set(record.older_secrets)
    # Only Kafka's API can give a user a password that differs from its token.
    is_token_password = bool(record.sha256 and current) and (
        not record.password_set_at_s or _TOKEN in older
    )
    is_continued = now_s - record.password_set_at_s < _PASSWORD_CHANGE_S and replaced <= older
    if changed and not is_continued:
        older = current.keys() | ({_TOKEN} if is_token_password else set())
    older -= changes.keys()
    ended = older if replaced else set()
    verifiers = tuple(
        one for name, one in sorted({**current, **changes}.items()) if one and name not in ended
    )
    set_at_s = now_s if changed else record.password_set_at_s
    return structs.replace(
        record,
        sha256="" if is_token_password and (replaced or not verifiers) else record.sha256,
        verifiers=verifiers,
        previous=None,
        older_secrets=tuple(sorted(older - ended)) if verifiers else (),
        password_set_at_s=set_at_s if verifiers else 0,
    )


def record_of_rule(rule: Rule) -> UserRecord:
    """Convert a rule of an auth file."""
    principal = rule.principal
    return UserRecord(
        _PREFIX_BY_KIND[rule.kind] + rule.name,
        Rights(**{name: getattr(principal, name) for name in Rights.__struct_fields__}),
        quotas=principal.quotas,
        sha256=rule.sha256,
        verifiers=rule.verifiers,
        expires_at_s=None if principal.expires_at_s is None else int(principal.expires_at_s),
    )


def check_user_name(name: str) -> None:
    """Raise InvalidRequest unless a record can have this name. Kafka allows almost any."""
    if not (
        0 < len(name.removeprefix(CERTIFICATE_PREFIX)) <= NAME_CHARS_MAX and name.isprintable()
    ):
        problem = f"must have 1 to {NAME_CHARS_MAX} printable characters"
    elif name.startswith(JWT_PREFIX):
        problem = "is that of a JWT, whose rights come from the jwt rules of the auth file"
    elif name.startswith("$") or name.endswith(":rotate") or name in (".", ".."):
        # These are internal principals, or cannot be addressed under /v1/users.
        problem = "is reserved"
    else:
        return
    raise InvalidRequest(f"user name {name[:64]!r} {problem}", code="invalid_parameter")
