"""Apply the bodies of ``/v1/users`` requests to user records."""

import asyncio
import dataclasses
import math
import time
from typing import Any, Final, NamedTuple

from msgspec import UNSET, Struct, structs

from sprawl.edge.schemas.users import NewUser, Rotation, UserFields
from sprawl.errors import InvalidRequest
from sprawl.security.acls import ALL_USERS
from sprawl.security.principal import Principal
from sprawl.security.redaction import TOKEN, TOKEN_PREFIX
from sprawl.security.rules import (
    check_patterns,
    generate_token,
    hash_token,
    parse_time,
)
from sprawl.security.scram import Verifier, derive_verifiers
from sprawl.security.topic_quotas import check_measurable
from sprawl.security.users import CERTIFICATE_PREFIX, PreviousSecret, UserRecord

_TOPIC_QUOTAS: Final = ("partitions", "stored_bytes")


class Secret(NamedTuple):
    """A new token or password in its stored form. ``token`` is empty for a password."""

    token: str = ""
    sha256: str = ""
    verifiers: tuple[Verifier, ...] = ()


async def new_secret(request: NewUser | Rotation, current: UserRecord) -> Secret:
    """Generate or hash the requested secret. A user that has SCRAM verifiers keeps SCRAM."""
    token, password = request.token, request.password
    if current.name == ALL_USERS:
        raise _invalid("name", "* stands for all users, and cannot log in")
    if current.name.startswith(CERTIFICATE_PREFIX):
        if token or password or request.scram or isinstance(request, Rotation):
            raise _invalid("name", "a certificate's user has no token or password")
        return Secret()
    if password is not UNSET:
        if token is not UNSET:
            raise _invalid("password", "set either token or password")
        if not password or "\0" in password:
            raise _invalid("password", "the password is empty or contains NUL")
        return Secret(
            verifiers=await asyncio.to_thread(derive_verifiers, password, current.verifiers)
        )
    if token is UNSET:
        token = generate_token()
    elif not TOKEN.fullmatch(token):
        raise _invalid("token", f"a token is {TOKEN_PREFIX} and 32 random bytes in base64url")
    if not (current.verifiers if request.scram is UNSET else request.scram):
        return Secret(token, hash_token(token))
    verifiers = await asyncio.to_thread(derive_verifiers, token, current.verifiers)
    return Secret(token, hash_token(token), verifiers)


def with_secret(record: UserRecord, secret: Secret, overlap_s: int = 0) -> UserRecord:
    """Replace a record's secret. Repeating a rotation keeps the secret that it replaced."""
    previous = record.previous if overlap_s else None
    is_same = secret.sha256 == record.sha256 and (
        secret.sha256 or secret.verifiers == record.verifiers
    )
    if overlap_s and not is_same:
        # Extending the user's expiry must not revive an expired secret.
        end_s = min(math.ceil(time.time()) + overlap_s, record.expires_at_s or math.inf)
        previous = PreviousSecret(record.sha256, record.verifiers, end_s)
    return structs.replace(
        record,
        sha256=secret.sha256,
        verifiers=secret.verifiers,
        previous=previous,
        older_secrets=(),
        password_set_at_s=0,
    )


def with_fields(record: UserRecord, request: UserFields, mode: str = "replace") -> UserRecord:
    """Apply the rights, quotas and expiry that a request sets. Raises InvalidRequest."""
    rights = structs.asdict(record.rights)
    for name, value in _set_fields(request).items():
        if name in rights:
            is_list = isinstance(value, list)
            rights[name] = _merge_patterns(name, rights[name], value, mode) if is_list else value
    record = structs.replace(record, rights=structs.replace(record.rights, **rights))
    if request.quotas is not UNSET:
        record = _with_quotas(record, _set_fields(request.quotas))
    if request.expires is not UNSET:
        try:
            expires_at_s = None if request.expires is None else max(parse_time(request.expires), 1)
        except ValueError as error:
            raise _invalid("expires", str(error)) from None
        record = structs.replace(record, expires_at_s=expires_at_s)
    if record.name == ALL_USERS and (record.quotas.partitions or record.quotas.stored_bytes):
        # A user that manages all topics would make such a default a limit of the whole cluster.
        raise _invalid("quotas", "partitions and stored_bytes have no default; set them per user")
    if record.name == ALL_USERS and (any(rights.values()) or record.expires_at_s):
        raise _invalid("name", "* has only the default quotas and the ACL bindings of all users")
    return record


def _with_quotas(record: UserRecord, changes: dict[str, int]) -> UserRecord:
    old = record.quotas
    record = structs.replace(record, quotas=dataclasses.replace(old, **changes))
    # A request that repeats a stored quota is valid, even if that quota cannot be measured.
    if any(changes.get(one, 0) not in (0, getattr(old, one)) for one in _TOPIC_QUOTAS):
        try:
            check_measurable(record)
        except ValueError as error:
            raise _invalid("quotas", str(error)) from None
    return record


def _merge_patterns(
    right: str, current: tuple[str, ...], given: list[str], mode: str
) -> tuple[str, ...]:
    patterns = {one.strip() for one in given}
    if mode == "remove":
        if missing := patterns.difference(current):
            raise _invalid(
                right, f"{right} has no pattern {min(missing)!r}; it has {list(current)}"
            )
        if right == "subscriptions" and patterns and patterns.issuperset(current):
            raise _invalid(right, "removing every subscription name would allow all names")
        return tuple(one for one in current if one not in patterns)
    fields: dict[str, Any] = {right: tuple(patterns)}
    try:
        check_patterns(Principal("", **fields))
    except ValueError as error:
        raise _invalid(right, str(error)) from None
    return tuple(sorted(patterns.union(current if mode == "add" else ())))


def _set_fields(request: Struct) -> dict[str, Any]:
    return {name: value for name, value in structs.asdict(request).items() if value is not UNSET}


def _invalid(field: str, detail: str) -> InvalidRequest:
    return InvalidRequest(detail, code="invalid_member", location=f"/{field}")
