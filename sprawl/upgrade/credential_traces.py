"""Tell from its records whether a log was written with authentication.

Up to version 0.5.0, a data directory does not record whether its node had an auth file.
"""

from collections.abc import Mapping
from contextlib import suppress

from msgspec import DecodeError

from sprawl.delivery.groups.memberships import is_membership, owner_of_snapshot
from sprawl.delivery.state.records import is_config, split_key, try_decode_config
from sprawl.delivery.state.users import USER_KIND
from sprawl.security.rights import ANONYMOUS_ADMIN
from sprawl.security.users import decode_user


def names_credential(records: Mapping[bytes, bytes]) -> bool:
    """Return True if there is a user, or a subscription or a group that a credential owns."""
    names = (_credential_of(split_key(key)[1], value) for key, value in records.items())
    return any(name not in ("", ANONYMOUS_ADMIN.name) for name in names)


def _credential_of(key: bytes, value: bytes) -> str:
    if is_config(key) and (stored := try_decode_config(value)) is not None:
        return stored.creator
    if is_membership(key):
        return owner_of_snapshot(value)
    if key.startswith(USER_KIND):
        with suppress(DecodeError):
            return decode_user(value).name
    return ""
