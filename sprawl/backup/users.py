"""List the users that a restore has brought back, because some may have been revoked since."""

from contextlib import suppress
from typing import Final

from msgspec import DecodeError

from sprawl.common.model import COORDINATOR_SLOT
from sprawl.delivery.state.records import key_in_slot
from sprawl.delivery.state.users import USER_KIND
from sprawl.log.checkpoint.records import load_subscriptions
from sprawl.log.store.log_store import LogStore
from sprawl.security.users import decode_user

_NAMES_LISTED_MAX: Final = 50


def restored_users_warning(store: LogStore) -> str:
    """Return a warning that names the log's users, or an empty string if it has none."""
    records = load_subscriptions(store.state, [key_in_slot(COORDINATOR_SLOT) + USER_KIND])
    names = []
    for value in records.values():
        # The node reports an invalid record, and does not accept it.
        with suppress(DecodeError):
            if (record := decode_user(value)).has_credential:
                names.append(record.name)
    if not names:
        return ""
    listed = ", ".join(sorted(names)[:_NAMES_LISTED_MAX])
    if len(names) > _NAMES_LISTED_MAX:
        listed += f" and {len(names) - _NAMES_LISTED_MAX} more (see sprawlctl token list)"
    return f"repeat any later revocation or rotation of the restored users: {listed}"
