"""Read and change the cluster's users from any node."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final, NamedTuple

from sprawl.broker.operations.requests.users import UserWrite, WriteUsers
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.pacing import paced
from sprawl.broker.users.cache import UserCache
from sprawl.delivery.state.users import digest_of, user_key
from sprawl.errors import Conflict, TooLarge, Unavailable
from sprawl.limits import PUBLISH_TIMEOUT_S, USER_BYTES_MAX, USER_CHANGE_BYTES_MAX
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.users import Edit, UserRecord, check_user_name, encode_user


class UserUpdate(NamedTuple):
    """The records before and after an edit, and the members that have not confirmed it."""

    before: dict[str, UserRecord]
    after: dict[str, UserRecord]
    unconfirmed_nodes: list[str]


class UserDirectory:
    """The cluster's users. Callers check rights and write audit records.

    ``check_new_names`` raises an error if users with those names must not be created yet.
    """

    def __init__(
        self,
        authenticator: RuleAuthenticator,
        cache: UserCache,
        router: OperationRouter,
        check_new_names: Callable[[Collection[str]], Awaitable[None]],
    ) -> None:
        self.authenticator: Final = authenticator
        self.cache: Final = cache
        self._router: Final = router
        self._check_new_names: Final = check_new_names
        # Concurrent edits of one user would keep failing each other's comparison.
        self._lock: Final = asyncio.Lock()

    @property
    def records(self) -> Mapping[str, UserRecord]:
        """This node's copy of all records, by name."""
        return self.authenticator.users

    async def refresh(self) -> None:
        """Wait until ``records`` has every completed change. Raises Unavailable."""
        await self.cache.refresh()

    def check_name(self, name: str) -> None:
        """Raise InvalidRequest for an invalid name, or Conflict for one in the auth file."""
        check_user_name(name)
        if name in self.authenticator.file_users:
            advice = (
                "remove it from that file on every node, and then retry"
                if name in self.records
                else "change it with the --file option of sprawlctl token rotate or revoke, "
                "and copy the file to every node"
            )
            detail = f"user {name!r} is defined in the auth file; {advice}"
            raise Conflict(detail, code="user_conflict")

    async def update(self, names: Collection[str], edit: Edit) -> dict[str, UserRecord]:
        """Like ``write``, but check the names, and return only the old records."""
        async for name in paced(names):
            self.check_name(name)
        return (await self.write(names, edit)).before

    async def plan(self, name: str, edit: Edit) -> UserUpdate:
        """Return what ``write`` would do to one user, and change nothing."""
        await self.refresh()
        old = self.records.get(name) or UserRecord(name)
        return UserUpdate({name: old}, {name: edit(old)}, [])

    async def write(self, names: Collection[str], edit: Edit) -> UserUpdate:
        """Edit some users with one compare-and-swap, and wait for the connected nodes.

        ``edit`` runs again after a concurrent change, and may raise to change nothing.
        """
        # This can wait for a failover, so it must not hold the lock that a revocation needs.
        if created := await self._find_created(names, edit):
            await self._check_new_names(created)
        async with self._lock:
            deadline_s = time.monotonic() + PUBLISH_TIMEOUT_S
            while time.monotonic() < deadline_s:
                await self.refresh()
                if (update := await self._try_write(names, edit)) is not None:
                    return update
        raise Unavailable("other requests keep changing the same users", retry_after_s=1)

    async def _find_created(self, names: Collection[str], edit: Edit) -> set[str]:
        """Return the user names for which ``edit`` makes a login possible."""
        await self.refresh()
        rules = self.authenticator
        return {
            name
            async for name in paced(names)
            if not rules.has_user(name)
            and rules.may_log_in(edit(self.records.get(name) or UserRecord(name)))
        }

    async def _try_write(self, names: Collection[str], edit: Edit) -> UserUpdate | None:
        before, after, writes, size = {}, {}, [], 0
        async for name in paced(dict.fromkeys(names)):
            old = before[name] = self.records.get(name) or UserRecord(name)
            new = after[name] = edit(old)
            assert new.name == name, "an edit cannot rename a user"
            if new == old:
                continue
            key, value = user_key(name), encode_user(new)
            if len(value or b"") > USER_BYTES_MAX:
                raise TooLarge(f"user {name!r} would exceed user_bytes_max {USER_BYTES_MAX}")
            if (size := size + len(key) + len(value or b"")) > USER_CHANGE_BYTES_MAX:
                raise TooLarge(
                    f"the changed users exceed user_change_bytes_max {USER_CHANGE_BYTES_MAX}; "
                    "change fewer users in one request"
                )
            writes.append(UserWrite(key, digest_of(self.cache.encoded.get(key)), value))
        result = await self._router.run(WriteUsers(writes))
        return None if result is None else UserUpdate(before, after, result.unconfirmed_nodes)
